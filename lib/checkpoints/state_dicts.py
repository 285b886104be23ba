"""Infer the model of a bare state dict, as ssn-pytorch and ssn-pytorch-optflow publish their weights."""

import re
from pathlib import Path
from typing import Any

from torch import Tensor

from lib.runtime.defaults import BASE, COMPOSITE
from lib.runtime.errors import InputError

_PUBLISHED_NAME = re.compile(r"feature_extract(_color|_optflow)?\.(scale\d|output_conv)\.")
# The name of a weight of a `SuperpixelLayer`, also with a wrapper such as `_orig_mod`, or its pickled class.
_LAYER_NAME = re.compile(rb"model\.(\w+\.)?feature_extract\.|SuperpixelLayer")


def reject_layer_state(path: Path | str) -> None:
    """Raise an InputError if a file that failed to load holds the weights of a `SuperpixelLayer`.

    The bytes are searched, because a larger checkpoint may also hold objects that are unsafe to unpickle.
    """
    if _LAYER_NAME.search(Path(path).read_bytes()):
        raise InputError(
            f"{path} holds the weights of a SuperpixelLayer without the settings of its model; restore the "
            "layer with load_state_dict, and write a checkpoint with its method save_checkpoint"
        )


def describe_state_dict(weights: dict[str, Tensor], path: Path | str) -> dict[str, Any]:
    """Return the model arguments of a bare state dict, which must have the published architecture."""
    reject_layer_state(path)
    if not any(name.startswith(("feature_extract.", "feature_extract_color.")) for name in weights):
        first = next(iter(weights), None)
        raise InputError(f"{path} is not a checkpoint of this project; its first tensor is {first!r}")
    if not all(_PUBLISHED_NAME.match(name) for name in weights):
        raise InputError(
            f"{path} is a bare state dict, which lacks the settings of its model; load the checkpoint that "
            'it came from, or save one with torch.save({"weights": loaded.model.state_dict(), '
            "**loaded.settings()}, path), where loaded is the result of load_model; for a SuperpixelLayer, "
            "call its method save_checkpoint"
        )
    try:
        sizes = measure_published_sizes(weights)
    except KeyError as error:
        raise InputError(f"{path} does not match the architecture in model.py; it lacks {error}") from error
    return {"class": COMPOSITE if "n_extra_channels" in sizes else BASE, **sizes}


def measure_published_sizes(weights: dict[str, Tensor]) -> dict[str, int]:
    """Return the sizes of the networks of the paper and of ssn-pytorch-optflow, given their weights."""
    is_composite = any(name.startswith("feature_extract_color.") for name in weights)
    base = "feature_extract_color" if is_composite else "feature_extract"
    sizes = {
        "n_learned_features": len(weights[f"{base}.output_conv.0.bias"]),
        "n_mid_channels": len(weights[f"{base}.scale1.0.0.weight"]),
    }
    if is_composite:
        sizes["n_extra_features"] = len(weights["feature_extract_optflow.output_conv.0.bias"])
        sizes["n_extra_channels"] = weights["feature_extract_optflow.scale1.0.0.weight"].shape[1]
    return sizes
