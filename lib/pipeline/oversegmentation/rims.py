"""Dissolve rims, the thin regions on the slope of a soft edge, so that each edge gets one outline.

A soft edge has colors of its own, which the clustering turns into a chain of thin regions. Both sides of such
a region lie on the boundary map, so it would survive region merging.
"""

import numpy as np
from torch import Tensor

from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph, rebuild_graph
from lib.runtime.device import to_device

# These constants were chosen on BSDS500 val, and on training images of DAVIS 2016 and of other datasets.
_MAX_WIDTH = 0.25  # as a fraction of the side of a grid cell; a square cell has a width of 0.5
_MAX_ONE_SIDEDNESS = 0.6  # Higher values also dissolve lines and spots.
# Regions grow by at most one pixel per round. With fewer rounds, only one side may reach an edge that has
# several rims, which shifts the outline.
_N_ROUNDS = 5


def dissolve_rims(graph: RegionGraph, features: Tensor, cell_width: float) -> RegionGraph:
    """Give each pixel of a rim to the adjacent region with the most similar features.

    No pixel leaves its object of the mask constraints, and pixels that no region reaches stay in their rim.
    The regions keep their mean features, so that the colors of the slope do not shift them.

    Parameters
    ----------
    graph : RegionGraph
        Graph of the fine regions.
    features : Tensor, shape (C, H, W), float32
        Features of the pixels, on any device.
    cell_width : float
        Side of a cell of the grid from which the clustering started, in pixels.

    Returns
    -------
    RegionGraph
        Graph of the remaining regions.
    """
    in_rim = np.append(find_rims(graph, cell_width), False).take(graph.leaves)
    pixels = np.flatnonzero(in_rim)
    values = features.flatten(1).T.index_select(0, to_device(pixels, features.device)).cpu().numpy()
    leaves = graph.leaves.copy()
    leaves.put(pixels, _grow_regions(graph, pixels, values))
    return rebuild_graph(graph, leaves, settled=None, within=None, factor=1)


def find_rims(graph: RegionGraph, cell_width: float) -> np.ndarray:
    """Return whether each region is thin and has features between those of its neighbors, (n_regions,).

    The color, the extra features and each further group are tested separately, so that a line in any is kept.
    """
    is_rim = graph.widths() < _MAX_WIDTH * cell_width
    for columns in (graph.columns.color, graph.columns.extra, *graph.columns.others):
        is_rim &= _measure_one_sidedness(graph, graph.means[:, columns]) < _MAX_ONE_SIDEDNESS
    return is_rim


def _measure_one_sidedness(graph: RegionGraph, means: np.ndarray) -> np.ndarray:
    """Return |mean step|^2 / mean |step|^2 over the steps of `means` along the boundary of each region.

    The result is 0 on a slope, 0.5 in a flat area next to an edge, and 1 for a line or a spot.
    """
    n_regions = len(means)
    own, other = np.hstack([graph.edges, graph.edges[::-1]])
    weights = np.tile(graph.boundaries.lengths, 2) / graph.perimeters().take(own)
    squared_mean, mean_square = np.zeros((2, n_regions))
    for channel in means.T:
        steps = channel.take(other) - channel.take(own)
        squared_mean += np.bincount(own, weights * steps, n_regions) ** 2
        mean_square += np.bincount(own, weights * steps**2, n_regions)
    return squared_mean / (mean_square + 1e-6)


def _grow_regions(graph: RegionGraph, pixels: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Return the new region of each rim pixel, (n,), given their flat indices and their features (n, C)."""
    rims, width = graph.leaves.take(pixels), graph.leaves.shape[1]
    means = graph.means[:, : values.shape[1]].astype(np.float32)
    regions, min_distances = rims.copy(), np.full(len(pixels), np.inf, np.float32)

    # The front holds the labels that the adjacent pixels have not been compared with yet.
    front, stride = np.pad(graph.leaves, 1, constant_values=OUTSIDE).ravel(), width + 2
    pixels = pixels + 2 * (pixels // width) + stride + 1  # in the padded map
    front[pixels] = OUTSIDE
    for _ in range(_N_ROUNDS):
        before = regions.copy()
        for step in (-stride, stride, -1, 1):
            adjacent = front.take(pixels + step)
            idx = np.flatnonzero((adjacent != OUTSIDE) & (adjacent != regions))
            if graph.objects is not None:
                idx = idx[graph.objects[adjacent[idx]] == graph.objects[rims[idx]]]
            differences = means.take(adjacent.take(idx), axis=0) - values.take(idx, axis=0)
            differences[:, graph.columns.position] = 0
            distances = np.einsum("nc,nc->n", differences, differences)
            is_nearer = distances < min_distances.take(idx)
            moved = idx.compress(is_nearer)
            regions[moved], min_distances[moved] = adjacent.take(moved), distances.compress(is_nearer)
        if np.array_equal(regions, before):
            break
        front[:] = OUTSIDE
        front[pixels] = np.where(regions == before, OUTSIDE, regions)
    return regions
