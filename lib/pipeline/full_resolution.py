"""The stages of models that work at full resolution: the network of the paper, and its composite."""

import math
from typing import Any

import numpy as np

from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.oversegmentation.clustering import Clustering
from lib.pipeline.oversegmentation.fragments import dissolve_strips
from lib.pipeline.plan import Area, Plan, Planner, choose_factor
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import find_components
from lib.pipeline.regions.region_graph import RegionGraph


class FullResolutionPlanner(Planner):
    """Plan Ward's linkage and joint bilateral upsampling, always of the whole image."""

    def __call__(self, *args: Any, **limits: Any) -> Plan:
        plan = super().__call__(*args, **limits)
        thin_width = self.model.pipeline.thin_width
        return plan._replace(min_cell_area=1, thin_width=thin_width, uses_ward=True, doubles_labels=False)

    def _find_window(self, picture: Picture) -> None:
        return None

    def _choose_factors(self, area: Area, n_spixels: int) -> tuple[int, int, int]:
        spixel_width = math.sqrt(area.n_pixels / n_spixels)
        factor = choose_factor(self.model, area.shape, spixel_width, self.options.reduce)
        return factor, factor, factor


class FragmentClustering(Clustering):
    """Dissolve thin fragments by their shape alone."""

    def _split_clusters(self, maps: PixelMaps, labels: np.ndarray, objects: np.ndarray | None) -> np.ndarray:
        if maps.small.is_batch:
            return np.stack(
                [self._split_clusters(*image, None) for image in zip(maps.split(), labels, strict=True)]
            )
        labels = super()._split_clusters(maps, labels, objects)
        plan, settings = self.plan, self.plan.pipeline
        contours = maps.contours if plan.contour_weight > 0 else None
        if (contours is None and objects is None) or plan.spixel_width < settings.min_dissolved_width:
            return labels
        strength = np.zeros(labels.shape, np.float32) if contours is None else contours
        leaves, only_lines = find_components(labels).leaves, settings.dissolves_only_lines
        return dissolve_strips(
            leaves, maps.small.rgb, strength, plan.spixel_width, objects, only_lines=only_lines
        )

    def _dissolve_rims(self, graph: RegionGraph, maps: PixelMaps) -> RegionGraph:
        return graph
