"""Find the eight neighbors of pixels, and decide whether a pixel can leave its region without dividing it."""

import math
from collections.abc import Sequence

import numpy as np

from lib.pipeline.arrays import Array, convert, namespace

_OFFSETS = np.array([(-1, -1), (-1, 0), (-1, 1), (0, 1), (1, 1), (1, 0), (1, -1), (0, -1)])  # clockwise
SIDES = slice(1, None, 2)  # selects the 4-connected neighbors
SIDE_BITS = 0b10101010  # selects them in a result of `to_bits`


def _is_simple(bits: int) -> bool:
    """Return True for a simple point: its region stays 4-connected, and does not vanish, without it."""
    inside = [bool(bits >> k & 1) for k in range(8)]
    return sum(inside[k] and not (inside[k - 1] and inside[k - 2]) for k in range(8)[SIDES]) == 1


_IS_SIMPLE = np.array([_is_simple(bits) for bits in range(256)])
_N_BITS = np.array([bits.bit_count() for bits in range(256)], np.float64)


class Neighborhoods:
    """Layout of flat maps (..., H, W) with a margin of one pixel, so that a neighbor is a constant step away.

    `steps` (8, 1) lead to the neighbors. The tables `is_simple` and `n_bits` take a result of `to_bits`, in
    which bit k is set if neighbor k belongs to a region. All three are on the device of `like`.
    """

    def __init__(self, shape: Sequence[int], like: Array) -> None:
        *leading, self.height, self.width = shape
        self.stride = self.width + 2
        self.period = (self.height + 2) * self.stride  # from one image to the next
        self._padded_shape = *leading, self.height + 2, self.stride
        self.steps = convert((_OFFSETS @ (self.stride, 1))[:, None], like)
        self.is_simple, self.n_bits = convert(_IS_SIMPLE, like), convert(_N_BITS, like)

    def pad(self, maps: Array, fill: int) -> Array:
        """Return a flat copy of maps with a margin."""
        flat = namespace(maps).full(
            (math.prod(self._padded_shape),), fill, dtype=maps.dtype, device=maps.device
        )
        self.crop(flat)[:] = maps
        return flat

    def crop(self, flat: Array) -> Array:
        """Return a view of the maps without their margin."""
        return flat.reshape(self._padded_shape)[..., 1:-1, 1:-1]

    def padded(self, pixel: Array) -> Array:
        """Convert flat indices of the maps to indices of the padded maps."""
        row = pixel // self.width
        return pixel + 2 * (row + row // self.height * self.stride) + (self.stride + 1)

    def unpadded(self, pixel: Array) -> Array:
        """Convert indices of the padded maps to flat indices of the maps."""
        return pixel - 2 * (pixel // self.stride + pixel // self.period * self.width) - (self.width + 1)

    def locate(self, pixel: Array) -> tuple[Array, Array]:
        """Return the row and the column of indices of the padded maps. Each image counts them from 1."""
        row = pixel // self.stride
        return row % (self.height + 2), pixel - row * self.stride
