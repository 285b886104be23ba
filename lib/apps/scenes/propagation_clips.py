"""Synthetic clips with several objects, on which the propagation network trains.

The background is a real video or a deforming still image, under a camera that may zoom or pan. Objects are
pasted onto it, and they turn, grow and change color. Positions in this module are (x, y). The side of an
object is the square root of its area, in pixels.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import cv2
import numpy as np

from lib.datasets.base import FileDataset
from lib.training.scenes.clips import (
    Clip,
    degrade,
    draw_log_uniform,
    draw_motion,
    film,
    find_centers,
    measure_side,
    paste,
    walk,
    warp,
)
from lib.training.scenes.synthetic_motion import choose_segments

Range = tuple[float, float]


@dataclass(frozen=True)
class ClipSettings:
    """What the clips show. A field that starts with `p_` is a probability, and speeds are per frame."""

    size: tuple[int, int] = 480, 320  # Larger frames take longer, and the network only takes their regions.
    n_frames: int = 12

    # Each clip shows one of these scenes.
    p_mixed: float = 0.48
    p_herd: float = 0.12
    p_crowd: float = 0.13
    p_twins: float = 0.12
    p_occlusion: float = 0.15

    p_video: float = 0.78  # The background is a real video, and not a still image.
    frame_steps: tuple[int, ...] = 1, 2, 2, 3, 4, 5, 6  # The larger ones show how an object turns.
    p_shuffled_colors: float = 0.5
    brightness: Range = 0.7, 1.15
    color_mixing: float = 0.06  # standard deviation of the entries of the color matrix
    deformations: tuple[float, ...] = 0, 1, 2.5  # speeds within a still image, in pixels
    p_plain: float = 0.08  # Objects and background have little texture, as in microscopy.
    p_plain_crowd: float = 0.7
    plain_contrast: Range = 0, 0.25
    p_pan: float = 0.18  # A narrow window slides across the scene, so that objects leave and enter.
    pan_width: Range = 0.35, 0.55  # as a fraction of the scene

    p_own_sprite: float = 0.5  # The first pasted object is a copy of the object in the background video.
    p_video_sprite: float = 0.65  # Other objects come from a video, and not from a still image.
    p_turning: float = 0.25
    turning_speed: Range = 0.05, 0.15  # in sides
    side: Range = 35, 150
    side_variation: Range = 0.6, 1.3  # between the objects of a clip
    speed: Range = 0.04, 0.22  # in sides
    max_speed: float = 13  # in pixels
    center: Range = 0.3, 0.7  # position in the middle of the clip, as a fraction of the frame

    n_mixed: tuple[int, ...] = 0, 0, 1, 1, 2, 3, 4
    p_new_sprite: float = 0.5
    p_riding: float = 0.3  # An object moves with the previous one.
    riding_offset: float = 0.4  # in sides
    riding_speed: float = 0.5  # relative to the previous object, in pixels
    p_leaving: float = 0.2
    n_herd: tuple[int, ...] = 2, 2, 3, 4, 5
    n_crowd: Range = 40, 200
    crowd_side: Range = 0.25, 0.5  # as a fraction of the spacing
    crowd_jitter: Range = 0.05, 0.2  # in the same unit
    n_twins: tuple[int, ...] = 1, 1, 2
    p_original_leaving: float = 0.5
    passing_side: Range = 30, 85  # of an object that must vanish or appear within a few frames
    passing_speed: Range = 0.2, 0.45  # in sides
    occluder_side: Range = 1.1, 2.4  # in sides of the hidden object


SETTINGS = ClipSettings()


class _Object(NamedTuple):
    """An object to paste."""

    sprite: Clip  # Its nonzero labels are the object.
    path: np.ndarray  # (T, 2)
    side: float


class ClipGenerator:
    """Make clips from a dataset of annotated video frames and one of segmented images."""

    def __init__(self, videos: FileDataset, stills: FileDataset, seed: int) -> None:
        self._dataset, self._stills, self._rng = videos, stills, np.random.default_rng(seed)
        keys = videos.sequence_keys
        self._videos = [list(indices) for _, indices in groupby(range(len(videos)), keys.__getitem__)]
        self._size = np.array(SETTINGS.size)
        self._times = np.arange(SETTINGS.n_frames) - (SETTINGS.n_frames - 1) / 2

    def make_clip(self) -> Clip:
        """Return a random scene, in which each object has its own label."""
        scenes = {
            self._place_mixed: SETTINGS.p_mixed,
            self._place_herd: SETTINGS.p_herd,
            self._place_crowd: SETTINGS.p_crowd,
            self._place_twins: SETTINGS.p_twins,
            self._place_occlusion: SETTINGS.p_occlusion,
        }
        rng = self._rng
        place = list(scenes)[rng.choice(len(scenes), p=list(scenes.values()))]
        is_plain = rng.random() < (SETTINGS.p_plain_crowd if place == self._place_crowd else SETTINGS.p_plain)
        is_video = not is_plain and rng.random() < SETTINGS.p_video
        source = self._read_video() if is_video else self._deform_still()
        clip = film(source, self._size, rng)
        sprite = source if is_video and rng.random() < SETTINGS.p_own_sprite else self._make_sprite()
        if is_plain:
            clip = Clip(self._fade(clip), [np.zeros_like(each) for each in clip.labels])
            sprite = Clip(self._fade(sprite), [_fill_hull(each) for each in sprite.labels])

        anchor = find_centers(clip.labels) if is_video else self._draw_path(min(SETTINGS.side))
        free_labels = range(int(np.max(clip.labels)) + 1, np.iinfo(np.uint8).max)
        for label, each in zip(free_labels, place(sprite, anchor), strict=False):
            paste(clip, each.sprite, each.path, each.side * rng.uniform(*SETTINGS.side_variation), label, rng)
        return degrade(self._pan(clip) if rng.random() < SETTINGS.p_pan else clip, rng)

    def _place_mixed(self, sprite: Clip, anchor: np.ndarray) -> Iterator[_Object]:
        """Yield a few objects, of which the first one may ride on the path `anchor` of the main object."""
        rng = self._rng
        side, path = rng.uniform(*SETTINGS.side), anchor
        for idx in range(rng.choice(SETTINGS.n_mixed)):
            if idx > 0 and rng.random() < SETTINGS.p_new_sprite:
                sprite = self._make_sprite()
            if rng.random() < SETTINGS.p_riding:
                offset = rng.normal(0, SETTINGS.riding_offset * side, 2)
                path = path + offset + walk(rng, SETTINGS.riding_speed, SETTINGS.n_frames, 2)
            elif rng.random() < SETTINGS.p_leaving:
                path = self._draw_exit(side, rng.choice(self._times))
            else:
                path = self._draw_path(side)
            yield _Object(sprite, path, side)

    def _place_herd(self, sprite: Clip, anchor: np.ndarray) -> Iterator[_Object]:
        """Yield similar objects that stay near the main object, and hide each other."""
        side = self._rng.uniform(*SETTINGS.side)
        for _ in range(self._rng.choice(SETTINGS.n_herd)):
            yield _Object(sprite, anchor + self._rng.normal(0, side / 2, 2) + self._wander(side), side)

    def _place_crowd(self, sprite: Clip, _anchor: np.ndarray) -> Iterator[_Object]:
        """Yield many small and similar objects, which drift together."""
        rng = self._rng
        spacing = np.sqrt(self._size.prod() / draw_log_uniform(*SETTINGS.n_crowd, rng))
        side, jitter = (spacing * rng.uniform(*each) for each in (SETTINGS.crowd_side, SETTINGS.crowd_jitter))
        sprite, drift, unrest = _shrink(sprite, side), self._wander(side), rng.random() ** 2
        grid_shape = (self._size // spacing).astype(int)
        for cell in np.ndindex(*grid_shape):
            center = rng.normal(np.add(cell, 1 / 2) * self._size / grid_shape, jitter)
            yield _Object(sprite, center + drift + unrest * self._wander(side), side)

    def _place_twins(self, sprite: Clip, _anchor: np.ndarray) -> Iterator[_Object]:
        """Yield an object that stays or leaves early, and copies that enter later."""
        rng = self._rng
        side, early = rng.uniform(*SETTINGS.passing_side), self._times[0] / 2
        is_leaving = rng.random() < SETTINGS.p_original_leaving
        yield _Object(sprite, self._draw_exit(side, early) if is_leaving else self._draw_path(side), side)
        for _ in range(rng.choice(SETTINGS.n_twins)):
            yield _Object(
                sprite, self._draw_exit(side, rng.uniform(early, 0) if is_leaving else 0)[::-1], side
            )

    def _place_occlusion(self, sprite: Clip, _anchor: np.ndarray) -> Iterator[_Object]:
        """Yield an object, and another one behind which it passes."""
        rng, occluder = self._rng, self._make_sprite()
        side, angle = rng.uniform(*SETTINGS.passing_side), rng.uniform(0, 2 * np.pi)
        velocity = side * rng.uniform(*SETTINGS.passing_speed) * np.array([np.cos(angle), np.sin(angle)])
        passing = np.outer(self._times, velocity)
        path = self._draw_path(side) + rng.random() * passing
        yield _Object(sprite, path, side)
        occluder = occluder._replace(labels=[_fill_hull(each) for each in occluder.labels])
        yield _Object(occluder, path - passing, side * rng.uniform(*SETTINGS.occluder_side))

    def _wander(self, side: float) -> np.ndarray:
        """Return the displacements (T, 2) of an object from its position in the middle of the clip."""
        unit = min(side, SETTINGS.max_speed / max(SETTINGS.speed))
        return walk(self._rng, unit * self._rng.uniform(*SETTINGS.speed), SETTINGS.n_frames, 2)

    def _draw_path(self, side: float) -> np.ndarray:
        return self._size * self._rng.uniform(*SETTINGS.center, 2) + self._wander(side)

    def _draw_exit(self, side: float, time: float) -> np.ndarray:
        """Return a path that crosses the border at a time, which is 0 in the middle of the clip."""
        path, axis, sign = self._draw_path(side), self._rng.integers(2), self._rng.choice([-1, 1])
        speed = min(side, max(SETTINGS.passing_side)) * self._rng.uniform(*SETTINGS.passing_speed)
        path[:, axis] = (1 + sign) / 2 * self._size[axis] + sign * speed * (self._times - time)
        return path

    def _read_video(self) -> Clip:
        """Return frames of a real video, in other colors. A short video repeats its frames."""
        rng, n_frames = self._rng, SETTINGS.n_frames
        indices = self._videos[rng.integers(len(self._videos))]
        span = min(rng.choice(SETTINGS.frame_steps) * (n_frames - 1), len(indices) - 1)
        chosen = rng.integers(len(indices) - span) + np.linspace(0, span, n_frames).round().astype(int)
        samples = [self._dataset[indices[idx]] for idx in chosen]
        order = rng.permutation(3) if rng.random() < SETTINGS.p_shuffled_colors else np.arange(3)
        colors = rng.normal(np.eye(3)[order] * rng.uniform(*SETTINGS.brightness), SETTINGS.color_mixing)
        frames = [cv2.transform(each.image_rgb, colors) for each in samples]
        return Clip(frames, [each.annotations[0].clip(min=0).astype(np.uint8) for each in samples])

    def _deform_still(self) -> Clip:
        """Return an image that deforms slowly, with its coarsest segmentation."""
        rng = self._rng
        still = self._stills[int(rng.integers(len(self._stills)))]
        segments = min(still.annotations, key=np.max).astype(np.uint8)
        motion = rng.choice(SETTINGS.deformations) * draw_motion(segments.shape, self._size / 2, 1, rng)
        frames = [warp(still.image_rgb, time * motion) for time in self._times]
        labels = [warp(segments, time * motion, cv2.INTER_NEAREST) for time in self._times]
        return Clip(frames, labels, int(segments.max()))

    def _make_sprite(self) -> Clip:
        """Return a clip in which the nonzero labels are one object."""
        rng = self._rng
        sprite = None
        if rng.random() >= SETTINGS.p_video_sprite:
            still = self._deform_still()
            if (chosen := choose_segments(still.labels[0], rng)).size:
                sprite = Clip(still.frames, [(each == chosen[0]).astype(np.uint8) for each in still.labels])
        sprite = sprite or self._read_video()
        if rng.random() >= SETTINGS.p_turning:
            return sprite
        # The object turns: new texture appears on one side of its outline, and vanishes on the other.
        texture = self._stills[int(rng.integers(len(self._stills)))].image_rgb
        texture = cv2.resize(texture, sprite.labels[0].shape[::-1])
        spin = rng.choice([-1, 1]) * rng.uniform(*SETTINGS.turning_speed) * measure_side(sprite)
        shifts = find_centers(sprite.labels) + np.outer(self._times, [spin, 0])
        return sprite._replace(frames=[np.roll(texture, each.astype(int), axis=(1, 0)) for each in shifts])

    def _fade(self, clip: Clip) -> list[np.ndarray]:
        """Return the frames of a clip, blended with a random color."""
        contrast, color = self._rng.uniform(*SETTINGS.plain_contrast), self._rng.uniform(0, 255, 3)
        matrix = np.column_stack([contrast * np.eye(3), (1 - contrast) * color])
        return [cv2.transform(frame, matrix) for frame in clip.frames]

    def _pan(self, clip: Clip) -> Clip:
        """Return the view through a window that slides from the left of a clip to its right."""
        width = round(self._size[0] * self._rng.uniform(*SETTINGS.pan_width))
        lefts = np.linspace(0, self._size[0] - width, SETTINGS.n_frames).astype(int)
        frames, labels = (
            [each[:, left : left + width] for each, left in zip(maps, lefts, strict=True)]
            for maps in (clip.frames, clip.labels)
        )
        return Clip(frames, labels, clip.n_static)


def _fill_hull(labels: np.ndarray) -> np.ndarray:
    """Return the convex hull of the nonzero labels, as a mask of the same type."""
    if not labels.any():
        return labels
    return cv2.fillConvexPoly(np.zeros_like(labels), cv2.convexHull(cv2.findNonZero(labels)), [1])


def _shrink(sprite: Clip, side: float) -> Clip:
    """Downsample a sprite to a side once, so that its many copies are fast to paste."""
    scale = min(1, side / measure_side(sprite))
    size = [max(1, round(scale * length)) for length in sprite.labels[0].shape[::-1]]
    return Clip(
        [cv2.resize(each, size, interpolation=cv2.INTER_AREA) for each in sprite.frames],
        [cv2.resize(each, size, interpolation=cv2.INTER_NEAREST_EXACT) for each in sprite.labels],
    )
