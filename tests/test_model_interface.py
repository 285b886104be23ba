"""One edit of the flow model reaches all of its uses, and no call changes a model or ignores its input."""

import numpy as np
import pytest
import torch

from lib.checkpoints.weights import load_model
from lib.networks.inputs import InputScales, rgb_to_lab
from lib.outputs.export import _Features
from lib.training.fusion_crops import FusionCrops
from lib.training.recipe import Recipe
from model import CompositeSSNModel, FusionSSNModel, SSNModel
from scenes import make_scene
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer

SCENE = make_scene("flow", (48, 64))


class EditedModel(FusionSSNModel):
    def encode(self, channels, image_rgb=None, *inputs, **options):
        return super().encode(channels, None if image_rgb is None else 0 * image_rgb, *inputs, **options)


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
def test_an_override_of_encode_reaches(use):
    loaded = load_model("fast_flow")
    edited = EditedModel(**loaded.model.config()).eval()
    edited.load_state_dict(loaded.model.state_dict())
    before, after = (use(each) for each in (loaded, loaded._replace(model=edited)))
    assert not np.allclose(before, after, atol=0.1)


class ExtendedModel(SSNModel):
    def encode(self, channels, *inputs, **options):
        encoding = super().encode(channels, *inputs, **options)
        encoding.features["stripe"] = 500 * (channels[:, 4:5] > channels[:, 4:5].max() * 0.37)
        return encoding


def test_a_new_group_of_features_is_clustered():
    loaded = load_model("accurate")
    model = ExtendedModel(**loaded.model.config()).eval()
    model.load_state_dict(loaded.model.state_dict())
    segmenter, gray = Segmenter(model, loaded.scales), np.full((48, 64), 128, np.uint8)
    maps = segmenter.encode(segmenter.prepare(gray), 4)
    assert maps.groups == {"base": slice(0, 20), "head": slice(20, 30), "stripe": slice(30, 31)}
    labels = segmenter(gray, 4).labels
    assert set(labels[:, :24].flat).isdisjoint(labels[:, 24:].flat)


def test_segment_runs_the_head_and_forward_asks_for_its_input():
    model, scales, *_ = load_model("accurate")
    image = torch.tensor(SCENE.image_rgb).movedim(2, 0)[None] / 255
    expected = Segmenter(model, scales).features(image[0], 6)
    torch.testing.assert_close(
        model.segment(rgb_to_lab(image), 6, scales).pixel_features, expected, atol=0.05, rtol=0
    )
    with pytest.raises(InputError, match="needs `head_input`"):
        model(torch.zeros(1, 5, 48, 64), 6)


@pytest.mark.parametrize(("name", "n_channels"), [("fast", 20), ("accurate", 30)])
def test_own_features_must_begin_with_those_of_the_model(name, n_channels):
    segmenter = Segmenter.from_checkpoint(name)
    features = segmenter.features(SCENE.image_rgb, 6)
    with pytest.raises(
        InputError, match=f"must begin with the {n_channels} channels .* got {n_channels - 1}"
    ):
        segmenter(SCENE.image_rgb, 6, pixel_features=features[:, 1:])
    appended = torch.cat([features, torch.zeros_like(features[:, :7])], dim=1)
    labels = segmenter(SCENE.image_rgb, 6, pixel_features=appended).labels
    np.testing.assert_array_equal(labels, segmenter(SCENE.image_rgb, 6).labels)


def test_descriptors_are_never_silently_ignored():
    channels, image_rgb, descriptors = torch.rand(1, 14, 48, 64).split([5, 3, 6], dim=1)
    with pytest.raises(InputError, match="`image_rgb`"):
        load_model("fast_flow").model.encode(channels, None, descriptors)
    with pytest.raises(InputError, match="a model with a fusion network"):
        load_model("fast").model.encode(channels, image_rgb, descriptors)


def test_named_channels_leave_the_model_of_the_caller_unchanged():
    model, scales = CompositeSSNModel(3, 2, n_mid_channels=4), InputScales(0.3, 7.0, extra_name="a, b, c, d")
    segmenter = Segmenter(model, scales)
    assert (model.inputs.kind, segmenter.model.inputs.kind) == ("flow", "extra")
    assert next(segmenter.model.parameters()) is next(model.parameters())
