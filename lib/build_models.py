"""One builder for each kind of model. Each returns an untrained model with all the settings that it stores.

`arguments` are those of the model class in `model.py`, and override the settings of the builder.
"""

from typing import Any

from lib.files.weights import LoadedModel
from lib.plan import MergeSettings
from lib.preprocessing.network_input import InputScales
from lib.runtime.defaults import (
    BASE,
    DEFAULT_N_EXTRA_FEATURES,
    DEFAULT_OPTFLOW_SCALE,
    N_FLOW_CHANNELS,
    START_POS_SCALE,
)
from lib.runtime.errors import InputError
from lib.runtime.pipeline_settings import HALF_RESOLUTION
from model import CompositeSSNModel, FusionSSNModel, SSNModel


def build_paper_model(**arguments: Any) -> LoadedModel:
    """Build the model of the paper, which works at full resolution, like the pretrained `base`."""
    return LoadedModel(SSNModel(**arguments), InputScales(pos_scale=START_POS_SCALE))


def build_fast_model(**arguments: Any) -> LoadedModel:
    """Build a U-Net that works at half resolution, like `fast`. `add_contours` adds its detector."""
    settings: dict[str, Any] = {"architecture": "unet", "pipeline": HALF_RESOLUTION}
    # These values were chosen on BSDS500 val.
    merging = MergeSettings(fine_factor={1: 4.0}, merge_pos_scale={1: 1.1}, contour_weight={1: 1.25})
    return LoadedModel(
        SSNModel(**settings | arguments), InputScales(pos_scale=START_POS_SCALE), merging=merging
    )


def build_flow_composite(base: LoadedModel, **arguments: Any) -> LoadedModel:
    """Build a composite for optical flow on a trained base model, like `fast_flow` on `fast`."""
    # The weights were chosen on the five validation videos among the training videos of DAVIS 2016.
    fusion = {"n_extra_features": 4, "embedding_weight": 100.0, "boundary_weight": 5.0}
    return _build_composite(base, fusion, n_extra_channels=N_FLOW_CHANNELS, takes_flow=True, **arguments)


def build_channel_composite(base: LoadedModel, n_extra_channels: int, **arguments: Any) -> LoadedModel:
    """Build a composite for scalar channels, such as depth, on a trained base model."""
    # The settings were chosen on held-out training images of NYUv2 and OSD.
    fusion = {"n_extra_features": 6, "embedding_weight": 150.0, "boundary_weight": 2.0}
    return _build_composite(base, fusion, n_extra_channels=n_extra_channels, takes_flow=False, **arguments)


def build_adapted_model(base: LoadedModel, **arguments: Any) -> LoadedModel:
    """Add a fusion network that takes RGB alone to a trained base model with a boundary detector."""
    # The settings were chosen on held-out training images of aerial, histology, nuclei and retina datasets.
    fusion: dict[str, Any] = {"n_extra_features": 6, "embedding_weight": 100.0, "boundary_weight": 4.0}
    return base._replace(model=FusionSSNModel.on_top_of(base.model, n_extra_channels=0, **fusion | arguments))


def _build_composite(base: LoadedModel, fusion: dict[str, Any], **arguments: Any) -> LoadedModel:
    """Add a fusion network to a base with a boundary detector, and a second feature network to any other."""
    if base.kind != BASE:
        raise InputError("must be a base model with a network", parameter="base_model_weights")
    if base.model.with_contours:  # Descriptors have no unit. An adapted base supplies its own settings.
        settings, extra_scale = {} if base.model.is_adapted else fusion, 1.0
    else:
        settings, extra_scale = {"n_extra_features": DEFAULT_N_EXTRA_FEATURES}, DEFAULT_OPTFLOW_SCALE
    model = CompositeSSNModel.on_top_of(base.model, **settings | arguments)
    return base._replace(model=model, scales=base.scales._replace(extra_scale=extra_scale))
