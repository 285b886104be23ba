"""Upsample a label map by repeated doubling, so that every region stays connected and none vanishes.

Each doubling repeats the labels, and then moves boundary pixels to the adjacent region if that region fits
their neighbors, their color and their depth better. Only simple points move, which preserves the topology.
"""

import math
from typing import NamedTuple

import numpy as np

from lib.pipeline.arrays import (
    Array,
    as_labels,
    cast,
    dot_rows,
    full,
    namespace,
    nonzero,
    repeat,
    take,
    to_bits,
)
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.neighborhoods import Neighborhoods

# A move gains 1 for each neighbor with the new label, and up to 4 for its color. The color has its full
# weight from a boundary probability of 1/3 on, and none in flat areas, where it would make boundaries ragged.
_COLOR_WEIGHT, _MAX_COLOR_GAIN, _FULL_BOUNDARY = 0.003, 4.0, 1 / 3
# It gains up to 8 for an extra channel, which has its full weight from a step strength of 0.5 on.
_MAX_EXTRA_GAIN, _FULL_STEP = 8.0, 0.5
_MIN_STEP = 0.1  # A weaker step gains too little to move a straight boundary.
_MAX_RATIO = 4.0  # It is 3 for a pure pixel in a cell that the step divides in half.

_WITH_NEIGHBOR = {-1: slice(1, None), 1: slice(-1)}  # the rows or columns that have one in a direction


class Doubling(NamedTuple):
    """The images and maps that guide the upsampling of label maps by a `factor`, which is a power of 2."""

    picture: Picture  # (H, W)
    small: Picture  # at the size of the label maps
    factor: int
    contours: Array | None = None  # (h, w): boundary map; without it, the color always counts
    steps: Array | None = None  # (h, w, C): strength of the steps of each extra channel
    level: int = 0  # number of doublings since the size (h, w)

    def upsample(self, labels: Array) -> Array:
        """Upsample label maps to (..., H, W). Pixels that are `OUTSIDE` never move."""
        remaining = self
        while remaining.factor > 1:
            labels, remaining = remaining.double(labels)
        return as_labels(labels)

    def double(self, labels: Array, *, only_corners: bool = False) -> tuple[Array, Doubling]:
        """Double label maps once, and return them with the remaining upsampling.

        With `only_corners`, straight boundaries move only at the steps of extra channels.
        """
        coarse, fine, level = self.small, self.picture.downsample(self.factor // 2), self.level
        labels = cast(labels, "int16" if labels.max() < 2**15 else "int32")  # Small labels are faster.
        xp, (height, width), (n_rows, n_cols) = namespace(labels), fine.shape, labels.shape[-2:]
        grid = Neighborhoods((*labels.shape[:-2], height, width), like=labels)
        doubled = repeat(repeat(labels, 2, 2 * n_cols, axis=-1), 2, 2 * n_rows, axis=-2)
        flat = grid.pad(doubled[..., :height, :width], OUTSIDE)
        steps_in_rows = labels[..., 1:] != labels[..., :-1]
        steps_in_columns = labels[..., 1:, :] != labels[..., :-1, :]
        map_height, map_width = math.ceil(n_rows / 2**level), math.ceil(n_cols / 2**level)
        has_step = (self.steps > _MIN_STEP).any(-1) if only_corners and self.steps is not None else None

        # The four pixels of a cell take turns. Those of one turn are never adjacent, so they move at once.
        for dy, dx in ((-1, -1), (1, 1), (-1, 1), (1, -1)):  # from the center of a cell to the pixel
            differs_sideways, differs_vertically = full((2, *labels.shape), False, like=labels)
            differs_sideways[..., _WITH_NEIGHBOR[dx]] = steps_in_rows
            differs_vertically[..., _WITH_NEIGHBOR[dy], :] = steps_in_columns
            is_boundary = differs_sideways | differs_vertically
            is_candidate = differs_sideways & differs_vertically if only_corners else is_boundary
            if has_step is not None:
                is_candidate |= is_boundary & has_step
            # With an odd size, the last cell has one pixel.
            is_candidate[..., (height + (dy < 0)) // 2 :, :] = False
            is_candidate[..., (width + (dx < 0)) // 2 :] = False
            cell = nonzero(is_candidate)
            image, row = cell // (n_rows * n_cols), cell // n_cols  # This is faster than `divmod`.
            row, col = row - image * n_rows, cell - row * n_cols
            pixel = (
                image * grid.period
                + 2 * (row * grid.stride + col)
                + (grid.stride * (1 + (dy > 0)) + 1 + (dx > 0))
            )
            is_sideways = differs_sideways.take(cell)
            own, around = flat.take(pixel), flat.take(pixel + grid.steps)
            other = flat.take(pixel + xp.where(is_sideways, dx, dy * grid.stride))
            neighbors = to_bits(around == own)
            support = grid.n_bits.take(to_bits(around == other)) - grid.n_bits.take(neighbors)
            can_move = grid.is_simple.take(neighbors) & (xp.minimum(own, other) != OUTSIDE)

            map_idx = (image * map_height + (row >> level)) * map_width + (col >> level)
            if self.contours is not None and self.steps is None:
                # Most boundaries lie in flat areas, where the color cannot outweigh the neighbors of a pixel.
                can_move &= support + _MAX_COLOR_GAIN * (self.contours.take(map_idx) / _FULL_BOUNDARY) > 0
            kept = nonzero(can_move)
            cell, pixel = cell.take(kept), pixel.take(kept)
            other_cell = cell + xp.where(is_sideways.take(kept), dx, dy * n_cols)
            gain = self._compare(coarse, fine, grid.unpadded(pixel), cell, other_cell, map_idx.take(kept))
            flat[pixel] = xp.where(gain + support.take(kept) > 0, other.take(kept), own.take(kept))
        return grid.crop(flat), self._replace(small=fine, factor=self.factor // 2, level=level + 1)

    def _compare(
        self,
        coarse: Picture,
        fine: Picture,
        pixel: Array,
        own: Array,
        other: Array,
        map_idx: Array,
    ) -> Array:
        """Return how much better pixels of `fine` fit the `other` cell of `coarse` than their `own` cell.

        The arrays are flat indices. `map_idx` locates each pixel in `contours` and `steps`.
        """
        # |p - a|^2 - |p - b|^2 = (b - a) (2 p - a - b) for a pixel p and the values a and b of both cells.
        p, a, b = _take(fine.rgb, pixel), _take(coarse.rgb, own), _take(coarse.rgb, other)
        gain = _COLOR_WEIGHT * dot_rows(b - a, 2 * p - a - b)
        gain = gain.clip(-_MAX_COLOR_GAIN, _MAX_COLOR_GAIN)
        if self.contours is not None:
            gain *= (self.contours.take(map_idx) / _FULL_BOUNDARY).clip(max=1)
        if self.steps is None or fine.extra is None or coarse.extra is None:
            return gain
        # Divided by (b - a)^2, the same difference has no unit.
        p, a, b = _take(fine.extra, pixel), _take(coarse.extra, own), _take(coarse.extra, other)
        with np.errstate(all="ignore"):
            ratios = (2 * p - a - b) / (b - a)
        # A pixel far outside the range of both cells says nothing about them, and neither does NaN.
        closeness = namespace(ratios).where(abs(ratios) <= _MAX_RATIO, ratios.clip(-1, 1), 0)
        votes = dot_rows(closeness, (_take(self.steps, map_idx) / _FULL_STEP).clip(max=1))
        return gain + _MAX_EXTRA_GAIN * votes.clip(-1, 1)


def _take(image: Array, indices: Array) -> Array:
    """Return the pixels of images (..., H, W, C) at flat indices, (n, C) float32."""
    return cast(take(image.reshape(-1, image.shape[-1]), indices), "float32")
