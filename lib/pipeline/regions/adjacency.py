"""Find the pairs of adjacent regions in label maps (..., H, W), and the boundaries between them."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from lib.pipeline.arrays import Array, cast, full, namespace, nonzero, sum_at, take, unique_inverse
from lib.pipeline.regions.connectivity import OUTSIDE

BOUNDARY_OFFSET = 0.05  # is added to the boundary map, so that its geometric mean is never 0


class Boundaries(NamedTuple):
    """Sums along the boundary that the two regions of each edge share, each (E,) float64."""

    lengths: Array  # in pixel sides
    log_strengths: Array | None = None  # sum of log(0.05 + boundary map); None without a boundary map

    def apply(self, function: Callable[[Array], Array]) -> Boundaries:
        """Apply a function to each of the sums that are present."""
        return Boundaries._make(None if sums is None else function(sums) for sums in self)


def boundary_pixel_pairs(labels: Array) -> Array:
    """Return the flat indices of all pairs of adjacent pixels in different superpixels, (2, n_pairs)."""
    xp, width, pixels = namespace(labels), labels.shape[-1], labels.ravel()
    differs = full((2, len(pixels)), False, like=labels)  # from the next pixel in the row, and in the column
    differs[0, :-1], differs[1, :-width] = pixels[1:] != pixels[:-1], pixels[width:] != pixels[:-width]
    in_row, in_column = differs.reshape(2, *labels.shape)
    in_row[..., -1] = in_column[..., -1, :] = False
    left, upper = nonzero(in_row), nonzero(in_column)
    sides = xp.stack([xp.concatenate([left, upper]), xp.concatenate([left + 1, upper + width])])
    if len(pixels) == 0 or pixels.min() > OUTSIDE:  # There is no mask.
        return sides
    return take(sides, nonzero(xp.minimum(*pixels.take(sides)) != OUTSIDE), axis=1)


def find_edges(
    leaves: Array,
    n_regions: int,
    contours: Array | None = None,
    extra_contours: Array | None = None,
    factor: int = 1,
) -> tuple[Array, Boundaries]:
    """Return the `edges` and `boundaries` of a `RegionGraph`. The regions are numbered across all images.

    The boundary maps of a single image may be downsampled by `factor`.
    """
    xp, sides, log_strengths = namespace(leaves), boundary_pixel_pairs(leaves), None
    if contours is not None:
        indices = sides
        if factor > 1:
            rows, cols = divmod(sides, leaves.shape[1])
            indices = rows // factor * contours.shape[1] + cols // factor
        strengths = contours.take(indices)
        if extra_contours is not None:
            strengths = strengths + extra_contours.take(indices)
        log_strengths = xp.log(BOUNDARY_OFFSET + xp.maximum(*strengths))
    lengths = full(sides.shape[1], 1.0, like=sides)
    return combine_edges(leaves.take(sides), n_regions, Boundaries(lengths, log_strengths))


def measure_boundaries(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted pairs of adjacent superpixels, (E, 2) int32, and their boundary lengths, (E,)."""
    edges, boundaries = find_edges(labels, int(labels.max()) + 1)
    return edges.T.astype(np.int32, order="C"), boundaries.lengths.astype(np.int64)


def combine_edges(pairs: Array, n_regions: int, boundaries: Boundaries) -> tuple[Array, Boundaries]:
    """Sort the pairs (2, n), put the smaller index first, and combine duplicates by summing `boundaries`."""
    xp, (one, other) = namespace(pairs), pairs
    keys, edge_idx = unique_inverse(
        cast(xp.minimum(one, other), "int64") * n_regions + xp.maximum(one, other)
    )
    lower = keys // n_regions
    edges = xp.stack([lower, keys - lower * n_regions])
    return edges, boundaries.apply(lambda sums: sum_at(edge_idx, sums, len(keys)))
