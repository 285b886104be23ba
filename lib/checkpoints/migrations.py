"""Convert the checkpoints of every release to the entries that this version writes.

`read_checkpoint` applies `migrate` to each file, so no other code knows an earlier form.
"""

import json
from typing import Any

import torch.nn.functional as F
from torch import Tensor

from lib.checkpoints.state_dicts import measure_published_sizes
from lib.runtime.defaults import BASE, COMPOSITE

RUN_FORMAT = 1  # of the training state in a checkpoint; versions up to 1.14.0 stored no number
GATED_COMPOSITE = "composite_1_8"  # the class of the composites of versions 1.8 and 1.9

# Up to version 1.23.0, these were fields of `PipelineSettings`. Only a gated composite reads the first group.
_GATE_SETTINGS = ("learned_channel_weight", "learned_flow_weight", "foreground_weight", "full_confidence")
_UNUSED_SETTINGS = (
    "small_area",
    "guided_small_area",
    "click_color_weight",
    "click_vote_offset",
    "n_click_iterations",
)

# The first layer of a propagation network of version 1.17.0 lacks the last four of its inputs.
_PROPAGATION_LAYER, _N_INPUTS_IN_1_17, _N_ADDED_INPUTS = "encoder.0.weight", 39, 4


def migrate(checkpoint: dict[str, Any]) -> None:
    """Update a checkpoint in place. It has at least the entries "weights" and "model_args"."""
    weights, arguments = checkpoint["weights"], checkpoint["model_args"]
    if not arguments:  # The networks for clicks and for propagation have no arguments.
        _add_propagation_inputs(weights)
        return
    if "class" not in arguments:
        _complete_arguments(arguments, weights)
    _remove_pipeline_settings(arguments)

    options = checkpoint.get("options", {})
    options.pop("boundary_crops", None)  # Runs up to version 1.23.0 stored this option.
    if options.get("frame_gap", 1) > 1:  # Version 1.20.0 stored the gap only among the options.
        checkpoint.setdefault("input_args", {})["frame_gap"] = options["frame_gap"]
    if "run_format" not in checkpoint:
        _migrate_run(checkpoint)


def _add_propagation_inputs(weights: dict[str, Tensor]) -> None:
    """Give the inputs that a propagation network of version 1.17.0 lacks the weight 0."""
    layer = weights.get(_PROPAGATION_LAYER)
    if layer is not None and layer.shape[1:] == (_N_INPUTS_IN_1_17,):
        weights[_PROPAGATION_LAYER] = F.pad(layer, (0, _N_ADDED_INPUTS))


def _complete_arguments(arguments: dict[str, Any], weights: dict[str, Tensor]) -> None:
    """Add the class and the model arguments that versions before 1.10 did not store."""
    if "architecture" not in arguments:  # Before version 1.9, all models had the network of the paper.
        arguments |= measure_published_sizes(weights) | arguments
    arguments.setdefault("with_contours", any(name.startswith("contours.") for name in weights))
    if arguments.get("resizes_last") is None:
        arguments["resizes_last"] = arguments["with_contours"]
    if arguments.get("n_descriptors", 0) > 0:
        arguments["class"] = GATED_COMPOSITE
        return
    arguments["class"] = COMPOSITE if "n_extra_channels" in arguments else BASE
    for name in ("n_descriptors", "with_foreground"):
        arguments.pop(name, None)


def _remove_pipeline_settings(arguments: dict[str, Any]) -> None:
    """Drop the settings without effect, and make those of the gates arguments of a gated composite."""
    pipeline = arguments.get("pipeline") or {}
    for name in pipeline.keys() & {*_GATE_SETTINGS, *_UNUSED_SETTINGS}:
        value = pipeline.pop(name)
        if name in _GATE_SETTINGS and arguments["class"] == GATED_COMPOSITE:
            arguments[name] = value


def _migrate_run(checkpoint: dict[str, Any]) -> None:
    """Update the training state of a run up to version 1.14.0."""
    if checkpoint.get("best_scores"):  # Version 1.4.0 stored only the scores of the best validation.
        checkpoint["scores"] = [checkpoint["best_scores"]]
    if "optimizers" in checkpoint:  # Before version 1.11.0, a run could train on its validation images.
        checkpoint.setdefault("is_separated", False)
    options = checkpoint.get("options", {})
    if "davis2017_root" in options:  # the name up to version 1.13.0
        options["davis_root"] = options.pop("davis2017_root")
    for name, value in options.items():
        if isinstance(value, str) and value.startswith("["):  # Version 1.1.0 stored lists as text.
            options[name] = json.loads(value.replace("'", '"'))
    if _muon_trained_the_output_layer(checkpoint):  # The optimizers divide the weights differently now.
        checkpoint["optimizers"] = None


def _muon_trained_the_output_layer(checkpoint: dict[str, Any]) -> bool:
    """Return True for a fusion run up to version 1.11.0 whose output layer is not named `output_conv`."""
    if checkpoint["model_args"]["class"] != "fusion" or len(checkpoint.get("optimizers", ())) != 2:
        return False
    weights, (muon, _) = checkpoint["weights"], checkpoint["optimizers"]
    n_layers = sum(name.startswith("fusion.") and weight.ndim > 1 for name, weight in weights.items())
    return len(muon["param_groups"][0]["params"]) == n_layers
