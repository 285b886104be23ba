"""The steps of the method from top to bottom, in `Stages.run_steps`, and the assembly of their result."""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lib.networks.layers import append_features, upsample_cropped
from lib.pipeline.arrays import Array
from lib.pipeline.encoding.encoder import Described, Encoder, PixelMaps
from lib.pipeline.merging.hierarchy import Hierarchy
from lib.pipeline.merging.merge_cost import MergeCost
from lib.pipeline.merging.steps import build_hierarchy, merge, place, refine, upsample
from lib.pipeline.oversegmentation.clustering import Clustering
from lib.pipeline.plan import Plan, Planner, Request
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.region_graph import RegionGraph, sum_regions
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels, paste_window


class Stages(NamedTuple):
    """The objects that plan, encode, oversegment and merge the images of one call of a `Segmenter`."""

    planner: Planner
    encoder: Encoder
    clustering: Callable[[Plan], Clustering]
    merge_cost: MergeCost | None
    with_placement: bool
    heap_anchors: list[np.ndarray]  # belong to the segmenter, and keep memory for its next image

    def run_steps(
        self, images: Picture | PixelMaps, request: Request, given: Tensor | None = None
    ) -> tuple[PixelMaps, Array, Hierarchy | None]:
        """Run the steps of docs/method.md on an image or a batch, which may be encoded already."""
        maps = images if isinstance(images, PixelMaps) else self.encode(images, request, given)

        clustering = self.clustering(maps.plan)
        clusters = clustering.cluster(maps)  # calls `SuperpixelModel.cluster`
        if not maps.plan.is_merged:  # as in the paper
            return maps, clustering.keep_clusters(maps, clusters), None
        graph = clustering.build_graph(maps, clusters)
        graph = clustering.dissolve_rims(maps, graph)
        graph = self._add_focus(maps, graph)

        with self.encoder.stopwatch.stage("merging", on_device=maps.picture.is_batch):
            level = merge(maps, graph, maps.plan.n_spixels, self.merge_cost)
            level = refine(level)
            level = upsample(level, with_placement=self.with_placement)
            level = place(level) if self.with_placement else level
            return maps, *build_hierarchy(level)

    def oversegment(self, maps: PixelMaps, plan: Plan) -> RegionGraph:
        """Run only the steps that lead to the graph, for callers that use or change it before merging."""
        clustering = self.clustering(plan)
        graph = clustering.build_graph(maps, clustering.cluster(maps))
        return self._add_focus(maps, clustering.dissolve_rims(maps, graph))

    def merge(self, maps: PixelMaps, graph: RegionGraph, n_spixels: int) -> tuple[Array, Hierarchy]:
        """Run only the steps that follow the graph."""
        with self.encoder.stopwatch.stage("merging"):
            level = refine(merge(maps, graph, n_spixels, self.merge_cost))
            level = upsample(level, with_placement=self.with_placement)
            return build_hierarchy(place(level) if self.with_placement else level)

    def segment(
        self, image: Picture | PixelMaps, request: Request, given: Tensor | None = None
    ) -> Superpixels:
        """Run the steps on a single image, and `assemble` its result. Its pixel features may be `given`."""
        return self.assemble(*self.run_steps(image, request, given), given)

    def describe(
        self, picture: Picture, request: Request, given: Tensor | None = None
    ) -> tuple[Plan, list[tuple[list[int], Described]]]:
        """Plan an image or a batch, and return the groups in which it passes through the networks."""
        # Given features are never downsampled more than the model needs.
        max_factor = math.inf if given is None else self.encoder.model.pipeline.downsampling
        plan = self.planner(picture, request, max_factor=max_factor)
        for name, known in (("within", picture.within), ("focus", picture.focus), ("focus", picture.points)):
            if known is not None and not plan.is_merged:
                raise InputError("needs merges: connected superpixels, a fine factor above 1", parameter=name)
        n_images = len(picture.array) if picture.is_batch else 1
        self.heap_anchors[:] = [self.encoder.reserve_memory(n_images, plan)]
        return plan, self.encoder.describe(picture, plan)

    def encode(self, picture: Picture, request: Request, given: Tensor | None = None) -> PixelMaps:
        """Run the networks on a single image."""
        plan, ((_, described),) = self.describe(picture, request, given)
        return self.encoder(described, plan, given)

    def _add_focus(self, maps: PixelMaps, graph: RegionGraph) -> RegionGraph:
        """Return the graph with the focus on each region. Only a single image may have a focus."""
        picture, focus = maps.small, maps.small.focus
        if picture.points is not None:
            from lib.apps.clicks.focus import select_focus

            with self.encoder.stopwatch.stage("regions"):
                focus = select_focus(graph, picture)
        if focus is None:
            return graph
        return graph._replace(focus=sum_regions(graph.leaves, focus, len(graph.sizes)) / graph.sizes)

    def assemble(
        self, maps: PixelMaps, labels: np.ndarray, hierarchy: Hierarchy | None, given: Tensor | None = None
    ) -> Superpixels:
        """Add what was requested besides the labels, and restore the size of the whole image."""
        superpixels = Superpixels(
            labels,
            maps.picture.original_rgb,
            maps.plan.n_cells if hierarchy is None else hierarchy.n_clustered,
            hierarchy=hierarchy,
            reduced_by=maps.factor,
            within=maps.picture.within,
        )
        if maps.plan.request.with_features:
            learned = self.encoder.learned_features(maps)
            superpixels = add_features(superpixels, maps, learned, self.encoder.model.n_learned_features)
        if maps.plan.request.with_soft_assignment:
            superpixels = self._add_soft_assignment(superpixels, maps, given)
        return paste_window(superpixels, maps.plan.window, maps.whole)

    def _add_soft_assignment(
        self, superpixels: Superpixels, maps: PixelMaps, given: Tensor | None
    ) -> Superpixels:
        """Cluster the pixels at full resolution, into as many fine superpixels as the labels come from."""
        plan = maps.plan
        if plan.factor > 1:
            n_fine = plan.n_guided_fine if maps.is_guided else plan.n_fine
            plan = self.planner(maps.whole, plan.request, encoded=plan._replace(factor=1))
            plan = plan._replace(n_fine=n_fine, n_guided_fine=n_fine, with_head=False, with_contours=False)
            ((_, described),) = self.encoder.describe(maps.whole, plan)
            coarse, maps = maps, self.encoder(described, plan, given)
            if "head" in coarse.groups and given is None:  # Its encoder does not run a second time.
                embedding = coarse.features[:, coarse.groups["head"]]
                embedding = upsample_cropped(embedding, maps.features, coarse.factor)
                maps = maps._replace(features=append_features(maps.features, embedding))
        return replace(superpixels, soft_assignment=self.clustering(plan).assign(maps))


def add_features(superpixels: Superpixels, maps: PixelMaps, learned: np.ndarray, n_base: int) -> Superpixels:
    """Return the superpixels of an encoded image with its learned features (C, h, w), which are upsampled."""
    height, width = maps.picture.shape
    learned = learned.repeat(maps.factor, axis=1).repeat(maps.factor, axis=2)[:, :height, :width]
    return replace(superpixels, pixel_features=learned, n_base_features=n_base)
