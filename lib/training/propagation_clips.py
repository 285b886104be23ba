"""Synthetic clips with several objects, on which the propagation network trains.

The background is a real video or a deforming still image, under a camera that may zoom. Objects are pasted
onto it, often several times, so that similar ones cross. They also turn, grow, change color and leave the
frame. Positions in this module are (x, y).
"""

from itertools import groupby

import cv2
import numpy as np

from lib.datasets.base import FileDataset
from lib.training.clips import Clip, degrade, draw_motion, film, find_centers, measure_side, paste, walk, warp
from lib.training.synthetic_motion import choose_segments

N_FRAMES = 12
_SIZE = np.array([480, 320])  # Larger frames take longer, and the network only works on their regions.
_TIMES = np.arange(N_FRAMES) - (N_FRAMES - 1) / 2
_FRAME_STEPS = (
    1,
    2,
    2,
    3,
    4,
    5,
    6,
)  # With the larger ones, a clip shows how an object turns in a whole video.


class ClipGenerator:
    """Make clips from a dataset of annotated video frames and one of segmented images."""

    def __init__(self, videos: FileDataset, stills: FileDataset, seed: int) -> None:
        self._dataset, self._stills, self._rng = videos, stills, np.random.default_rng(seed)
        keys = videos.sequence_keys
        self._videos = [list(indices) for _, indices in groupby(range(len(videos)), keys.__getitem__)]

    def make_clip(self) -> Clip:
        """Return a background with up to four objects, or with a swarm of small and similar ones."""
        rng = self._rng
        is_video, is_swarm = rng.random() < 0.78, rng.random() < 0.15
        source = self._read_video() if is_video else self._deform_still()
        clip = film(source, _SIZE, rng)
        n_objects = rng.integers(8, 25) if is_swarm else rng.choice([0, 0, 1, 1, 2, 3, 4])
        side = rng.uniform(12, 45) if is_swarm else rng.uniform(35, 150)
        sprite = source if is_video and rng.random() < 0.5 else None
        path = find_centers(clip.labels) if is_video else None
        first_label = int(np.max(clip.labels)) + 1
        for label in range(first_label, first_label + n_objects):
            if sprite is None or (not is_swarm and rng.random() < 0.5):
                sprite = self._make_sprite()
            if path is not None and not is_swarm and rng.random() < 0.3:  # It rides on the previous object.
                path = path + rng.normal(0, 0.4 * side, 2) + walk(rng, 0.5, N_FRAMES, 2)
            else:
                path = _draw_path(side, 0.4 if is_swarm else 0.2, rng)
            paste(clip, sprite, path, side * rng.uniform(0.6, 1.3), label, rng)
        return degrade(clip, rng)

    def _read_video(self) -> Clip:
        """Return frames of a real video, in other colors. A short video repeats its frames."""
        rng = self._rng
        indices = self._videos[rng.integers(len(self._videos))]
        span = min(rng.choice(_FRAME_STEPS) * (N_FRAMES - 1), len(indices) - 1)
        chosen = rng.integers(len(indices) - span) + np.linspace(0, span, N_FRAMES).round().astype(int)
        samples = [self._dataset[indices[idx]] for idx in chosen]
        order = rng.permutation(3) if rng.random() < 0.5 else np.arange(3)
        colors = np.eye(3)[order] * rng.uniform(0.7, 1.15) + rng.normal(0, 0.06, (3, 3))
        frames = [cv2.transform(each.image_rgb, colors) for each in samples]
        return Clip(frames, [each.annotations[0].clip(min=0).astype(np.uint8) for each in samples])

    def _deform_still(self) -> Clip:
        """Return an image that deforms slowly, with its coarsest segmentation."""
        rng = self._rng
        still = self._stills[int(rng.integers(len(self._stills)))]
        segments = min(still.annotations, key=np.max).astype(np.uint8)
        motion = rng.choice([0, 1, 2.5]) * draw_motion(segments.shape, np.divide(_SIZE, 2), 1, rng)
        frames = [warp(still.image_rgb, time * motion) for time in _TIMES]
        labels = [warp(segments, time * motion, cv2.INTER_NEAREST) for time in _TIMES]
        return Clip(frames, labels, int(segments.max()))

    def _make_sprite(self) -> Clip:
        """Return a clip in which the nonzero labels are one object."""
        rng = self._rng
        if rng.random() < 0.65:
            sprite = self._read_video()
        else:
            sprite = self._deform_still()
            chosen = choose_segments(sprite.labels[0], rng)[:1]
            sprite = Clip(sprite.frames, [np.isin(each, chosen).astype(np.uint8) for each in sprite.labels])
        if rng.random() < 0.75:
            return sprite
        # The object turns: new texture appears on one side of its outline, and vanishes on the other.
        texture = self._stills[int(rng.integers(len(self._stills)))].image_rgb
        texture = cv2.resize(texture, sprite.labels[0].shape[::-1])
        spin = rng.choice([-1, 1]) * rng.uniform(0.05, 0.15) * measure_side(sprite)
        shifts = find_centers(sprite.labels) + np.outer(_TIMES, [spin, 0])
        return sprite._replace(frames=[np.roll(texture, each.astype(int), axis=(1, 0)) for each in shifts])


def _draw_path(side: float, spread: float, rng: np.random.Generator) -> np.ndarray:
    """Return the positions (T, 2) of an object. `spread` is the range of its mean, in frame sizes."""
    path = _SIZE * (0.5 + rng.uniform(-spread, spread, 2))
    path = path + walk(rng, rng.uniform(0.2, 1) * min(13, 0.22 * side), N_FRAMES, 2)
    if rng.random() < 0.25:  # It leaves the frame, or enters it in a backward sweep.
        axis, sign = rng.integers(2), rng.choice([-1, 1])
        path[:, axis] = (1 + sign) / 2 * _SIZE[axis] + sign * 0.25 * side * (_TIMES + rng.uniform(0, 2))
    return path
