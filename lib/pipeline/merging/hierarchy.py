"""The superpixel hierarchy of an image, from which any number of superpixels can be cut."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from lib.pipeline.arrays import Array, as_array, cast, copy
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.merging.merge_cost import MergeCost
from lib.pipeline.merging.merge_tree import MergeTree, merge_graph
from lib.pipeline.merging.upsampling import upsample_labels
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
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
            own = start_hierarchy(images[idx], graph, own_leaves, refined[regions] - first, None)
            yield own if doubled is None else replace(own, _doubled=doubled[idx] - first)


def start_hierarchy(
    maps: PixelMaps,
    graph: RegionGraph,
    leaves: Array | None,
    refined: Array | None,
    merge_cost: MergeCost | None,
) -> Hierarchy:
    """Return a hierarchy with what it needs to reach the size of the image; see there for the arguments."""
    picture, factor, doubling = maps.picture, maps.factor, plan_doubling(maps, graph)
    if factor > 1:
        leaves = graph.leaves if leaves is None else leaves
        if doubling is None:
            leaves = upsample_labels(leaves, maps.small.rgb, picture.rgb, factor)
        elif maps.steps is not None:  # It upsamples later, when the caller may have overwritten its channels.
            doubling = doubling._replace(picture=Picture(picture.rgb, copy(picture.extra)))
    return Hierarchy(
        picture.rgb, graph, leaves, refined, picture.within, factor, doubling, picture.mask, merge_cost
    )


def plan_doubling(maps: PixelMaps, graph: RegionGraph) -> Doubling | None:
    """Return what doubles the label maps of a graph, or None if they are not upsampled in this way."""
    if maps.factor == 1 or not maps.plan.doubles_labels:
        return None
    picture = Picture(maps.picture.rgb, None if maps.steps is None else maps.picture.extra)
    small = Picture(maps.small.rgb, maps.small.extra)
    return Doubling(picture, small, maps.factor, graph.contours, maps.steps)


def _nest_regions(leaves: np.ndarray, refined: np.ndarray, labels: np.ndarray) -> None:
    """Change the upsampled fine regions in place, so that they nest in the upsampled superpixels `labels`."""
    # A pixel on which both maps disagree gets any region of its superpixel. It is then a fragment of that
    # region, which `rebuild_graph` gives to an adjacent region of the same superpixel.
    any_region = np.zeros(refined.max() + 1, np.int64)
    np.maximum.at(any_region, refined, np.arange(len(refined)))
    differs = look_up(refined, leaves) != labels
    leaves[differs] = any_region[labels[differs]]
