"""One edit of the flow model reaches all of its uses, and no call changes a model or ignores its input."""

import numpy as np
import pytest
import torch

from lib.checkpoints.weights import load_model
from lib.networks.inputs import InputScales
from lib.outputs.export import _Features
from lib.training.fusion_crops import FusionCrops
from lib.training.recipe import Recipe
from model import CompositeSSNModel, FusionSSNModel
from scenes import make_scene
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer

SCENE = make_scene("flow", (48, 64))


class EditedModel(FusionSSNModel):
    def run_base(self, *inputs):
        features, detection = super().run_base(*inputs)
        return features, detection._replace(contours=1 - detection.contours)


def training(loaded):
    crops = FusionCrops([SCENE], Recipe(), model=loaded.model, scales=loaded.scales, still_images=())
    return crops[0]["rgb_contours"]


def inference(loaded):
    return Segmenter(loaded.model, loaded.scales).features(SCENE.image_rgb, 6, **SCENE.channel_inputs)


def layer(loaded):
    images, flow = (torch.tensor(each).movedim(2, 0)[None] for each in (SCENE.image_rgb, SCENE.extra))
    return SuperpixelLayer(loaded)(images, 6, flow=flow[:, :2]).pixel_features.detach()


def export(loaded):
    """Run the module that `export_model` writes, and with which it compares the file."""
    return _Features(loaded)(torch.ones(2, 9, 48, 64)).detach()


@pytest.mark.parametrize("use", [training, inference, layer, export])
def test_an_override_of_the_frozen_step_reaches(use):
    loaded = load_model("fast_flow")
    edited = EditedModel(**loaded.model.config()).eval()
    edited.load_state_dict(loaded.model.state_dict())
    before, after = (use(each) for each in (loaded, loaded._replace(model=edited)))
    assert not np.allclose(before, after, atol=0.1)


def test_descriptors_are_never_silently_ignored():
    channels, image_rgb, descriptors = torch.rand(1, 14, 48, 64).split([5, 3, 6], dim=1)
    with pytest.raises(InputError, match="needs `image_rgb`"):
        load_model("fast_flow").model.encode(channels, None, descriptors)
    with pytest.warns(UserWarning, match="`descriptors` are ignored"):
        load_model("fast").model.encode(channels, image_rgb, descriptors)


def test_named_channels_leave_the_model_of_the_caller_unchanged():
    model, scales = CompositeSSNModel(3, 2, n_mid_channels=4), InputScales(0.3, 7.0, extra_name="a, b, c, d")
    segmenter = Segmenter(model, scales)
    assert (model.inputs.kind, segmenter.model.inputs.kind) == ("flow", "extra")
    assert next(segmenter.model.parameters()) is next(model.parameters())
