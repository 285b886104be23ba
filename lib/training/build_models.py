"""Build the model from which a training run starts, with all the settings that its checkpoints store.

Each kind of model has one builder, which returns it untrained. The other functions initialize a model from
checkpoints. `arguments` are those of the model class in `model.py`, and override a builder's settings.
"""

from pathlib import Path
from typing import Any

from lib.checkpoints.weights import LoadedModel, load_model
from lib.evaluation.methods import have_same_weights
from lib.hyperparameters import (
    DEFAULT_N_EXTRA_FEATURES,
    DEFAULT_OPTFLOW_SCALE,
    HALF_RESOLUTION,
    START_POS_SCALE,
)
from lib.networks.detector import ContourNetwork
from lib.networks.inputs import InputScales
from lib.pipeline.plan import MergeSettings
from lib.runtime.defaults import BASE, COMPOSITE, N_FLOW_CHANNELS, NO_NETWORK
from lib.runtime.errors import InputError
from lib.training.distillation import fit_shortcut
from lib.training.narrowing import copy_strongest_channels
from model import CompositeSSNModel, FusionSSNModel, SSNModel


def build_paper_model(**arguments: Any) -> LoadedModel:
    """Build the model of the paper, which works at full resolution, like the pretrained `base`."""
    return _build_base(MergeSettings(), **arguments)


def build_fast_model(**arguments: Any) -> LoadedModel:
    """Build a U-Net that works at half resolution, like `fast`. `add_contours` adds its detector."""
    settings: dict[str, Any] = {"architecture": "unet", "pipeline": HALF_RESOLUTION}
    # These values were chosen on BSDS500 val.
    merging = MergeSettings(fine_factor={1: 4.0}, merge_pos_scale={1: 1.1}, contour_weight={1: 1.25})
    return _build_base(merging, **settings | arguments)


def build_flow_composite(base: LoadedModel, **arguments: Any) -> LoadedModel:
    """Build a composite for optical flow on a trained base model, like `fast_flow` on `fast`."""
    # The weights were chosen on development videos. Higher ones spend superpixels on waves and parallax.
    fusion = {"n_extra_features": 4, "embedding_weight": 85.0, "boundary_weight": 4.0}
    if base.model.with_contours:
        arguments.setdefault("takes_neighbors", True)
        arguments.setdefault("pipeline", base.model.pipeline.with_fine_frames(with_head=base.model.with_head))
    return _build_composite(base, fusion, n_extra_channels=N_FLOW_CHANNELS, takes_flow=True, **arguments)


def build_channel_composite(base: LoadedModel, n_extra_channels: int, **arguments: Any) -> LoadedModel:
    """Build a composite for scalar channels, such as depth, on a trained base model."""
    # The settings were chosen on held-out training images of NYUv2 and OSD.
    fusion = {"n_extra_features": 6, "embedding_weight": 150.0, "boundary_weight": 2.0}
    return _build_composite(base, fusion, n_extra_channels=n_extra_channels, takes_flow=False, **arguments)


def build_adapted_model(base: LoadedModel, **arguments: Any) -> LoadedModel:
    """Add a fusion network that takes RGB alone to a trained base model with a boundary detector."""
    if base.model.contours is None:
        text = "cannot be adapted, because that needs a boundary detector; use fast, for example"
        raise InputError(text, parameter="init_weights")
    # The settings were chosen on held-out training images of aerial, histology, nuclei and retina datasets.
    fusion: dict[str, Any] = {"n_extra_features": 6, "embedding_weight": 100.0, "boundary_weight": 4.0}
    return base._replace(model=FusionSSNModel.on_top_of(base.model, n_extra_channels=0, **fusion | arguments))


def load_base_network(
    path: Path, parameter: str, n_learned_features: int, *, may_be_adapted: bool = False, **arguments: Any
) -> LoadedModel:
    """Load a base model to continue or to distill; `arguments` that are not None must be those of the model.

    Error messages refer to `path` by the name `parameter`.
    """
    if str(path) == NO_NETWORK:
        raise InputError(f"--{parameter} {NO_NETWORK}: expected a checkpoint")
    loaded = load_model(path, kind=BASE, n_learned_features=n_learned_features)
    if loaded.model.is_adapted and not may_be_adapted:
        raise InputError(f"--{parameter} {path} is an adapted model, which only --recipe adapt can continue")
    for name, ours in arguments.items():
        theirs = getattr(loaded.model, name)
        if ours not in (None, theirs):
            raise InputError(f"--{name} {ours} contradicts {theirs} of --{parameter} {path}")
    return loaded


def load_initial_composite(path: Path, base_path: Path, *, takes_flow: bool, **arguments: Any) -> LoadedModel:
    """Load a composite to fine-tune; `arguments` that are not None must be those of the model.

    Raises an InputError unless the composite is built on the base model in `base_path`, and takes optical
    flow exactly if `takes_flow` is set.
    """
    loaded = load_model(path)
    if loaded.kind != COMPOSITE:
        advice = "give it as `base_model_weights` to train a new composite on top of it"
        raise InputError(f"`init_weights` {path} is a base model, not a composite; {advice}")
    if loaded.model.inputs.is_flow != takes_flow:
        theirs = (loaded.scales.extra_name or "scalar channels") if takes_flow else "optical flow"
        ours = "optical flow" if takes_flow else "the scalar channels of `extra` or `extra_bands`"
        raise InputError(f"`init_weights` {path} takes {theirs} as input, but the run trains on {ours}")
    if not have_same_weights(loaded.model.colour_alone(), load_model(base_path, kind=BASE).model):
        raise InputError(
            f"`init_weights` {path} is built on another base model than `base_model_weights` {base_path}; "
            "give the base model that it was trained on, or `init_weights` none"
        )
    for name, value in arguments.items():
        stored = getattr(loaded.model, name, None)
        if value not in (None, stored):
            raise InputError(f"`{name}` {value} contradicts {stored} of `init_weights` {path}")
    return loaded


def initialize_student(
    student: LoadedModel, teacher: LoadedModel, scales: InputScales, train_set: Any, n_steps: int
) -> LoadedModel:
    """Initialize a new model from the teacher that a run of `n_steps` distills, for inputs with `scales`.

    A U-Net gets the linear part of the teacher's features. The network of the paper gets the strongest
    channels of a teacher that is at least as wide.
    """
    model, factor = student.model, student.model.pipeline.downsampling
    if model.architecture == "unet":
        model.feature_extract.shortcut.copy_(fit_shortcut(teacher.model, train_set, scales, factor, n_steps))
    is_narrower = model.n_mid_channels <= teacher.model.n_mid_channels
    if is_narrower and model.architecture == teacher.model.architecture == "ssn":
        copy_strongest_channels(model.feature_extract, teacher.model.feature_extract)
    # A model at half resolution has merge settings of its own.
    return student._replace(scales=scales, merging=teacher.merging if factor == 1 else student.merging)


def load_detector(path: Path, parameter: str) -> ContourNetwork:
    """Load the boundary detector of a checkpoint. Error messages refer to `path` by the name `parameter`."""
    detector = load_model(path).model.contours
    if detector is None:
        raise InputError(f"--{parameter} {path} has no boundary detector; use fast, for example")
    return detector


def _build_base(merging: MergeSettings, **arguments: Any) -> LoadedModel:
    """Build a base model. Both built-in feature networks start as a tuned SLIC."""
    model = SSNModel(**arguments)
    if model.architecture == "ssn":
        model.feature_extract.start_from_shortcut()
    return LoadedModel(model, InputScales(pos_scale=START_POS_SCALE), merging=merging)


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
