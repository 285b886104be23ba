"""Third stage of the pipeline: merge the fine regions, and refine, upsample and place their boundaries."""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from lib.pipeline.arrays import Array, as_labels, sum_at
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.merging.hierarchy import Hierarchy, plan_doubling, start_hierarchy
from lib.pipeline.merging.merge_cost import MergeCost
from lib.pipeline.merging.merge_tree import merge_regions
from lib.pipeline.merging.placement import Placement
from lib.pipeline.merging.refinement import settle_borders
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.masks import Quotas
from lib.pipeline.regions.connectivity import (
    OUTSIDE,
    fill_from_neighbors,
    find_components,
    find_fragments,
    label_of_regions,
    look_up,
    number_by_first,
)
from lib.pipeline.regions.region_graph import RegionGraph


class TooFewRegionsError(Exception):
    """An image of a batch has to be split further, which only works for a single image."""


class Level(NamedTuple):
    """The requested level of a hierarchy. Each step fills in its result, unless the step does not apply."""

    maps: PixelMaps
    graph: RegionGraph
    n_spixels: int
    merge_cost: MergeCost | None
    regions: Array | None = None  # (n_leaves,): the superpixel of each fine region
    leaves: Array | None = None  # (..., h, w): the fine regions after boundary refinement
    labels: Array | None = None  # (..., h, w): the superpixels
    doubled: Array | None = None  # the superpixels at twice that size
    remaining: Doubling | None = None  # upsamples `doubled` to the size of the image


def merges_batches(plan: Plan) -> bool:
    """Return True if the steps take batches with this plan. Other plans merge again at full size."""
    return plan.is_merged and (plan.factor == 1 or (plan.doubles_labels and plan.with_contours))


def merge(maps: PixelMaps, graph: RegionGraph, n_spixels: int, merge_cost: MergeCost | None) -> Level:
    """Merge the fine regions of each image to `n_spixels` superpixels. `merge_cost` replaces the default."""
    level, plan, is_batch = Level(maps, graph, n_spixels, merge_cost), maps.plan, maps.picture.is_batch
    if is_batch and sum_at(graph.parts, None, len(maps.features)).min() <= n_spixels:
        raise TooFewRegionsError
    if graph.contours is None and (plan.factor > 1 or plan.quotas is not None):
        return level  # Without a boundary map, regions are merged only after upsampling.
    regions = _merge_regions(graph, n_spixels, plan.quotas, merge_cost, plan.factor)
    if is_batch or regions.max() < n_spixels < len(regions):
        return level._replace(regions=regions)
    return level


def refine(level: Level) -> Level:
    """Smooth the boundaries wherever the boundary map does not support them."""
    graph, regions = level.graph, level.regions
    if regions is None:
        return level
    leaves = None if graph.contours is None else settle_borders(graph, regions)
    return level._replace(leaves=leaves, labels=look_up(regions, graph.leaves if leaves is None else leaves))


def upsample(level: Level, *, with_placement: bool) -> Level:
    """Double the size of the label maps. If placement follows, straight boundaries are left to it."""
    doubling = None if level.labels is None else plan_doubling(level.maps, level.graph)
    if doubling is None:
        return level
    doubled, remaining = doubling.double(level.labels, only_corners=with_placement)
    return level._replace(doubled=as_labels(doubled), remaining=remaining)


def place(level: Level) -> Level:
    """Let a small network move the doubled boundaries to the pixel."""
    if level.remaining is None:
        return level
    image = level.remaining.small
    placement = Placement.find(level.graph, level.regions, level.labels, level.maps.steps, image.shape)
    return level._replace(doubled=placement.apply(level.doubled, image.rgb))


def build_hierarchy(level: Level) -> tuple[Array, Hierarchy]:
    """Return the label maps (..., H, W) at the size of the image, and the hierarchy that they belong to."""
    maps, labels, picture = level.maps, level.labels, level.maps.picture
    graph = level.graph._replace(features=None)
    hierarchy = start_hierarchy(maps, graph, level.leaves, level.regions, level.merge_cost)
    if labels is None or (maps.factor > 1 and level.remaining is None):  # as for a full-resolution model
        return _cut_at_full_size(hierarchy, level.n_spixels, maps.plan.quotas)
    if level.remaining is not None:
        labels = _apply_mask(level.remaining.upsample(level.doubled), picture.mask)
        hierarchy = replace(hierarchy, _doubled=labels)
        if picture.mask is not None or picture.within is not None:
            return _enforce_masks(level, labels, hierarchy)
    labels = labels if level.leaves is None else number_by_first(labels)  # Moved pixels may change the order.
    return labels - labels[:, :1, :1] if picture.is_batch else labels, hierarchy


def _enforce_masks(level: Level, labels: np.ndarray, hierarchy: Hierarchy) -> tuple[np.ndarray, Hierarchy]:
    """Repair upsampled superpixels that cross a constraint, or that details of a mask split or remove."""
    if level.maps.picture.within is None:
        components = find_components(labels)
        if np.array_equal(np.sort(components.labels), np.arange(level.n_spixels)):
            return components.leaves, hierarchy
    return _cut_at_full_size(hierarchy, level.n_spixels, level.maps.plan.quotas)


def _merge_regions(
    graph: RegionGraph, n_spixels: int, quotas: Quotas | None, merge_cost: MergeCost | None, factor: int
) -> Array:
    """Return the superpixel of each region. Parts of a mask that downsampling joins add up their quotas."""
    counts: int | np.ndarray = n_spixels
    if quotas is not None and len(quotas.counts) > 1:
        parts = find_components(np.minimum(graph.leaves, 0)).leaves
        counts = np.bincount(parts[tuple(quotas.pixels // factor)], quotas.counts)
        graph = graph._replace(parts=label_of_regions(graph.leaves, parts))
    return merge_regions(graph, counts, merge_cost)


def _cut_at_full_size(
    hierarchy: Hierarchy, n_spixels: int, quotas: Quotas | None
) -> tuple[np.ndarray, Hierarchy]:
    """Return a label map from the upsampled regions, and a hierarchy of which it is a level."""
    if quotas is None or len(quotas.counts) == 1:
        return hierarchy.cut(n_spixels), hierarchy
    graph, merge_cost = hierarchy.graph, hierarchy._merge_cost
    regions = _merge_regions(graph, n_spixels, quotas, merge_cost, factor=1)
    hierarchy = Hierarchy(hierarchy.image_rgb, graph._replace(settled=regions), _merge_cost=merge_cost)
    return look_up(regions, graph.leaves), hierarchy


def _apply_mask(labels: Array, mask: np.ndarray | None) -> Array:
    """Mask an upsampled label map. Fragments that the mask cuts off join an adjacent superpixel."""
    if mask is None:
        return labels
    labels = np.where(mask, labels, np.int32(OUTSIDE))
    components, sizes, owners = find_components(labels)
    return fill_from_neighbors(labels, look_up(find_fragments(sizes, owners), components, False))
