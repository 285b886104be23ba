"""Synthetic clips with several objects, on which the propagation network trains.

The background is a real video or a deforming still image, under a camera that may zoom. Objects are pasted
onto it, often several times, so that similar ones cross. They also turn, grow, change color and leave the
frame. Positions in this module are (x, y).
"""

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

import cv2
import numpy as np

from lib.datasets.base import FileDataset
from lib.training.synthetic_motion import add_noise, choose_segments, draw_motion, warp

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


class Clip(NamedTuple):
    """Frames with their ground truth."""

    frames: list[np.ndarray]  # each (H, W, 3), uint8
    labels: list[np.ndarray]  # each (H, W), uint8
    n_static: int = 0  # The labels up to this one are segments of a still image, and not objects.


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
        clip = _film(source, rng)
        n_objects = rng.integers(8, 25) if is_swarm else rng.choice([0, 0, 1, 1, 2, 3, 4])
        side = rng.uniform(12, 45) if is_swarm else rng.uniform(35, 150)
        sprite = source if is_video and rng.random() < 0.5 else None
        path = _find_centers(clip.labels) if is_video else None
        first_label = int(np.max(clip.labels)) + 1
        for label in range(first_label, first_label + n_objects):
            if sprite is None or (not is_swarm and rng.random() < 0.5):
                sprite = self._make_sprite()
            if path is not None and not is_swarm and rng.random() < 0.3:  # It rides on the previous object.
                path = path + rng.normal(0, 0.4 * side, 2) + _walk(rng, 0.5, 2)
            else:
                path = _draw_path(side, 0.4 if is_swarm else 0.2, rng)
            _paste(clip, sprite, path, side * rng.uniform(0.6, 1.3), label, rng)
        return _degrade(clip, rng)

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
        spin = rng.choice([-1, 1]) * rng.uniform(0.05, 0.15) * _measure_side(sprite)
        shifts = _find_centers(sprite.labels) + np.outer(_TIMES, [spin, 0])
        return sprite._replace(frames=[np.roll(texture, each.astype(int), axis=(1, 0)) for each in shifts])


def _film(source: Clip, rng: np.random.Generator) -> Clip:
    """Crop a clip to the common size, with a camera that may pan or zoom."""
    size = np.array(source.labels[0].shape[::-1])
    zoom = rng.choice([0, rng.uniform(0.02, 0.09)], p=[0.7, 0.3])
    scales = max(_SIZE / size) * rng.uniform(1, 1.3) * np.exp(zoom * np.arange(N_FRAMES))
    # The pretrained flow model knows its training videos too well, unless they are upside down.
    angle = np.pi * (not source.n_static and rng.random() < 0.3)
    flip, focus = rng.choice([-1, 1]), _find_centers(source.labels).mean(axis=0)
    pans = _walk(rng, rng.choice([0, 2, 5]) if source.n_static else 0, 2)
    clip = Clip([], [], source.n_static)
    for frame, labels, scale, pan in zip(source.frames, source.labels, scales, pans, strict=True):
        margin = _SIZE / scale / 2
        matrix = _affine(focus.clip(margin, size - margin), _SIZE / 2 + pan, (flip * scale, scale), angle)
        clip.frames.append(_transform(frame, matrix))
        clip.labels.append(_transform(labels, matrix, cv2.INTER_NEAREST))
    return clip


def _draw_path(side: float, spread: float, rng: np.random.Generator) -> np.ndarray:
    """Return the positions (T, 2) of an object. `spread` is the range of its mean, in frame sizes."""
    path = _SIZE * (0.5 + rng.uniform(-spread, spread, 2))
    path = path + _walk(rng, rng.uniform(0.2, 1) * min(13, 0.22 * side), 2)
    if rng.random() < 0.25:  # It leaves the frame, or enters it in a backward sweep.
        axis, sign = rng.integers(2), rng.choice([-1, 1])
        path[:, axis] = (1 + sign) / 2 * _SIZE[axis] + sign * 0.25 * side * (_TIMES + rng.uniform(0, 2))
    return path


def _paste(
    clip: Clip, sprite: Clip, path: np.ndarray, side: float, label: int, rng: np.random.Generator
) -> None:
    """Draw a sprite with about `side` squared pixels along a path, in changing poses and colors."""
    scale = min(1.5, side / _measure_side(sprite))
    shrink, flip, softness = min(scale, 1), rng.choice([-1, 1]), rng.uniform(0.5, 1.5)
    zooms = np.exp(_walk(rng, rng.choice([0.02, 0.07]), 1) + _walk(rng, 0.025, 2)) * [flip, 1]
    angles = rng.normal(0, rng.choice([0.2, 2])) + _walk(rng, rng.choice([0.02, 0.06]), 1)[:, 0]
    gains = np.exp(rng.normal(0, 0.06, 3) + _walk(rng, rng.choice([0, 0.03]), 3))
    centers, order = _find_centers(sprite.labels), np.arange(N_FRAMES)[:: rng.choice([-1, 1])]
    for idx, source_idx in enumerate(order):
        # An affine warp does not average, so a sprite is downsampled first.
        image_rgb, mask = (
            cv2.resize(each, None, fx=shrink, fy=shrink, interpolation=cv2.INTER_AREA)
            for each in (sprite.frames[source_idx], (sprite.labels[source_idx] > 0).astype(np.float32))
        )
        matrix = _affine(shrink * centers[source_idx], path[idx], scale / shrink * zooms[idx], angles[idx])
        alpha = cv2.GaussianBlur(_transform(mask, matrix, border=cv2.BORDER_CONSTANT), (0, 0), softness)
        image_rgb = _transform(cv2.transform(image_rgb, np.diag(gains[idx])), matrix)
        clip.frames[idx] = cv2.blendLinear(image_rgb, clip.frames[idx], alpha, 1 - alpha)
        clip.labels[idx][alpha > 0.5] = label


def _degrade(clip: Clip, rng: np.random.Generator) -> Clip:
    """Lower the saturation, vary the exposure, and add blur and noise."""
    saturation, blur = rng.choice([0, 0.5, 1, 1, 1, 1]), rng.choice([0.1, 0.1, 0.7, 1.3])
    colors, noise = saturation * np.eye(3) + (1 - saturation) / 3, rng.uniform(0.5, 4)
    frames = [
        add_noise(cv2.GaussianBlur(cv2.transform(frame, exposure * colors), (0, 0), blur), noise, rng)
        for frame, exposure in zip(clip.frames, np.exp(_walk(rng, 0.012, 1)), strict=True)
    ]
    return clip._replace(frames=frames)


def _walk(rng: np.random.Generator, speed: float, n_axes: int) -> np.ndarray:
    """Return a smooth random path (T, n_axes) that is 0 in the middle of the clip."""
    velocities = rng.normal(0, speed, n_axes) + rng.normal(0, speed / 5, (N_FRAMES, n_axes)).cumsum(axis=0)
    path = velocities.cumsum(axis=0)
    return path - path[N_FRAMES // 2]


def _find_centers(labels: Sequence[np.ndarray]) -> np.ndarray:
    """Return the centroid of the nonzero labels in each frame, (T, 2); 0 if there are none."""
    moments = [cv2.moments(each, binaryImage=True) for each in labels]
    return np.array([np.divide([each["m10"], each["m01"]], max(each["m00"], 1)) for each in moments])


def _measure_side(sprite: Clip) -> float:
    """Return the square root of the mean area of a sprite, in pixels."""
    return float(np.sqrt(1 + np.count_nonzero(sprite.labels) / N_FRAMES))


def _affine(source: np.ndarray, target: np.ndarray, scales: Sequence[float], angle: float) -> np.ndarray:
    """Return the matrix (2, 3) that scales and rotates about the point `source`, and moves it to `target`."""
    linear = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]]) * scales
    return np.column_stack([linear, target - linear @ source])


def _transform(
    pixels: np.ndarray, matrix: np.ndarray, order: int = cv2.INTER_LINEAR, border: int = cv2.BORDER_REFLECT
) -> np.ndarray:
    return cv2.warpAffine(pixels, matrix, _SIZE.tolist(), flags=order, borderMode=border)
