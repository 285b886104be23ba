"""Boundary refinement: make superpixel boundaries short and smooth where the image has no edge.

After clustering and region merging, many boundaries follow the cells of the initial grid. A boundary pixel
moves to the adjacent region if this lowers an energy with three terms: the feature distance to the region
mean, the spatial distance to the region centroid, and the number of neighbors with another label. Pixels on
detected object boundaries are fixed.
"""

import math

from lib.pipeline.arrays import (
    Array,
    arange,
    cast,
    copy,
    dot_rows,
    fill_at,
    full,
    namespace,
    nonzero,
    sum_at,
    take,
    to_bits,
)
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.pipeline.regions.neighborhoods import SIDES, Neighborhoods
from lib.pipeline.regions.region_graph import RegionGraph, average_features, sum_moments

# Weights of the energy terms. An increase of the feature term is free up to the tolerance. The squared
# distance to the centroid is divided by the squared radius of a disk with the area of the region. All values
# were tuned on BSDS500 val.
_FEATURE_WEIGHT, _FEATURE_TOLERANCE, _NEIGHBOR_WEIGHT = 0.009, 1.0, 0.8
_BOUNDARY_THRESHOLD = 0.15  # pixels with at least this boundary probability are fixed
_MIN_GAIN = 1e-4  # smaller gains may be rounding errors, which would make pixels oscillate
_STAYS = 4  # priority of a pixel that does not move; the others have 0 to 3


def settle_borders(graph: RegionGraph, regions: Array) -> Array:
    """Smooth the boundaries between regions by moving pixels, while keeping every region connected.

    Parameters
    ----------
    graph : RegionGraph
        Graph with the features of the pixels and the boundary map.
    regions : ndarray or Tensor, shape (n_leaves,)
        Region of each leaf of the graph, from 0 without gaps.

    Returns
    -------
    ndarray or Tensor, shape (..., H, W)
        Leaf of each pixel. A pixel that moves takes the leaf of its neighbor in the new region.
    """
    assert graph.features is not None
    assert graph.contours is not None
    xp, grid = namespace(regions), Neighborhoods(graph.leaves.shape, like=regions)
    n_regions, leaf = int(regions.max()) + 1, grid.pad(graph.leaves, OUTSIDE)
    region = look_up(regions, leaf)
    is_free = grid.pad(graph.contours < _BOUNDARY_THRESHOLD, False) & (leaf != OUTSIDE)
    object_of = None if graph.objects is None else look_up(graph.objects, leaf)
    is_corner = grid.is_simple & (grid.n_bits <= 4)  # Only the corners of a region move.
    pixel = nonzero(_find_boundary(region, grid.stride) & is_free)  # movable boundary pixels
    index_of = xp.empty_like(region, dtype=xp.int64)  # position in a list of pixels, to remove duplicates
    priority_at = xp.full_like(region, _STAYS, dtype=xp.uint8)
    moments = sum_moments(region, grid, n_regions)
    pixel_features = graph.features.reshape(-1, graph.features.shape[-1])
    features = average_features(graph, regions, n_regions)

    for _ in range(graph.settings.n_refinement_rounds):
        if len(pixel) == 0:
            break
        # Find the corner pixels of all regions, and an adjacent region for each of them.
        own, around = region.take(pixel), region.take(pixel + grid.steps)
        neighbors = to_bits(around == own)
        kept = nonzero(is_corner.take(neighbors))
        pixel, own, neighbors = pixel.take(kept), own.take(kept), neighbors.take(kept)
        around = take(around, kept, axis=1)
        is_across = (around[SIDES] != own) & (around[SIDES] != OUTSIDE)
        if object_of is not None:  # no pixel leaves its object
            is_across &= object_of.take(pixel + grid.steps[SIDES]) == object_of.take(pixel)
        source = pixel + grid.steps[SIDES].take(cast(is_across, "uint8").argmax(0))  # the first such neighbor
        across = region.take(source)
        # Compute the gain in the two shape terms: label agreement and distance to the centroid.
        gain = _NEIGHBOR_WEIGHT * (grid.n_bits.take(to_bits(around == across)) - grid.n_bits.take(neighbors))
        moves = xp.stack([pixel, source, own, across, *grid.locate(pixel)])
        own_spread, new_spread = _measure_spread(moments, moves[2:4], *moves[4:])
        gain = gain + own_spread - new_spread
        # The feature term is evaluated only for moves that improve the shape.
        kept = nonzero(is_across.any(0) & (gain > 0))
        moves = take(moves, kept, axis=1)
        # |p - a|^2 - |p - b|^2 = (b - a) (2 p - a - b) for a pixel p and the region means a and b.
        one, other = take(features, moves[2]), take(features, moves[3])
        values = 2 * take(pixel_features, grid.unpadded(moves[0])) - one - other
        feature_gain = graph.refinement_weight * _FEATURE_WEIGHT * dot_rows(other - one, values)
        gain = gain.take(kept) + (feature_gain + _FEATURE_TOLERANCE).clip(max=0)
        pixel, source, own, across, row, col = take(moves, nonzero(gain > _MIN_GAIN), axis=1)
        # Adjacent pixels must not move in the same round. Their parity decides which one has priority.
        adjacent, priority = pixel + grid.steps, cast(row % 2 * 2 + col % 2, "uint8")
        priority_at[pixel] = priority
        is_first = (priority_at.take(adjacent) > priority).all(0)
        fill_at(priority_at, pixel, _STAYS)
        source = xp.where(is_first, source, pixel)
        region[pixel], leaf[pixel] = region.take(source), leaf.take(source)
        moved = xp.stack([is_first, is_first * row, is_first * col]).T
        moments += sum_at(across, moved, n_regions) - sum_at(own, moved, n_regions)
        # Exactly one copy of each pixel finds its own index again, whichever assignment wins.
        pixel = xp.concatenate([adjacent.ravel(), pixel])
        index_of[pixel] = indices = arange(len(pixel), like=pixel)
        pixel = pixel.take(nonzero((index_of.take(pixel) == indices) & is_free.take(pixel)))
    return copy(grid.crop(leaf))


def _measure_spread(moments: Array, regions: Array, row: Array, col: Array) -> Array:
    """Return the squared distance of pixels (n,) to the centroids of regions (2, n), in squared radii."""
    size, row_sum, col_sum = moments.T
    shapes = cast(namespace(size).stack([row_sum / size, col_sum / size, math.pi / size]), "float32")
    y, x, weight = (each.take(regions) for each in cast(shapes, "float64"))
    return weight * ((row - y) ** 2 + (col - x) ** 2)


def _find_boundary(values: Array, stride: int) -> Array:
    """Return a mask of the pixels of a flattened label map that have a neighbor with another label."""
    is_boundary = full(len(values), False, like=values)
    for step in (1, stride):
        differs = values[step:] != values[:-step]
        is_boundary[step:] |= differs
        is_boundary[:-step] |= differs
    return is_boundary
