"""Dissolve rims, the thin regions on the slope of a soft edge, so that each edge gets one outline.

A soft edge has colors of its own, which the clustering turns into a chain of thin regions. Both sides of such
a region lie on the boundary map, so it would survive region merging.
"""

import math

import numpy as np
from torch import Tensor

from lib.pipeline.arrays import (
    Array,
    cast,
    convert,
    copy,
    dot_rows,
    fill_at,
    full,
    namespace,
    nonzero,
    sum_at,
    take,
)
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.pipeline.regions.neighborhoods import Neighborhoods
from lib.pipeline.regions.region_graph import RegionGraph, rebuild_graph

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
    features : Tensor, shape (..., H, W, C), float32
        Features of the pixels, on any device.
    cell_width : float
        Side of a cell of the grid from which the clustering started, in pixels.

    Returns
    -------
    RegionGraph
        Graph of the remaining regions.
    """
    pixels = nonzero(look_up(find_rims(graph, cell_width), graph.leaves, False))
    values = convert(take(features.flatten(0, -2), convert(pixels, features)), pixels)
    leaves = copy(graph.leaves)
    leaves.ravel()[pixels] = _grow_regions(graph, pixels, values)
    return rebuild_graph(graph, leaves, settled=None, within=None, factor=1)


def find_rims(graph: RegionGraph, cell_width: float) -> Array:
    """Return whether each region is thin and has features between those of its neighbors, (n_regions,).

    The color, the extra features and each further group are tested separately, so that a line in any is kept.
    """
    is_rim = graph.widths() < _MAX_WIDTH * cell_width
    for columns in (graph.columns.color, graph.columns.extra, *graph.columns.others):
        is_rim &= _measure_one_sidedness(graph, graph.means[:, columns]) < _MAX_ONE_SIDEDNESS
    return is_rim


def _measure_one_sidedness(graph: RegionGraph, means: Array) -> Array:
    """Return |mean step|^2 / mean |step|^2 over the steps of `means` along the boundary of each region.

    The result is 0 on a slope, 0.5 in a flat area next to an edge, and 1 for a line or a spot.
    """
    xp, (one, other), lengths = namespace(means), graph.edges, graph.boundaries.lengths
    own, steps = graph.edges.ravel(), take(means, other) - take(means, one)
    weights = xp.concatenate([lengths, lengths]) / graph.perimeters().take(own)
    steps = xp.concatenate([steps, -steps])
    mean = sum_at(own, weights[:, None] * steps, len(means))
    return dot_rows(mean, mean) / (sum_at(own, weights * dot_rows(steps, steps), len(means)) + 1e-6)


def _grow_regions(graph: RegionGraph, pixels: Array, values: Array) -> Array:
    """Return the new region of each rim pixel, (n,), given their flat indices and their features (n, C)."""
    xp, grid = namespace(pixels), Neighborhoods(graph.leaves.shape, like=pixels)
    means = cast(graph.means[:, : values.shape[1]], "float32")
    regions = rims = graph.leaves.take(pixels)
    min_distances = full(len(pixels), math.inf, like=pixels)

    # The front holds the labels that the adjacent pixels have not been compared with yet.
    front, pixels = grid.pad(graph.leaves, OUTSIDE), grid.padded(pixels)
    fill_at(front, pixels, OUTSIDE)
    neighbors = pixels + convert(np.array([[-grid.stride], [grid.stride], [-1], [1]]), pixels)
    for _ in range(_N_ROUNDS):
        adjacent = front.take(neighbors)
        is_candidate = (adjacent != OUTSIDE) & (adjacent != regions)
        if graph.objects is not None:
            is_candidate &= graph.objects[adjacent] == graph.objects[rims]
        pairs = nonzero(is_candidate)
        if len(pairs) == 0:
            break
        differences = take(means, adjacent.take(pairs)) - take(values, pairs % len(pixels))
        differences[:, graph.columns.position] = 0
        distances = full(adjacent.shape, math.inf, like=pixels)
        distances.ravel()[pairs] = cast(dot_rows(differences, differences), "float64")
        before = regions
        for region, distance in zip(adjacent, distances, strict=True):
            regions = xp.where(distance < min_distances, region, regions)
            min_distances = xp.minimum(distance, min_distances)
        front[:] = OUTSIDE
        front[pixels] = xp.where(regions == before, OUTSIDE, regions)
    return regions
