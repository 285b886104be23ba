"""The region adjacency graph: connected regions, their mean features, and the boundaries between them."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.regions.adjacency import Boundaries, find_edges
from lib.pipeline.regions.connectivity import (
    OUTSIDE,
    fill_from_neighbors,
    find_components,
    find_fragments,
    label_of_regions,
    number_by_first,
    order_by_first,
)
from lib.pipeline.regions.constraints import find_parts, split_regions
from lib.runtime.device import to_device
from lib.runtime.pipeline_settings import PipelineSettings

_MAX_FLOAT32_PIXELS = 2**16  # most pixels that are summed in float32; beyond that, the error exceeds 1e-3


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
    """Region adjacency graph: connected regions, their mean features, and the boundaries between them."""

    leaves: np.ndarray  # (H, W), int32: 4-connected, numbered by first pixel; -1 outside the mask
    sizes: np.ndarray  # (n_regions,), float64, pixels
    means: np.ndarray  # (n_regions, C + K), float64: mean features, whose parts `columns` names
    edges: np.ndarray  # (2, E), int64: pairs of adjacent regions, the smaller index first
    boundaries: Boundaries
    columns: Columns = Columns()
    settings: PipelineSettings = PipelineSettings()  # as resolved for this image
    contour_weight: float = 1.0  # see `MergeSettings`
    thin_width: float = 5.0  # in pixels; the cost of merging a narrower region falls with its width
    refinement_weight: float = 1.0  # scales the feature term of boundary refinement
    uses_ward: bool = True  # If False, a boundary map selects `boundary_cost` instead of Ward's linkage.
    objects: np.ndarray | None = None  # (n_regions,), int32: component of the mask constraints
    settled: np.ndarray | None = None  # (n_regions,), int32: superpixel after boundary refinement
    focus: np.ndarray | None = None  # (n_regions,), float64, 0 to 1: high values keep more regions
    # (n_regions, T, C + K), float64: in a video, weighted means of this frame and of the tracks. They replace
    # `means` in the cost of a merge.
    tracked_means: np.ndarray | None = None
    # (n_regions, D), float64: mean output of a fusion network, in which different objects are about 1 apart
    embedding: np.ndarray | None = None
    embeds_motion: bool = False  # True if that network took optical flow as input
    contours: np.ndarray | None = None  # (H, W), float32: boundary map of the image
    extra_contours: np.ndarray | None = None  # (H, W), float32: boundary map of the extra channels
    features: np.ndarray | None = None  # (H, W, C), float32: pixel features; None without a boundary map
    parts: np.ndarray | None = None  # (n_regions,): part of a mask, or image of a batch, with its own count
    n_motion_features: int = 0  # These last channels of `embedding` change when an object turns.

    def squared_differences(self) -> np.ndarray:
        """Return the squared difference of each mean feature across each edge, (E, C + K)."""
        means = self.means[:, None] if self.tracked_means is None else self.tracked_means
        differences = means.take(self.edges[0], axis=0)
        differences -= means.take(self.edges[1], axis=0)
        return np.einsum("etc,etc->ec", differences, differences)

    def boundary_strengths(self) -> np.ndarray:
        """Return the geometric mean of 0.05 + the boundary map along each edge, (E,); 1 without a map."""
        if self.boundaries.log_strengths is None:
            return np.ones(self.edges.shape[1])
        return np.exp(self.boundaries.log_strengths / self.boundaries.lengths)

    def perimeters(self) -> np.ndarray:
        """Return the length of the boundary of each region with other regions, (n_regions,); at least 1."""
        first, second = (np.bincount(ends, self.boundaries.lengths, len(self.sizes)) for ends in self.edges)
        return np.maximum(first + second, 1)

    def widths(self) -> np.ndarray:
        """Return the width of each region, 2 area / perimeter, (n_regions,). A square has half its side."""
        return 2 * self.sizes / self.perimeters()

    def thinner_widths(self) -> np.ndarray:
        """Return the width of the thinner region of each edge, (E,)."""
        return np.minimum(*self.widths().take(self.edges))


def build_region_graph(
    leaves: np.ndarray,
    features: Tensor,
    contours: np.ndarray | None = None,
    *,
    sample_step: int = 1,
    extra_contours: np.ndarray | None = None,
    merge_features: np.ndarray | None = None,
    parts: np.ndarray | None = None,
) -> RegionGraph:
    """Build the region adjacency graph of a label map.

    Parameters
    ----------
    leaves : ndarray, shape (H, W), int32
        4-connected regions, numbered from 0 by first pixel in raster order; -1 outside the mask.
    features : Tensor, shape (C, H, W), float32
        Features of the pixels, on any device.
    contours : ndarray, shape (H, W), float32, optional
        Boundary map: the probability of an object boundary at each pixel.
    sample_step : int
        Average the pixels of every `sample_step`-th row and column, if each region has one.
    extra_contours : ndarray, shape (H, W), float32, optional
        Boundary map that is added to `contours` in the cost of a merge. It is too blurred to be used in
        boundary refinement.
    merge_features : ndarray, shape (H, W, K), float32, optional
        Features that count only in the cost of a merge.
    parts : ndarray, shape (n_regions,), optional
        The image of each region, if `leaves` holds a batch.
    """
    sizes = np.bincount(leaves.ravel() - OUTSIDE)[1:].astype(np.float64)
    means = average_regions(leaves, sizes, features, sample_step, parts)
    if merge_features is not None:
        values = torch.from_numpy(merge_features).movedim(-1, 0)
        means = np.hstack([means, average_regions(leaves, sizes, values, sample_step, parts)])
    edges, boundaries = find_edges(leaves, len(sizes), contours, extra_contours)
    graph = RegionGraph(leaves, sizes, means, edges, boundaries, parts=parts)
    if contours is None:
        return graph
    pixel_features = features.movedim(0, -1).cpu().numpy()
    return graph._replace(contours=contours, extra_contours=extra_contours, features=pixel_features)


def average_regions(
    leaves: np.ndarray, sizes: np.ndarray, features: Tensor, sample_step: int, parts: np.ndarray | None = None
) -> np.ndarray:
    """Return the mean features (C, H, W) of each region, (n_regions, C) float64."""
    n_regions, sampled = len(sizes), leaves[::sample_step, ::sample_step]
    n_sampled = np.bincount(sampled.ravel() - OUTSIDE, minlength=n_regions + 1)[1:]
    if n_sampled.all():
        features = features[:, ::sample_step, ::sample_step]
    elif parts is None:
        sampled, n_sampled = leaves, sizes.astype(np.int64)
    else:  # Only the images with an unsampled region need all of their pixels.
        needs_all = np.isin(parts, parts[n_sampled == 0])
        sampled = np.where(needs_all[leaves], leaves, OUTSIDE)
        sampled[::sample_step, ::sample_step] = leaves[::sample_step, ::sample_step]
        n_sampled = np.where(needs_all, sizes, n_sampled)
    n_channels, height, width = features.shape
    n_rows = height if sizes.max(initial=0) <= _MAX_FLOAT32_PIXELS else max(1, _MAX_FLOAT32_PIXELS // width)
    sums = np.zeros((n_regions + 1, n_channels))  # on the CPU, because MPS has no float64
    strips = to_device(sampled, features.device).split(n_rows), features.split(n_rows, dim=1)
    for regions, values in zip(*strips, strict=True):
        strip_sums = features.new_zeros(sums.shape)
        strip_sums.index_add_(0, regions.flatten().long() - OUTSIDE, values.movedim(0, -1).flatten(0, 1))
        sums += strip_sums.cpu().numpy()
    return sums[1:] / n_sampled[:, None]


def rebuild_graph(
    graph: RegionGraph, leaves: np.ndarray, settled: np.ndarray | None, within: np.ndarray | None, factor: int
) -> RegionGraph:
    """Rebuild a graph after pixels have moved between regions. `leaves` (H, W) is the new region map.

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
            components, np.append(is_fragment, False)[components], object_of, spixel_of
        )
        order = order_by_first(components)
        components, old = number_by_first(components, order), old[order]
        sizes = np.bincount(components.ravel() - OUTSIDE)[1:].astype(np.float64)
        object_of = None if object_of is None else object_of[order]
    edges, boundaries = find_edges(components, len(old), graph.contours, graph.extra_contours, factor)

    def reorder(values: np.ndarray | None) -> np.ndarray | None:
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
