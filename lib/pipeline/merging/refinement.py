"""Boundary refinement: make superpixel boundaries short and smooth where the image has no edge.

After clustering and region merging, many boundaries follow the cells of the initial grid. A boundary pixel
moves to the adjacent region if this lowers an energy with three terms: the feature distance to the region
mean, the spatial distance to the region centroid, and the number of neighbors with another label. Pixels on
detected object boundaries are fixed.
"""

import numpy as np

from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.neighborhoods import IS_SIMPLE, N_BITS, OFFSETS, SIDES, to_bits
from lib.pipeline.regions.region_graph import RegionGraph

# Weights of the energy terms. An increase of the feature term is free up to the tolerance. The squared
# distance to the centroid is divided by the squared radius of a disk with the area of the region. All values
# were tuned on BSDS500 val.
_FEATURE_WEIGHT, _FEATURE_TOLERANCE, _NEIGHBOR_WEIGHT = 0.009, 1.0, 0.8
_BOUNDARY_THRESHOLD = 0.15  # pixels with at least this boundary probability are fixed
_MIN_GAIN = 1e-4  # smaller gains may be rounding errors, which would make pixels oscillate

_IS_REMOVABLE = IS_SIMPLE & (N_BITS <= 4)  # Only the corners of a region move.


def settle_borders(graph: RegionGraph, regions: np.ndarray, period: int | None = None) -> np.ndarray:
    """Smooth the boundaries between regions by moving pixels, while keeping every region connected.

    Parameters
    ----------
    graph : RegionGraph
        Graph with the features of the pixels and the boundary map.
    regions : ndarray, shape (n_leaves,), int32
        Region of each leaf of the graph, from 0 without gaps.
    period : int, optional
        Rows from one image of a batch to the next. Each image counts its own rows, so that it rounds alike.

    Returns
    -------
    ndarray, shape (H, W), int32
        Leaf of each pixel. A pixel that moves takes the leaf of its neighbor in the new region.
    """
    assert graph.features is not None
    assert graph.contours is not None
    (_, width, n_channels), n_regions = graph.features.shape, int(regions.max()) + 1
    stride, period = width + 2, period or len(graph.leaves) + 1
    steps = OFFSETS @ (stride, 1)
    leaf = np.pad(graph.leaves, 1, constant_values=OUTSIDE).ravel()
    region = np.append(regions, np.int32(OUTSIDE)).take(leaf)
    is_free = np.pad(graph.contours < _BOUNDARY_THRESHOLD, 1).ravel() & (leaf != OUTSIDE)
    object_of = None if graph.objects is None else np.append(graph.objects, np.int32(OUTSIDE)).take(leaf)
    active = np.flatnonzero(_find_boundary(region, stride) & is_free)  # movable boundary pixels
    index_of = np.empty(len(region), np.int64)  # position in `active`, used to remove duplicates
    priority_at = np.full(len(region), 4, np.uint8)  # 0 to 3 for pixels that are about to move
    sums = _region_moments(region, stride, period, n_regions)
    features = _mean_features(graph, regions, n_channels)
    features[:, graph.columns.position] = 0
    pixel_features = graph.features.reshape(-1, n_channels)

    for _ in range(graph.settings.n_refinement_rounds):
        if len(active) == 0:
            break
        # Find the corner pixels of all regions, and an adjacent region for each of them.
        index_of[active] = np.arange(len(active))
        pixel = active[index_of[active] == np.arange(len(active))]
        own, around = region.take(pixel), region.take(pixel + steps[:, None])
        neighbors = to_bits(around == own)
        kept = np.flatnonzero(_IS_REMOVABLE.take(neighbors))
        pixel, own, around, neighbors = pixel[kept], own[kept], around.take(kept, axis=1), neighbors[kept]
        is_across = (around[SIDES] != own) & (around[SIDES] != OUTSIDE)
        if object_of is not None:  # no pixel leaves its object
            is_across &= object_of.take(pixel + steps[SIDES, None]) == object_of.take(pixel)
        side = SIDES[is_across.argmax(axis=0)]  # the first neighbor in another region
        across = around[side, np.arange(len(side))]
        # Compute the gain in the two shape terms: label agreement and distance to the centroid.
        gain = _NEIGHBOR_WEIGHT * (N_BITS[to_bits(around == across)] - N_BITS[neighbors])
        row, col = np.divmod(pixel % (period * stride), stride)
        size, *center = sums
        centroids = np.stack([*center / size, np.pi / size], dtype=np.float32, casting="same_kind")
        for sign, label in ((1, own), (-1, across)):
            y, x, weight = centroids.take(label, axis=1)
            gain += sign * weight * ((row - y) ** 2 + (col - x) ** 2)
        # The feature term is evaluated only for moves that improve the shape.
        kept = np.flatnonzero(is_across.any(axis=0) & (gain > 0))
        moves = np.stack([pixel, own, across, row, col, pixel + steps[side]])[:, kept]
        pixel, own, across, *_ = moves
        # |p - a|^2 - |p - b|^2 = (b - a) (2 p - a - b) for a pixel p and the region means a and b.
        one, other = features.take(own, axis=0), features.take(across, axis=0)
        values = 2 * pixel_features.take(pixel - 2 * (pixel // stride) - width - 1, axis=0) - one - other
        feature_gain = graph.refinement_weight * _FEATURE_WEIGHT * np.einsum("nc,nc->n", other - one, values)
        moves = moves[:, gain[kept] + np.minimum(feature_gain + _FEATURE_TOLERANCE, 0) > _MIN_GAIN]
        pixel, own, across, row, col, _ = moves
        # Adjacent pixels must not move in the same round. Their parity decides which one has priority.
        adjacent, priority = pixel + steps[:, None], row % 2 * 2 + col % 2
        active = np.append(adjacent, pixel)
        active = active[is_free.take(active)]
        priority_at[pixel] = priority
        is_first = (priority_at.take(adjacent) > priority).all(axis=0)
        priority_at[pixel] = 4
        pixel, own, across, row, col, source = moves[:, is_first]
        region[pixel], leaf[pixel] = across, leaf[source]
        for sign, label in ((-1, own), (1, across)):
            sums += sign * np.stack([np.bincount(label, values, n_regions) for values in (None, row, col)])
    return leaf.reshape(-1, stride)[1:-1, 1:-1].copy()


def _mean_features(graph: RegionGraph, regions: np.ndarray, n_channels: int) -> np.ndarray:
    """Return the mean pixel features of each region, (n_regions, C) float32."""
    sums = np.stack([np.bincount(regions, graph.sizes * mean) for mean in graph.means.T[:n_channels]], axis=1)
    return (sums / np.bincount(regions, graph.sizes)[:, None]).astype(np.float32)


def _find_boundary(values: np.ndarray, stride: int) -> np.ndarray:
    """Return a mask of the pixels of a flattened label map that have a neighbor with another label."""
    is_boundary = np.zeros(len(values), bool)
    for step in (1, stride):
        differs = values[step:] != values[:-step]
        is_boundary[step:] |= differs
        is_boundary[:-step] |= differs
    return is_boundary


def _region_moments(region: np.ndarray, stride: int, period: int, n_regions: int) -> np.ndarray:
    """Return the area of each region and the sums of its row and column coordinates, (3, n_regions)."""
    ends = np.flatnonzero(region[1:] != region[:-1])  # last pixel of each run of equal labels
    n_pixels, last = np.diff(ends), ends[1:]
    is_inside = region[last] != OUTSIDE
    n_pixels, last = n_pixels[is_inside], last[is_inside]
    row, col = np.divmod(last % (period * stride), stride)
    values = n_pixels, n_pixels * row, n_pixels * (col - (n_pixels - 1) / 2)
    return np.stack([np.bincount(region[last], value, n_regions) for value in values])
