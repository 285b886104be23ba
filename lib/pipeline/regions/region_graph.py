"""The region adjacency graph: connected regions, their mean features, and the boundaries between them."""

import math
from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.hyperparameters import PipelineSettings
from lib.pipeline.arrays import (
    Array,
    arange,
    as_labels,
    cast,
    convert,
    copy,
    full,
    namespace,
    sum_at,
    take,
    to_arrays,
)
from lib.pipeline.regions.adjacency import Boundaries, find_edges
from lib.pipeline.regions.connectivity import (
    OUTSIDE,
    fill_from_neighbors,
    find_components,
    find_fragments,
    find_runs,
    label_of_regions,
    look_up,
    number_by_first,
    order_by_first,
)
from lib.pipeline.regions.constraints import find_parts, split_regions
from lib.pipeline.regions.neighborhoods import Neighborhoods
from lib.runtime.device import is_discrete_gpu, to_device

_STRIP_PIXELS = 2**12  # whose features are summed at once on a CPU


class Columns(NamedTuple):
    """The columns of `RegionGraph.means`. The defaults apply to a base model with 15 learned features."""

    learned: slice = slice(0, 15)  # output of the feature network
    color: slice = slice(15, 18)  # scaled L, a, b
    position: slice = slice(18, 20)  # scaled row and column
    extra: slice = slice(20, 20)  # the embedding and the features of extra channels
    merge_only: slice = slice(20, 20)  # features that are not clustered, such as surface normals
    others: tuple[slice, ...] = ()  # each further group of features, such as the embedding of a head

    @classmethod
    def from_groups(cls, n_learned: int, groups: Mapping[str, slice]) -> Columns:
        """Return the columns for a number of learned features, and the `groups` of `PixelMaps`."""
        color = slice(n_learned, n_learned + 3)
        position = slice(color.stop, color.stop + 2)
        of_channels = [each for name, each in groups.items() if name in ("extra", "guide")]
        extra = slice(of_channels[0].start, of_channels[-1].stop) if of_channels else slice(0)
        others = tuple(each for name, each in groups.items() if name not in ("base", "extra", "guide"))
        merge_only = slice(max(each.stop for each in groups.values()), None)
        return cls(slice(0, n_learned), color, position, extra, merge_only, others)


class RegionGraph(NamedTuple):
    """Region adjacency graph: connected regions, their mean features, and the boundaries between them.

    A graph that a program gets holds the arrays of one image. Within the pipeline, the maps of a batch have a
    leading axis, its regions are numbered across all images, and it holds tensors if it stays on a GPU.
    """

    leaves: Array  # (H, W), int32: 4-connected, numbered by first pixel; -1 outside the mask
    sizes: Array  # (n_regions,), float64, pixels
    means: Array  # (n_regions, C + K), float64: mean features, whose parts `columns` names
    edges: Array  # (2, E), int64: pairs of adjacent regions, the smaller index first
    boundaries: Boundaries
    columns: Columns = Columns()
    settings: PipelineSettings = PipelineSettings()  # as resolved for this image
    contour_weight: float = 1.0  # see `MergeSettings`
    thin_width: float = 5.0  # in pixels; the cost of merging a narrower region falls with its width
    refinement_weight: float = 1.0  # scales the feature term of boundary refinement
    uses_ward: bool = True  # If False, a boundary map selects `boundary_cost` instead of Ward's linkage.
    objects: Array | None = None  # (n_regions,), int32: component of the mask constraints
    settled: Array | None = None  # (n_regions,), int32: superpixel after boundary refinement
    focus: Array | None = None  # (n_regions,), float64, 0 to 1: high values keep more regions
    # (n_regions, T, C + K), float64: in a video, weighted means of this frame and of the tracks. They replace
    # `means` in the cost of a merge.
    tracked_means: Array | None = None
    # (n_regions, D), float64: mean output of a fusion network, in which different objects are about 1 apart
    embedding: Array | None = None
    embeds_motion: bool = False  # True if that network took optical flow as input
    contours: Array | None = None  # (H, W), float32: boundary map of the image
    extra_contours: Array | None = None  # (H, W), float32: boundary map of the extra channels
    features: Array | None = None  # (H, W, C), float32: pixel features; None without a boundary map
    parts: Array | None = None  # (n_regions,): part of a mask, or image of a batch, with its own count
    n_motion_features: int = 0  # These last channels of `embedding` change when an object turns.

    def squared_differences(self) -> Array:
        """Return the squared difference of each mean feature across each edge, (E, C + K)."""
        means = self.means if self.tracked_means is None else self.tracked_means
        differences = take(means, self.edges[0])
        differences -= take(means, self.edges[1])
        if self.tracked_means is not None:
            return np.einsum("etc,etc->ec", differences, differences)
        differences *= differences
        return differences

    def boundary_strengths(self) -> Array:
        """Return the geometric mean of 0.05 + the boundary map along each edge, (E,); 1 without a map."""
        if self.boundaries.log_strengths is None:
            return full(self.edges.shape[1], 1.0, like=self.edges)
        return namespace(self.edges).exp(self.boundaries.log_strengths / self.boundaries.lengths)

    def perimeters(self) -> Array:
        """Return the length of the boundary of each region with other regions, (n_regions,); at least 1."""
        first, second = (sum_at(ends, self.boundaries.lengths, len(self.sizes)) for ends in self.edges)
        return (first + second).clip(min=1)

    def widths(self) -> Array:
        """Return the width of each region, 2 area / perimeter, (n_regions,). A square has half its side."""
        return 2 * self.sizes / self.perimeters()

    def thinner_widths(self) -> Array:
        """Return the width of the thinner region of each edge, (E,)."""
        return namespace(self.edges).minimum(*self.widths().take(self.edges))

    def split(self) -> Iterator[tuple[slice, RegionGraph]]:
        """Yield the regions of each image of a batch, and its own graph, as arrays without pixel features."""
        graph = to_arrays(self._replace(features=None, parts=None))
        boundaries, starts = to_arrays(graph.boundaries), [*graph.leaves[:, 0, 0].tolist(), len(graph.sizes)]
        first_edges = np.searchsorted(graph.edges[0], starts).tolist()
        for idx, leaves in enumerate(graph.leaves):
            regions, edges = slice(*starts[idx : idx + 2]), slice(*first_edges[idx : idx + 2])
            own = graph._replace(
                leaves=leaves.astype(np.int32, copy=False) - regions.start,
                sizes=graph.sizes[regions],
                means=graph.means[regions],
                edges=graph.edges[:, edges] - regions.start,
                boundaries=boundaries.apply(itemgetter(edges)),
                embedding=None if graph.embedding is None else graph.embedding[regions],
                contours=None if graph.contours is None else graph.contours[idx],
                extra_contours=None if graph.extra_contours is None else graph.extra_contours[idx],
            )
            yield regions, own


def build_region_graph(
    leaves: Array,
    features: Tensor,
    contours: Array | None = None,
    *,
    sample_step: int = 1,
    extra_contours: Array | None = None,
    merge_features: Array | None = None,
) -> RegionGraph:
    """Build the region adjacency graph of a label map, or of a batch of label maps without masks.

    Parameters
    ----------
    leaves : ndarray or Tensor, shape (..., H, W)
        4-connected regions, numbered from 0 by first pixel in raster order; -1 outside the mask. The graph
        has the type and the device of this map.
    features : Tensor, shape (..., H, W, C), float32
        Features of the pixels, on any device.
    contours : ndarray or Tensor, shape (..., H, W), float32, optional
        Boundary map: the probability of an object boundary at each pixel.
    sample_step : int
        Average the pixels of every `sample_step`-th row and column, if each region of an image has one.
    extra_contours : ndarray or Tensor, shape (..., H, W), float32, optional
        Boundary map that is added to `contours` in the cost of a merge. It is too blurred to be used in
        boundary refinement.
    merge_features : ndarray or Tensor, shape (..., H, W, K), float32, optional
        Features that count only in the cost of a merge.
    """
    xp, n_regions, parts = namespace(leaves), int(leaves.max()) + 1, None
    if leaves.ndim == 3:
        parts = xp.searchsorted(copy(leaves[:, 0, 0]), arange(n_regions, like=leaves), side="right") - 1
    edges, boundaries = find_edges(leaves, n_regions, contours, extra_contours)
    graph = RegionGraph(leaves, sum_regions(leaves, None, n_regions), None, edges, boundaries, parts=parts)
    maps = [features] if merge_features is None else [features, convert(merge_features, features)]
    graph = graph._replace(means=xp.hstack([average_regions(graph, each, sample_step) for each in maps]))
    if contours is None:
        return graph
    return graph._replace(
        contours=contours, extra_contours=extra_contours, features=convert(features, leaves)
    )


def average_regions(graph: RegionGraph, features: Tensor, sample_step: int) -> Array:
    """Return the mean features (..., H, W, C) of each region, (n_regions, C) float64."""
    xp, leaves, n_regions = namespace(graph.leaves), graph.leaves, len(graph.sizes)
    grid = np.s_[..., ::sample_step, ::sample_step]
    n_sampled = sum_regions(leaves[grid], None, n_regions)
    if n_sampled.all():
        leaves, features = leaves[grid], features[(*grid, slice(None))]
    elif graph.parts is None:
        n_sampled = graph.sizes
    else:  # Only the images with an unsampled region need all of their pixels.
        needs_all = sum_at(graph.parts, n_sampled == 0, len(leaves)) > 0
        leaves = xp.where(needs_all[:, None, None], leaves, OUTSIDE)
        leaves[grid] = graph.leaves[grid]
        n_sampled = xp.where(needs_all.take(graph.parts), graph.sizes, n_sampled)

    # On a CPU, small strips stay in the cache after their conversion. MPS has no float64.
    is_on_gpu = is_discrete_gpu(features.device)
    rows, features = leaves.reshape(-1, leaves.shape[-1]), features if is_on_gpu else features.cpu()
    n_rows = len(rows) if is_on_gpu else math.ceil(_STRIP_PIXELS / rows.shape[1])
    sums = features.new_zeros(n_regions + 1, features.shape[-1], dtype=torch.float64)
    strips = to_device(rows, features.device).split(n_rows), features.flatten(0, -3).split(n_rows)
    for regions, values in zip(*strips, strict=True):
        sums.index_add_(0, regions.flatten().long() - OUTSIDE, values.double().flatten(0, 1))
    return convert(sums[1:], leaves) / n_sampled[:, None]


def average_features(graph: RegionGraph, regions: Array, n_regions: int) -> Array:
    """Return the mean pixel features of merged `regions`, (n_regions, C) float32, with a position of 0."""
    assert graph.features is not None
    sums = sum_at(regions, graph.sizes[:, None] * graph.means[:, : graph.features.shape[-1]], n_regions)
    sums[:, graph.columns.position] = 0
    return copy(cast(sums / sum_at(regions, graph.sizes, n_regions)[:, None], "float32"))


def sum_regions(labels: Array, values: Array | None, n_regions: int) -> Array:
    """Sum values (..., H, W) or (..., H, W, K) in each region, in float64. Without values, count pixels."""
    idx = as_labels(labels).ravel() - OUTSIDE
    values = None if values is None else values.reshape(len(idx), *values.shape[labels.ndim :])
    return sum_at(idx, values, n_regions + 1)[1:]


def sum_moments(region: Array, grid: Neighborhoods, n_regions: int) -> Array:
    """Return the area of each region and the sums of its row and column coordinates, (n_regions, 3).

    `region` is a result of `grid.pad`, so rows and columns count from 1.
    """
    xp, starts = namespace(region), find_runs(region)  # The last run lies in the margin.
    n_pixels, (row, col) = cast(xp.diff(starts), "float64"), grid.locate(starts[:-1])
    values = xp.stack([n_pixels, n_pixels * row, n_pixels * (col + (n_pixels - 1) / 2)]).T
    return sum_at(region.take(starts[:-1]) - OUTSIDE, values, n_regions + 1)[1:]


def rebuild_graph(
    graph: RegionGraph, leaves: Array, settled: np.ndarray | None, within: np.ndarray | None, factor: int
) -> RegionGraph:
    """Rebuild a graph after pixels have moved between regions. `leaves` is the new region map.

    That map is larger than the map of the graph by an integer `factor`. `settled` is the refined superpixel
    of each region. No region crosses a boundary of the mask constraints `within`, (H, W) integers. If either
    is given, disconnected fragments of a region join their neighbors. Otherwise, they become new regions.
    """
    objects = None if within is None else find_parts(within, leaves)
    components, sizes, old = find_components(leaves if objects is None else split_regions(leaves, objects))
    if objects is not None:
        old = label_of_regions(components, leaves)
    object_of = None if objects is None else label_of_regions(components, objects)
    if settled is not None or objects is not None:
        is_fragment = find_fragments(sizes, old)
        spixel_of = None if settled is None else settled[old]
        components = fill_from_neighbors(
            components, look_up(is_fragment, components, False), object_of, spixel_of
        )
        order = order_by_first(components)
        components, old = number_by_first(components, order), old[order]
        sizes = sum_regions(components, None, len(old))
        object_of = None if object_of is None else object_of[order]
    edges, boundaries = find_edges(components, len(old), graph.contours, graph.extra_contours, factor)

    def reorder(values: Array | None) -> Array | None:
        """Give each new region the values of the old region that it came from."""
        return None if values is None else values[old]

    return graph._replace(
        leaves=components,
        sizes=sizes,
        means=graph.means[old],
        edges=edges,
        boundaries=boundaries,
        objects=reorder(graph.objects) if object_of is None else object_of,
        settled=reorder(settled),
        focus=reorder(graph.focus),
        tracked_means=reorder(graph.tracked_means),
        embedding=reorder(graph.embedding),
        parts=reorder(graph.parts),
    )
