"""Simulate a user who selects an object or the background with clicks, or corrects a mask of it."""

import math

import cv2
import numpy as np
from torch import Tensor

from lib.apps.clicks.cues import Click, ClickCues
from lib.apps.clicks.rules import apply_click
from lib.apps.clicks.training.examples import ClickExample
from lib.training.scenes.clips import draw_log_uniform, draw_motion, warp

# With these probabilities, the user wants two objects, or a part of one. Clicks thus overrule the saliency.
_TWO_OBJECTS, _PART, _MIN_PART = 0.08, 0.1, 0.15
_N_COARSE_LEVELS = 5  # Their superpixels define the parts.
_WITHOUT_PARTS = "exact flow", "depth", "collage", "segments"  # In these scenes, a part would be arbitrary.
_PROPAGATED, _DAMAGED, _PAINTED = 0.7, 0.14, 0.04  # probabilities of the kinds of initial masks
# These ranges are fractions of the square root of the area of the object.
_DISPLACEMENTS, _BRUSH_WIDTHS, _STROKE_LENGTH = (0.002, 0.04), (0.1, 0.7), 0.3
_MAX_STROKES = 3
_DEPTHS = 1, 1, 1, 0.8, 0.6, 0.3  # A click lies at least this deep in the error, relative to its center.
_REDUNDANT = 0.04  # probability of a further click on a correct pixel, as on another object in the web demo


class Episode:
    """The clicks on one object of an example, and the mask that they have led to."""

    def __init__(self, example: ClickExample, cues: ClickCues, rng: np.random.Generator) -> None:
        self._regions, self._cues, self._rng = example.regions, cues, rng
        self._image_rgb = example.image_rgb
        label, other = rng.choice(len(example.odds), 2, p=example.odds).tolist()
        self.is_background = rng.random() < example.background_odds
        if self.is_background:  # It is wanted as a whole, and never with an object.
            label = other = 0
        self.truth, self.mask = example.labels == label, np.zeros(example.labels.shape, bool)
        if example.propagated is not None and rng.random() < _PROPAGATED:
            self.mask = example.propagated == label
        elif rng.random() < _DAMAGED:
            self.mask = self._damage(self.truth | (example.labels == rng.choice([label, other])))
        elif rng.random() < _PAINTED:
            self.mask = self._draw_stroke(self.truth) & self.truth
        elif label and example.kind not in _WITHOUT_PARTS and rng.random() < _PART:
            self.truth = self._draw_part()
        if rng.random() < _TWO_OBJECTS:
            self.truth |= example.labels == other
        self._initial = self._regions.coverage(self.mask)
        self._distances: list[np.ndarray] = []
        self.clicks: list[Click] = []

    @property
    def iou(self) -> float:
        """The IoU of the current mask."""
        return np.count_nonzero(self.mask & self.truth) / np.count_nonzero(self.mask | self.truth)

    def click(self) -> Tensor:
        """Click into the largest error, which may be a part of a region, and return the new cues."""
        rng, shape = self._rng, self._regions.leaves.shape
        point = int(rng.integers(shape[0])), int(rng.integers(shape[1]))
        if rng.random() < _REDUNDANT and self.mask[point] == self.truth[point]:
            self._add(point)
        errors = self.truth & ~self.mask, self.mask & ~self.truth
        depths, (top, left) = max(map(_measure_depths, errors), key=lambda each: each[0].max())
        deep = np.flatnonzero(depths >= float(rng.choice(_DEPTHS)) * depths.max())
        row, col = divmod(int(rng.choice(deep)), depths.shape[1])
        self._add((top + row, left + col))
        return self._cues.describe_clicks(self.clicks, self._distances, self.mask, self._initial)

    def answer(self, logits: Tensor) -> None:
        """Change the mask by the logits (R,) of the network, as a selector does."""
        values = logits.detach().numpy()
        self.mask = apply_click(self._regions, self._image_rgb, self.mask, self._initial, self.clicks, values)

    def _add(self, point: tuple[int, int]) -> None:
        self.clicks.append(Click(point, bool(self.truth[point])))
        self._distances.append(self._cues.measure_click(point))

    def _draw_part(self) -> np.ndarray:
        """Return the part of the object inside or outside a coarse superpixel, unless it is tiny."""
        rng, regions = self._rng, self._regions
        level = rng.choice(regions.levels[-_N_COARSE_LEVELS:])
        is_inside = level == level[rng.choice(regions.leaves[self.truth])]
        part = self.truth & regions.to_pixels(is_inside if rng.integers(2) else ~is_inside)
        return part if part.sum() > _MIN_PART * self.truth.sum() else self.truth

    def _damage(self, mask: np.ndarray) -> np.ndarray:
        """Deform a mask, and add or erase strokes along its boundary."""
        rng = self._rng
        scale = math.sqrt(self.truth.sum()) * draw_log_uniform(*_DISPLACEMENTS, rng)
        motion = scale * draw_motion(mask.shape, np.divide(mask.shape[::-1], 2), 1, rng)
        damaged = warp(mask.view(np.uint8), motion, cv2.INTER_NEAREST) > 0
        boundary = np.diff(mask, axis=0, prepend=False) | np.diff(mask, axis=1, prepend=False)
        for _ in range(1 + rng.integers(_MAX_STROKES)):
            damaged[self._draw_stroke(boundary)] = rng.integers(2)
        return damaged

    def _draw_stroke(self, starts: np.ndarray) -> np.ndarray:
        """Return a stroke from a pixel of a mask. The brush is round, or paints whole superpixels."""
        rng, regions, side = self._rng, self._regions, math.sqrt(self.truth.sum())
        start = np.unravel_index(rng.choice(np.flatnonzero(starts)), starts.shape)[::-1]
        ends = np.array([start, rng.normal(start, _STROKE_LENGTH * side)], int).tolist()
        is_round = rng.integers(2)
        width = math.ceil(side * rng.uniform(*_BRUSH_WIDTHS)) if is_round else 1
        stroke = cv2.line(np.zeros(starts.shape, np.uint8), ends[0], ends[1], [1], width) > 0
        if is_round:
            return stroke
        level = rng.choice(regions.levels[:-_N_COARSE_LEVELS])
        return regions.to_pixels(np.isin(level, level[regions.leaves[stroke]]))


def _measure_depths(mask: np.ndarray) -> tuple[np.ndarray, tuple[int, int]]:
    """Return the distance of each pixel from the outside of a mask, in a box, and the corner of that box."""
    left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
    box = np.pad(mask[top : top + max(height, 1), left : left + max(width, 1)], 1)
    return cv2.distanceTransform(box.view(np.uint8), cv2.DIST_L2, 3)[1:-1, 1:-1], (top, left)
