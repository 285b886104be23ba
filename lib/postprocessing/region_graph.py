"""The region adjacency graph: connected regions, their mean features, and the boundaries between them."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.postprocessing.connectivity import (
    OUTSIDE,
    boundary_pixel_pairs,
    fill_from_neighbors,
    find_components,
    find_parts,
    label_of_regions,
    number_by_first,
    order_by_first,
    split_regions,
)
from lib.runtime.device import to_device
from lib.runtime.pipeline_settings import PipelineSettings

_MAX_FLOAT32_PIXELS = 2**16  # most pixels that are summed in float32; beyond that, the error exceeds 1e-3
BOUNDARY_OFFSET = 0.05  # is added to the boundary map, so that its geometric mean is never 0


class RegionGraph(NamedTuple):
    """Region adjacency graph: connected regions, their mean features, and the boundaries between them."""

    leaves: np.ndarray  # (H, W), int32: 4-connected, numbered by first pixel; -1 outside the mask
    sizes: np.ndarray  # (n_regions,), float64, pixels
    # (n_regions, C + K), float64: mean pixel features, then features that count only in the cost of a merge
    means: np.ndarray
    edges: np.ndarray  # (2, E), int64: pairs of adjacent regions, the smaller index first
    # (2 or 3, E), float64: length of each shared boundary, and the sum of log(0.05 + boundary map) along it.
    # With extra channels, a third row has that sum for interactive segmentation. None without a boundary map.
    borders: np.ndarray | None = None
    position: slice = slice(18, 20)  # channels of `means`; the color is in the three channels before them
    settings: PipelineSettings = PipelineSettings()  # as resolved for this image
    contour_weight: float = 1.0  # see `MergeSettings`
    objects: np.ndarray | None = None  # (n_regions,), int32: component of the mask constraints
    settled: np.ndarray | None = None  # (n_regions,), int32: superpixel after boundary refinement
    focus: np.ndarray | None = None  # (n_regions,), float64, 0 to 1: high values keep more regions
    # (n_regions, T, C + K), float64: in a video, weighted means of this frame and of the tracks. They replace
    # `means` in the cost of a merge.
    tracked_means: np.ndarray | None = None
    # (n_regions, D), float64: mean output of a fusion network, in which different objects are about 1 apart
    embedding: np.ndarray | None = None
    contours: np.ndarray | None = None  # (H, W), float32: boundary map of the image
    extra_contours: np.ndarray | None = None  # (H, W), float32: boundary map of the extra channels
    features: np.ndarray | None = None  # (H, W, C), float32: pixel features; None without a boundary map

    def squared_differences(self) -> np.ndarray:
        """Return the squared difference of each mean feature across each edge, (E, C + K)."""
        means = self.means[:, None] if self.tracked_means is None else self.tracked_means
        differences = means.take(self.edges[0], axis=0)
        differences -= means.take(self.edges[1], axis=0)
        return np.einsum("etc,etc->ec", differences, differences)

    def boundary_strengths(self) -> np.ndarray:
        """Return the geometric mean of 0.05 + the boundary map along each edge, (E,)."""
        assert self.borders is not None
        return np.exp(self.borders[1] / self.borders[0])

    def thinner_widths(self) -> np.ndarray:
        """Return the width, 2 area / perimeter, of the thinner region of each edge, (E,)."""
        assert self.borders is not None
        perimeters = sum(np.bincount(ends, self.borders[0], len(self.sizes)) for ends in self.edges)
        return np.minimum(*(2 * self.sizes / np.maximum(perimeters, 1)).take(self.edges))


def build_region_graph(
    leaves: np.ndarray,
    features: Tensor,
    contours: np.ndarray | None = None,
    *,
    sample_step: int = 1,
    extra_contours: np.ndarray | None = None,
    merge_features: np.ndarray | None = None,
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
    """
    sizes = np.bincount(leaves.ravel() - OUTSIDE)[1:].astype(np.float64)
    means = average_regions(leaves, sizes, features, sample_step)
    if merge_features is not None:
        values = torch.from_numpy(merge_features).movedim(-1, 0)
        means = np.hstack([means, average_regions(leaves, sizes, values, sample_step)])
    graph = RegionGraph(leaves, sizes, means, *_find_edges(leaves, len(sizes), contours, extra_contours))
    if contours is None:
        return graph
    pixel_features = features.movedim(0, -1).cpu().numpy()
    return graph._replace(contours=contours, extra_contours=extra_contours, features=pixel_features)


def average_regions(leaves: np.ndarray, sizes: np.ndarray, features: Tensor, sample_step: int) -> np.ndarray:
    """Return the mean features (C, H, W) of each region, (n_regions, C) float64."""
    n_regions, sampled = len(sizes), leaves[::sample_step, ::sample_step]
    n_sampled = np.bincount(sampled.ravel() - OUTSIDE, minlength=n_regions + 1)[1:]
    if n_sampled.all():
        features = features[:, ::sample_step, ::sample_step]
    else:
        sampled, n_sampled = leaves, sizes.astype(np.int64)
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
        largest = np.zeros(len(graph.sizes), np.int64)
        smallest_first = np.argsort(sizes)  # with repeated indices, the last assignment wins
        largest[old[smallest_first]] = smallest_first
        is_fragment = largest[old] != np.arange(len(sizes))
        spixel_of = None if settled is None else settled[old]
        components = fill_from_neighbors(
            components, np.append(is_fragment, False)[components], object_of, spixel_of
        )
    order = order_by_first(components)
    leaves, old = number_by_first(components, order), old[order]
    edges, borders = _find_edges(leaves, len(old), graph.contours, graph.extra_contours, factor)

    def reorder(values: np.ndarray | None) -> np.ndarray | None:
        """Give each new region the values of the old region that it came from."""
        return None if values is None else values[old]

    return graph._replace(
        leaves=leaves,
        sizes=np.bincount(leaves.ravel() - OUTSIDE)[1:].astype(np.float64),
        means=graph.means[old],
        edges=edges,
        borders=borders,
        objects=None if object_of is None else object_of[order],
        settled=reorder(settled),
        focus=reorder(graph.focus),
        tracked_means=reorder(graph.tracked_means),
        embedding=reorder(graph.embedding),
    )


def _find_edges(
    leaves: np.ndarray,
    n_regions: int,
    contours: np.ndarray | None,
    extra_contours: np.ndarray | None,
    factor: int = 1,
) -> tuple[np.ndarray, np.ndarray | None]:
    """Return the `edges` and `borders` of a `RegionGraph`, given boundary maps downsampled by `factor`."""
    sides = boundary_pixel_pairs(leaves)
    borders = None
    if contours is not None:
        indices = sides
        if factor > 1:
            rows, cols = np.divmod(sides, leaves.shape[1])
            indices = rows // factor * contours.shape[1] + cols // factor
        maps = [contours.take(indices)]
        if extra_contours is not None:
            # Clicks need probabilities. At larger values, they would leave out the rim of an object.
            extra = extra_contours.take(indices)
            maps = [maps[0] + extra, maps[0] + extra / (1 + extra)]
        logarithms = [np.log(BOUNDARY_OFFSET + np.maximum(*strengths)) for strengths in maps]
        borders = np.stack([np.ones(sides.shape[1]), *logarithms])
    return combine_edges(leaves.take(sides), n_regions, borders)


def combine_edges(
    pairs: np.ndarray, n_regions: int, borders: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray | None]:
    """Sort the pairs (2, n), put the smaller index first, and combine duplicates by summing `borders`."""
    keys = np.minimum(*pairs).astype(np.int64) * n_regions + np.maximum(*pairs)
    if borders is None:
        keys.sort()
    else:
        order = np.argsort(keys)
        keys, borders = keys.take(order), borders.take(order, axis=1)
    is_first = np.ones(len(keys), dtype=bool)  # np.unique is slower: it hashes before it sorts
    np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
    starts = np.flatnonzero(is_first)
    if borders is not None and len(keys):
        borders = np.add.reduceat(borders, starts, axis=1)
    keys = keys.take(starts)
    lower = keys // n_regions
    return np.stack([lower, keys - lower * n_regions]), borders
