"""The cost of merging two adjacent regions."""

import numpy as np

from lib.postprocessing.region_graph import BOUNDARY_OFFSET, RegionGraph
from lib.runtime.pipeline_settings import PipelineSettings

# With a boundary map b, Ward's cost is multiplied by three factors, tuned on BSDS500 val at 100, 200 and 400
# superpixels. The first is the geometric mean of 0.05 + b along the shared boundary, to the power of 1.5. The
# second is min(1, width of the thinner region / `thin_width`). The third lowers the cost if one region has
# less than a quarter of the area of the other, so that small leftovers join a similar neighbor early.
_BOUNDARY_POWER, _FULL_RATIO = 1.5, 0.25
# In a graph with `inner_contours`, the third factor is instead 0.05 + their mean in the smaller region. The
# first and the third factor then have these powers, which were chosen on held-out DAVIS training videos.
_SHARED_POWER, _INNER_POWER = 1.0, 0.4

# A small region counts as a distinct object once it differs from its most similar neighbor by about this
# distance in CIELAB. The effect grows up to the second distance. Lower values keep fainter objects, but leave
# more tiny superpixels. Both were chosen on BSDS500 val and on synthetic spots.
_DISTINCT_CONTRAST, _MAX_CONTRAST = 13.0, 39.0


def _squared_distances(values: np.ndarray, edges: np.ndarray) -> np.ndarray:
    """Return the squared distance between the values (n_regions, C) of the two regions of each edge, (E,)."""
    differences = values.take(edges[0], axis=0)
    differences -= values.take(edges[1], axis=0)
    return np.einsum("ec,ec->e", differences, differences)


def _distance_to_most_similar(values: np.ndarray, edges: np.ndarray, limit: float) -> np.ndarray:
    """Return the distance from the values (n_regions, C) of each region to its most similar neighbor."""
    distances, nearest = _squared_distances(values, edges), np.full(len(values), limit**2)
    for ends in edges:
        np.minimum.at(nearest, ends, distances)
    return np.sqrt(nearest)


def _merge_costs(
    sizes: np.ndarray,
    means: np.ndarray,
    edges: np.ndarray,
    borders: np.ndarray | None,
    perimeters: np.ndarray | None,
    inner_contours: np.ndarray | None,
    graph: RegionGraph,
) -> np.ndarray:
    """Return the cost of merging the two regions of each edge, (E,).

    This is Ward's linkage. With a boundary map, it is raised across boundaries and lowered for thin regions.
    """
    one, other = sizes.take(edges)
    costs = one * other / (one + other) * _squared_distances(means, edges)
    if borders is None or perimeters is None:
        return costs
    lengths, contours = borders[:2]
    widths = 2 * sizes / perimeters
    power = _BOUNDARY_POWER if inner_contours is None else _SHARED_POWER
    costs *= np.exp(power * graph.contour_weight * contours / lengths)
    costs *= np.minimum(*np.minimum(widths / graph.settings.thin_width, 1).take(edges))
    if inner_contours is not None:
        in_smaller = inner_contours.take(np.where(one < other, *edges))
        return costs * (BOUNDARY_OFFSET + in_smaller) ** (_INNER_POWER * graph.contour_weight)
    ratios = np.minimum(one, other) / np.maximum(one, other)
    return costs * np.sqrt(np.minimum(ratios / _FULL_RATIO, 1))


def _distinctness(
    sizes: np.ndarray,
    perimeters: np.ndarray,
    appearance: np.ndarray,
    edges: np.ndarray,
    settings: PipelineSettings,
) -> np.ndarray:
    """Return a factor of at least 1 for the area of each region in the discount for small regions.

    The discount is meant for thin fragments and leftovers. A region that is round and differs from all its
    neighbors is an object, such as a cell or a star, so it counts as up to 28 times as large.
    """
    contrast = _distance_to_most_similar(appearance, edges, _MAX_CONTRAST) / _DISTINCT_CONTRAST
    roundness = np.minimum(16 * sizes / np.square(perimeters), 1)  # 1 for a square
    # The smallest regions, up to three pixels at half resolution, are round but usually parts of an edge.
    roundness[sizes < settings.thin_width**2 / 2] = 0
    return 1 + np.square(roundness * contrast) * contrast
