"""Third stage of the pipeline: merge the fine regions into a hierarchy, and refine one of its levels."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from lib.pipeline.arrays import Array, as_array, cast, copy
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.merging.merge_cost import MergeCost
from lib.pipeline.merging.merge_tree import MergeTree, merge_graph, merge_regions
from lib.pipeline.merging.placement import Placement
from lib.pipeline.merging.refinement import settle_borders
from lib.pipeline.merging.upsampling import upsample_labels
from lib.pipeline.plan import Area, Plan
from lib.pipeline.preprocessing.image import Picture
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
from lib.pipeline.regions.counts import enforce_count
from lib.pipeline.regions.region_graph import RegionGraph, rebuild_graph
from lib.runtime.errors import InputError


@dataclass(frozen=True, eq=False)
class Hierarchy:
    """Superpixel hierarchy of an image, shared by all of its levels.

    The graph and the tree are computed on first access, because a single level does not need them. Within
    the pipeline, it may also hold a batch, which must be `split` first.
    """

    image_rgb: np.ndarray  # (H, W, 3), uint8: the image as it was segmented, with its contrast stretched
    _graph: RegionGraph  # before boundary refinement and upsampling
    _leaves: Array | None = None  # the regions of that graph afterwards, if pixels have moved
    _refined: Array | None = None  # (n_regions,): superpixel of each region at the refined level
    _within: np.ndarray | None = None
    _factor: int = 1
    _doubling: Doubling | None = None  # upsamples `_leaves`, if they are still downsampled
    _mask: np.ndarray | None = None
    _merge_cost: MergeCost | None = None
    _doubled: Array | None = None  # (H, W): the superpixels of `_refined`, after `_doubling` and placement

    @property
    def n_clustered(self) -> int:
        """Number of fine regions that the clustering found."""
        return len(self._graph.sizes)

    @cached_property
    def graph(self) -> RegionGraph:
        """Adjacency graph of the fine regions, at the size of the image."""
        graph, leaves = self._graph, self._leaves
        if leaves is not None:
            if self._doubling is not None:
                leaves = self._doubling.upsample(leaves)
                if self._refined is not None:
                    _nest_regions(leaves, self._refined, self._doubled)
                graph = graph._replace(thin_width=self._factor * graph.thin_width)
            if self._mask is not None:
                leaves = np.where(self._mask, leaves, np.int32(OUTSIDE))
            graph = rebuild_graph(graph, leaves, self._refined, self._within, self._factor)
        return graph._replace(contours=None, extra_contours=None)

    @cached_property
    def tree(self) -> MergeTree:
        """Order in which the fine regions merge."""
        return merge_graph(self.graph, cost_function=self._merge_cost)

    def cut(self, n_spixels: int) -> np.ndarray:
        """Return the label map of exactly `n_spixels` superpixels; see `Superpixels.at`."""
        if n_spixels < 1:
            raise InputError(f"{n_spixels} is not a number of superpixels", parameter="n_spixels")
        tree = self.tree
        if n_spixels < tree.n_pieces:
            raise InputError(
                f"the mask is in {tree.n_pieces} parts, which need at least {tree.n_pieces} superpixels, but "
                f"{n_spixels} are requested"
            )
        if n_spixels <= tree.n_leaves:
            return tree.cut(n_spixels)
        return enforce_count(tree.leaves, n_spixels)  # possible if cells have few pixels each

    def split(self, images: Sequence[PixelMaps]) -> Iterator[Hierarchy]:
        """Yield the hierarchy of each image of a batch, as arrays. `images` result from `PixelMaps.split`."""
        refined, leaves, doubled = (
            None if each is None else as_array(cast(each, "int32"))
            for each in (self._refined, self._leaves, self._doubled)
        )
        assert refined is not None
        for idx, (regions, graph) in enumerate(self._graph.split()):
            first = refined[regions.start]
            own_leaves = None if leaves is None else leaves[idx] - regions.start
            own = _prepare_upsampling(images[idx], graph, own_leaves, refined[regions] - first, None)
            yield own if doubled is None else replace(own, _doubled=doubled[idx] - first)


def merges_batches(plan: Plan) -> bool:
    """Return True if `build_hierarchy` takes batches with this plan. Other plans merge again at full size."""
    return plan.is_merged and (plan.factor == 1 or (plan.doubles_labels and plan.with_contours))


def build_hierarchy(
    maps: PixelMaps, graph: RegionGraph, n_spixels: int, merge_cost: MergeCost | None, with_placement: bool
) -> tuple[Array, Hierarchy]:
    """Merge the regions of each image to `n_spixels` superpixels, refine their boundaries, and upsample them.

    `merge_cost` replaces the default cost. Boundaries are only refined and placed under a boundary map. In a
    batch, each image must have more than `n_spixels` regions.

    Returns the label maps (..., H, W), and the hierarchy of which they are a level.
    """
    picture, plan, refined, leaves = maps.picture, maps.plan, None, None
    if graph.contours is not None or (plan.factor == 1 and plan.quotas is None):
        regions = _merge_regions(graph, n_spixels, plan.quotas, merge_cost, plan.factor)
        if picture.is_batch or regions.max() < n_spixels < len(regions):
            refined, leaves = regions, None if graph.contours is None else settle_borders(graph, regions)
    hierarchy = _prepare_upsampling(maps, graph._replace(features=None), leaves, refined, merge_cost)
    doubling, leaves = hierarchy._doubling, hierarchy._leaves

    # Joint bilateral upsampling and mask constraints need repairs that only the hierarchy makes.
    if refined is None or (plan.factor > 1 and doubling is None):
        return _cut_at_full_size(hierarchy, n_spixels, plan.quotas)
    labels = look_up(refined, graph.leaves if leaves is None else leaves)
    if doubling is not None:
        shape = Area(picture.shape).downsample(plan.factor // 2).shape  # after the first doubling
        placement = Placement.find(graph, refined, labels, maps.steps, shape) if with_placement else None
        labels = _apply_mask(doubling.upsample(labels, placement), picture.mask)
        hierarchy = replace(hierarchy, _doubled=labels)
        if picture.within is not None:
            return _cut_at_full_size(hierarchy, n_spixels, plan.quotas)
    if doubling is None or picture.mask is None:
        labels = labels if leaves is None else number_by_first(labels)  # Moved pixels may change the order.
        return labels - labels[:, :1, :1] if picture.is_batch else labels, hierarchy
    # Details of the mask that vanish in the downsampled image can still split or remove a superpixel.
    components = find_components(labels)
    is_intact = np.array_equal(np.sort(components.labels), np.arange(n_spixels))
    if is_intact:
        return components.leaves, hierarchy
    return _cut_at_full_size(hierarchy, n_spixels, plan.quotas)


def _prepare_upsampling(
    maps: PixelMaps,
    graph: RegionGraph,
    leaves: Array | None,
    refined: Array | None,
    merge_cost: MergeCost | None,
) -> Hierarchy:
    """Return a hierarchy with what it needs to reach the size of the image; see there for the arguments."""
    picture, factor, doubling = maps.picture, maps.factor, None
    if factor > 1:
        leaves = graph.leaves if leaves is None else leaves
        if maps.plan.doubles_labels:
            # The hierarchy upsamples again later, when the caller may have overwritten its channels.
            extra = None if maps.steps is None else copy(picture.extra)
            small = Picture(maps.small.rgb, maps.small.extra)
            doubling = Doubling(Picture(picture.rgb, extra), small, factor, graph.contours, maps.steps)
        else:
            leaves = upsample_labels(leaves, maps.small.rgb, picture.rgb, factor)
    return Hierarchy(
        picture.rgb, graph, leaves, refined, picture.within, factor, doubling, picture.mask, merge_cost
    )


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


def _nest_regions(leaves: np.ndarray, refined: np.ndarray, labels: np.ndarray) -> None:
    """Change the upsampled fine regions in place, so that they nest in the upsampled superpixels `labels`."""
    # A pixel on which both maps disagree gets any region of its superpixel. It is then a fragment of that
    # region, which `rebuild_graph` gives to an adjacent region of the same superpixel.
    any_region = np.zeros(refined.max() + 1, np.int64)
    np.maximum.at(any_region, refined, np.arange(len(refined)))
    differs = look_up(refined, leaves) != labels
    leaves[differs] = any_region[labels[differs]]
