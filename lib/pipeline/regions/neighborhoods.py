"""Decide from the eight neighbors of a pixel whether it can leave its region without disconnecting it."""

import numpy as np

OFFSETS = np.array([(-1, -1), (-1, 0), (-1, 1), (0, 1), (1, 1), (1, 0), (1, -1), (0, -1)])  # clockwise
SIDES = np.array([1, 3, 5, 7])  # indices of the 4-connected neighbors


def _is_simple(bits: int) -> bool:
    """Return True for a simple point: its region stays 4-connected, and does not vanish, without it."""
    inside = [bool(bits >> k & 1) for k in range(8)]
    return sum(inside[k] and not (inside[k - 1] and inside[k - 2]) for k in SIDES) == 1


# Tables for the result of `to_bits`, in which bit k is set if neighbor k belongs to the region.
IS_SIMPLE = np.array([_is_simple(bits) for bits in range(256)])
N_BITS = np.array([bits.bit_count() for bits in range(256)], np.float64)


def to_bits(is_set: np.ndarray) -> np.ndarray:
    """Pack eight booleans per pixel into one byte, (8, n) to (n,) uint8."""
    return np.einsum("k,kn->n", (1 << np.arange(8)).astype(np.uint8), is_set.view(np.uint8))
