"""Upsample a label map by repeated doubling, so that every region stays connected and none vanishes.

Each doubling repeats the labels, and then moves boundary pixels to the adjacent region if that region fits
their neighbors, their color and their depth better. Only simple points move, which preserves the topology.
"""

from typing import NamedTuple

import numpy as np

from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.neighborhoods import IS_SIMPLE, N_BITS, OFFSETS, to_bits

# A move gains 1 for each neighbor with the new label, and up to 4 for its color. The color has its full
# weight from a boundary probability of 1/3 on, and none in flat areas, where it would make boundaries ragged.
_COLOR_WEIGHT, _MAX_COLOR_GAIN, _FULL_BOUNDARY = 0.003, 4.0, 1 / 3
# It gains up to 8 for an extra channel, which has its full weight from a step strength of 0.5 on.
_MAX_EXTRA_GAIN, _FULL_STEP = 8.0, 0.5
_MAX_RATIO = 4.0  # It is 3 for a pure pixel in a cell that the step divides in half.


class Doubling(NamedTuple):
    """The images and maps that guide the upsampling of label maps by a `factor`, which is a power of 2."""

    picture: Picture  # (H, W)
    small: Picture  # (h, w)
    factor: int
    contours: np.ndarray | None = None  # (h, w): boundary map; without it, the color always counts
    steps: np.ndarray | None = None  # (h, w, C): strength of the steps of each extra channel

    def upsample(self, labels: np.ndarray) -> np.ndarray:
        """Upsample a label map (h, w) to (H, W), int32. Pixels that are `OUTSIDE` never move."""
        coarse = self.small
        labels = labels.astype(np.int16 if labels.max() < 2**15 else np.int32)  # Small labels are faster.
        for level in range(self.factor.bit_length() - 1):
            fine = self.picture.downsample(self.factor >> (level + 1))
            labels = self._double(labels, coarse, fine, level)
            coarse = fine
        return labels.astype(np.int32, copy=False)

    def _double(self, labels: np.ndarray, coarse: Picture, fine: Picture, level: int) -> np.ndarray:
        """Upsample the labels of `coarse`, which is 2 ** `level` times as large as `small`, to `fine`."""
        (height, width), (n_rows, n_cols) = fine.shape, labels.shape
        stride = 2 * n_cols + 2
        doubled = np.full((2 * n_rows + 2, stride), OUTSIDE, labels.dtype)  # with a margin of one pixel
        doubled[1:-1:2, 1:-1] = doubled[2:-1:2, 1:-1] = labels.repeat(2, axis=1)
        doubled[height + 1 :] = doubled[:, width + 1 :] = OUTSIDE
        flat, steps = doubled.ravel(), (OFFSETS @ (stride, 1))[:, None]
        padded, max_gains = np.pad(labels, 1, mode="edge"), self._max_gains()

        # The four pixels of a cell take turns. Those of one turn are never adjacent, so they move at once.
        for dy, dx in ((-1, -1), (1, 1), (-1, 1), (1, -1)):  # from the center of a cell to the pixel
            differs_sideways = padded[1:-1, 1 + dx : n_cols + 1 + dx] != labels
            differs_vertically = padded[1 + dy : n_rows + 1 + dy, 1:-1] != labels
            is_candidate = differs_sideways | differs_vertically
            is_candidate[(height + (dy < 0)) // 2 :] = False  # With an odd size, the last cell has one pixel.
            is_candidate[:, (width + (dx < 0)) // 2 :] = False
            cell = np.flatnonzero(is_candidate)
            row = cell // n_cols  # This is faster than `divmod`.
            col = cell - row * n_cols
            y, x = 2 * row + (dy > 0), 2 * col + (dx > 0)
            pixel = (y + 1) * stride + x + 1
            is_sideways = differs_sideways.ravel().take(cell)
            own, around = flat.take(pixel), flat.take(pixel + steps)
            other = np.where(is_sideways, flat.take(pixel + dx), flat.take(pixel + dy * stride))
            neighbors = to_bits(around == own)
            support = N_BITS.take(to_bits(around == other)) - N_BITS.take(neighbors)
            can_move = IS_SIMPLE.take(neighbors) & (np.minimum(own, other) != OUTSIDE)

            # Most boundaries lie in flat areas, where the image cannot outweigh the neighbors of a pixel.
            map_idx = (row >> level) * self.small.shape[1] + (col >> level)
            kept = np.flatnonzero(can_move & (support + max_gains.take(map_idx) > 0))
            cell, y, x = cell.take(kept), y.take(kept), x.take(kept)
            other_cell = cell + np.where(is_sideways.take(kept), dx, dy * n_cols)
            gain = self._compare(coarse, fine, y * width + x, cell, other_cell, map_idx.take(kept))
            moves = kept.compress(gain + support.take(kept) > 0)
            flat[pixel.take(moves)] = other.take(moves)
        return doubled[1 : height + 1, 1 : width + 1]

    def _max_gains(self) -> np.ndarray:
        """Return an upper bound on the result of `_compare` at each pixel of `small`."""
        if self.contours is None or self.steps is not None:
            return np.full(self.small.shape, np.inf, np.float32)
        return _MAX_COLOR_GAIN * (self.contours / _FULL_BOUNDARY)

    def _compare(
        self,
        coarse: Picture,
        fine: Picture,
        pixel: np.ndarray,
        own: np.ndarray,
        other: np.ndarray,
        map_idx: np.ndarray,
    ) -> np.ndarray:
        """Return how much better pixels of `fine` fit the `other` cell of `coarse` than their `own` cell.

        The arrays are flat indices. `map_idx` locates each pixel in `contours` and `steps`.
        """
        # |p - a|^2 - |p - b|^2 = (b - a) (2 p - a - b) for a pixel p and the values a and b of both cells.
        p, a, b = _take(fine.rgb, pixel), _take(coarse.rgb, own), _take(coarse.rgb, other)
        gain = _COLOR_WEIGHT * np.einsum("nc,nc->n", b - a, 2 * p - a - b)
        gain = gain.clip(-_MAX_COLOR_GAIN, _MAX_COLOR_GAIN)
        if self.contours is not None:
            gain *= np.minimum(self.contours.take(map_idx) / _FULL_BOUNDARY, 1)
        if self.steps is None or fine.extra is None or coarse.extra is None:
            return gain
        # Divided by (b - a)^2, the same difference has no unit.
        p, a, b = _take(fine.extra, pixel), _take(coarse.extra, own), _take(coarse.extra, other)
        with np.errstate(all="ignore"):
            ratios = (2 * p - a - b) / (b - a)
        # A pixel far outside the range of both cells says nothing about them, and neither does NaN.
        closeness = np.where(np.abs(ratios) <= _MAX_RATIO, ratios.clip(-1, 1), 0)
        votes = np.einsum("nc,nc->n", closeness, np.minimum(_take(self.steps, map_idx) / _FULL_STEP, 1))
        return gain + _MAX_EXTRA_GAIN * votes.clip(-1, 1)


def _take(image: np.ndarray, indices: np.ndarray) -> np.ndarray:
    """Return the pixels of an image (H, W, C) at flat indices, (n, C) float32."""
    return image.reshape(-1, image.shape[2]).take(indices, axis=0).astype(np.float32, copy=False)
