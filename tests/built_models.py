"""Checkpoints of the kinds of models that users may have, but that no pretrained model represents."""

import tempfile
from functools import cache
from pathlib import Path

import torch

from lib.checkpoints.composite_1_8.gated_model import GatedCompositeModel
from lib.checkpoints.weights import add_contours, load_model, save_checkpoint, shipped_weights

_FOLDER = tempfile.TemporaryDirectory(prefix="built_models_")


def _add_detector(name):
    return add_contours(load_model(name), load_model("fast").model.contours)


def _build_gated(**channels):
    """Build an untrained composite of version 1.8 or 1.9."""
    base = _add_detector("base")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = GatedCompositeModel.on_top_of(base.model, 4, **channels)
    torch.nn.init.constant_(model.extra_contours.output_conv.bias, -4)  # It finds only faint boundaries.
    return base._replace(model=model.eval(), scales=base.scales._replace(extra_scale=1.0))


_BUILDERS = {
    "base_with_detector": lambda: _add_detector("base"),
    "composite_with_detector": lambda: _add_detector("composite"),
    "gated_flow": lambda: _build_gated(n_extra_channels=4, n_descriptors=6, with_foreground=True),
    "gated_depth": lambda: _build_gated(n_extra_channels=1, n_descriptors=5),
}


@cache
def weights_of(name):
    """Return the checkpoint of a pretrained model, or of one of the `_BUILDERS`."""
    if name not in _BUILDERS:
        return shipped_weights(name)
    loaded, path = _BUILDERS[name](), Path(_FOLDER.name, f"{name}.pth")
    save_checkpoint({"weights": loaded.model.state_dict(), **loaded.settings()}, path)
    return path
