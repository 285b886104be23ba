"""The cost of merging two adjacent regions. To try another one, pass `merge_cost` to a `Segmenter`."""

from collections.abc import Callable

import numpy as np

from lib.pipeline.arrays import Array, namespace, sum_columns
from lib.pipeline.regions.region_graph import RegionGraph

MergeCost = Callable[[RegionGraph], np.ndarray]  # returns a cost of at least 0 for each edge, (E,)

# These constants were chosen on BSDS500 val, and on training data of DAVIS 2016 and NYUv2.
BOUNDARY_POWER, THINNESS_POWER = 1.3, 2
COLOR_WEIGHT = 0.003  # Higher values keep fainter spots, but leave more tiny superpixels.
POSITION_WEIGHT = 0.0006  # Higher values give more compact superpixels.
THIN_WIDTH = 0.67  # Higher values leave fewer fragments along objects, but lose more thin structures.


def merge_cost(graph: RegionGraph) -> Array:
    """Return the default cost of merging the two regions of each edge, (E,), for any model and count."""
    if graph.uses_ward or graph.boundaries.log_strengths is None:
        return ward_cost(graph)
    return boundary_cost(graph)


def boundary_cost(graph: RegionGraph) -> Array:
    """Return the cost of half-resolution models under a boundary map, (E,); docs/method.md has the formula.

    Unlike in Ward's linkage, the feature distance is not squared, so a small fragment on a strong edge can
    merge. The boundary map does not scale the terms for color and position. A spot that the detector misses
    therefore survives, and flat areas get compact superpixels.
    """
    squares, columns = graph.squared_differences(), graph.columns
    color = sum_columns(squares[:, columns.color])
    position = sum_columns(squares[:, columns.position])
    squares[:, columns.position] = 0
    distance = namespace(squares).sqrt(sum_columns(squares))
    boundary = graph.boundary_strengths() ** (BOUNDARY_POWER * graph.contour_weight)
    thickness = (graph.thinner_widths() / graph.thin_width).clip(max=1) ** THINNESS_POWER
    one, other = graph.sizes.take(graph.edges)
    dissimilarity = distance * boundary * thickness + COLOR_WEIGHT * color + POSITION_WEIGHT * position
    return one * other / (one + other) * dissimilarity


def choose_thin_width(spixel_area: float) -> float:
    """Return the width below which a region is thin, given the mean area of a superpixel, both in pixels."""
    return THIN_WIDTH * spixel_area**0.25


def ward_cost(graph: RegionGraph) -> Array:
    """Return Ward's linkage (JASA 1963), (E,), for full-resolution models and graphs without a boundary map.

    With a boundary map, the cost rises across boundaries. It then falls for thin regions, and if one region
    has less than a quarter of the area of the other.
    """
    one, other = graph.sizes.take(graph.edges)
    costs = one * other / (one + other) * sum_columns(graph.squared_differences())
    if graph.boundaries.log_strengths is None:
        return costs
    costs *= graph.boundary_strengths() ** (1.5 * graph.contour_weight)
    costs *= (graph.thinner_widths() / graph.thin_width).clip(max=1)
    xp = namespace(costs)
    return costs * xp.sqrt((4 * xp.minimum(one, other) / xp.maximum(one, other)).clip(max=1))
