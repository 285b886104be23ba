"""Select the stages of the pipeline for a model. Earlier checkpoints keep the method that they came with.

Models that work at full resolution have their own plan. They and the composites of versions 1.8 and 1.9
dissolve fragments instead of rims, and these composites also have their own encoder.
"""

import math
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from lib.encoding.encoder import Encoder, PixelMaps
from lib.legacy.composite import CompositeSSNModel
from lib.legacy.encoder import GatedEncoder
from lib.legacy.fragments import dissolve_strips
from lib.oversegmentation import Clustering
from lib.plan import Area, Options, Plan, Planner
from lib.postprocessing.connectivity import find_components
from lib.postprocessing.region_graph import RegionGraph
from lib.preprocessing.image import Picture
from model import SuperpixelModel

# The fields of `PipelineSettings` that the method does not read, by the class that does.
_GATES = ("learned_channel_weight", "learned_flow_weight", "foreground_weight", "full_confidence")
_FRAGMENTS = ("dissolves_only_lines", "min_dissolved_width")
EARLIER_SETTINGS = ("small_area", "guided_small_area", "thin_width", *_FRAGMENTS, *_GATES)


class Stages(NamedTuple):
    """The classes that plan, encode and oversegment an image."""

    planner: type[Planner] = Planner
    encoder: type[Encoder] = Encoder
    clustering: type[Clustering] = Clustering
    earlier_settings: Sequence[str] = ()  # the `EARLIER_SETTINGS` that these classes read


def select_stages(model: SuperpixelModel) -> Stages:
    """Return the stages for a model, and warn of changed settings that they do not read."""
    stages = Stages()
    if model.pipeline.variant == "full_resolution":
        stages = Stages(FullResolutionPlanner, Encoder, FragmentClustering, ["thin_width", *_FRAGMENTS])
    if isinstance(model, CompositeSSNModel):
        settings = [*stages.earlier_settings, *_FRAGMENTS, *_GATES]
        stages = Stages(stages.planner, GatedEncoder, FragmentClustering, settings)
    initial = model.initial_pipeline or model.pipeline
    for name in EARLIER_SETTINGS:
        if name not in stages.earlier_settings and getattr(model.pipeline, name) != getattr(initial, name):
            text = f"`pipeline.{name}` has no effect on this model; see trained_models/older_checkpoints.md"
            warnings.warn(text, stacklevel=1)
    return stages


def choose_factor(
    model: SuperpixelModel, shape: tuple[int, int], spixel_width: float, wanted: int | None = None
) -> int:
    """Return the factor by which any model downsamples an image; see `Planner.choose_factor`."""
    return select_stages(model).planner(model, Options()).choose_factor(shape, spixel_width, wanted)


class FullResolutionPlanner(Planner):
    """Plan Ward's linkage and joint bilateral upsampling. The pixels outside a mask are context."""

    hides_outside = False

    def __call__(self, *args: Any, **limits: Any) -> Plan:
        plan = super().__call__(*args, **limits)
        thin_width = self.model.pipeline.thin_width
        return plan._replace(min_cell_area=1, thin_width=thin_width, uses_ward=True, doubles_labels=False)

    def _find_window(self, picture: Picture) -> None:
        return None

    def _choose_factors(self, area: Area, n_spixels: int) -> tuple[int, int]:
        factor = self.choose_factor(area.shape, math.sqrt(area.n_pixels / n_spixels), self.options.reduce)
        return factor, factor

    def _round_factor(self, factor: int) -> int:
        return factor


class FragmentClustering(Clustering):
    """Dissolve thin fragments by their shape alone. A point of focus may select a disconnected object."""

    selects_connected = False

    def _split_clusters(self, maps: PixelMaps, labels: np.ndarray, objects: np.ndarray | None) -> np.ndarray:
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
