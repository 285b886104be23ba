"""Find the pairs of adjacent regions in a label map, and the boundaries between them."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from lib.pipeline.regions.connectivity import OUTSIDE

BOUNDARY_OFFSET = 0.05  # is added to the boundary map, so that its geometric mean is never 0


class Boundaries(NamedTuple):
    """Sums along the boundary that the two regions of each edge share, each (E,) float64."""

    lengths: np.ndarray  # in pixel sides
    log_strengths: np.ndarray | None = None  # sum of log(0.05 + boundary map); None without a boundary map

    def apply(self, function: Callable[[np.ndarray], np.ndarray]) -> Boundaries:
        """Apply a function to each of the sums that are present."""
        return Boundaries._make(None if sums is None else function(sums) for sums in self)


def boundary_pixel_pairs(labels: np.ndarray) -> np.ndarray:
    """Return the flat indices of all pairs of adjacent pixels in different superpixels, (2, n_pairs)."""
    width = labels.shape[1]
    pixels = labels.ravel()
    left = np.flatnonzero(pixels[1:] != pixels[:-1])
    left = left[left % width != width - 1]  # the next pixel is in the next row
    upper = np.flatnonzero(pixels[width:] != pixels[:-width])
    sides = np.stack([np.concatenate([left, upper]), np.concatenate([left + 1, upper + width])])
    if pixels.min(initial=0) > OUTSIDE:  # There is no mask.
        return sides
    return sides.compress(np.minimum(*pixels.take(sides)) != OUTSIDE, axis=1)


def measure_boundaries(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted pairs of adjacent superpixels, (E, 2) int32, and their boundary lengths, (E,)."""
    low, high = np.sort(labels.ravel()[boundary_pixel_pairs(labels)], axis=0).astype(np.int64)
    n_labels = int(labels.max()) + 1
    pairs, lengths = np.unique(low * n_labels + high, return_counts=True)
    return np.stack(np.divmod(pairs, n_labels), axis=1).astype(np.int32), lengths


def find_edges(
    leaves: np.ndarray,
    n_regions: int,
    contours: np.ndarray | None,
    extra_contours: np.ndarray | None,
    factor: int = 1,
) -> tuple[np.ndarray, Boundaries]:
    """Return the `edges` and `boundaries` of a `RegionGraph`, given boundary maps downsampled by `factor`."""
    sides = boundary_pixel_pairs(leaves)
    log_strengths = None
    if contours is not None:
        indices = sides
        if factor > 1:
            rows, cols = np.divmod(sides, leaves.shape[1])
            indices = rows // factor * contours.shape[1] + cols // factor
        strengths = contours.take(indices)
        if extra_contours is not None:
            strengths = strengths + extra_contours.take(indices)
        log_strengths = np.log(BOUNDARY_OFFSET + np.maximum(*strengths))
    return combine_edges(leaves.take(sides), n_regions, Boundaries(np.ones(sides.shape[1]), log_strengths))


def combine_edges(pairs: np.ndarray, n_regions: int, boundaries: Boundaries) -> tuple[np.ndarray, Boundaries]:
    """Sort the pairs (2, n), put the smaller index first, and combine duplicates by summing `boundaries`."""
    keys = np.minimum(*pairs).astype(np.int64) * n_regions + np.maximum(*pairs)
    order = _argsort(keys)
    keys = keys.take(order)
    is_first = np.ones(len(keys), dtype=bool)  # np.unique is slower: it hashes before it sorts
    np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
    edge_idx = np.empty_like(order)  # of each pair
    edge_idx[order] = np.cumsum(is_first) - 1
    keys = keys.compress(is_first)
    lower = keys // n_regions
    edges = np.stack([lower, keys - lower * n_regions])
    return edges, boundaries.apply(lambda sums: np.bincount(edge_idx, sums))


def _argsort(keys: np.ndarray) -> np.ndarray:
    """Return the order of non-negative int64 keys. A sort with the index in the low bits is faster."""
    n_bits = len(keys).bit_length()
    if int(keys.max(initial=0)).bit_length() + n_bits > 63:
        return np.argsort(keys)
    packed = (keys << n_bits) + np.arange(len(keys))
    packed.sort()
    return packed & (2**n_bits - 1)
