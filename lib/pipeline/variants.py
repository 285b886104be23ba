"""Select the classes that run the stages of the pipeline for a model."""

from functools import singledispatch

from lib.pipeline.encoding.encoder import Encoder
from lib.pipeline.full_resolution import FragmentClustering, FullResolutionPlanner
from lib.pipeline.oversegmentation.clustering import Clustering
from lib.pipeline.plan import Planner
from model import SuperpixelModel

StageClasses = tuple[type[Planner], type[Encoder], type[Clustering]]


@singledispatch
def select_stages(model: SuperpixelModel) -> StageClasses:
    """Return the stages for the resolution of a model. A model class may register other ones."""
    if model.pipeline.variant == "full_resolution":
        return FullResolutionPlanner, Encoder, FragmentClustering
    return Planner, Encoder, Clustering
