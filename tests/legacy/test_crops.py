"""The composites of versions 1.8 and 1.9 still train, so that their runs resume."""

import json

import numpy as np
import pytest
import torch

from lib.checkpoints.legacy.composite import CompositeSSNModel
from lib.checkpoints.weights import load_model, shipped_weights
from lib.losses import boundary_loss
from lib.networks.fusion import N_CHANNEL_DESCRIPTORS, N_FLOW_DESCRIPTORS
from lib.segmenter import Segmenter
from lib.training import CountRange, Recipe, run_training
from lib.training.legacy.crops import ExtraContourCrops
from lib.training.legacy.tasks import GatedBoundaryTask
from scenes import make_scenes

ROWS, COLS = np.mgrid[:48, :68]


SCENES = make_scenes("depth", 3, (48, 68))
RECIPE = Recipe(n_steps=8, batch_size=1, boundary_crops=2, crop_size=32, n_spixels=CountRange(4, 4))


def build_composite():
    torch.manual_seed(0)
    base = load_model(shipped_weights("contour"))
    model = CompositeSSNModel.on_top_of(
        base.model, 2, n_extra_channels=1, n_descriptors=N_CHANNEL_DESCRIPTORS
    )
    return model, base.scales._replace(extra_scale=1.0, extra_name="depth")


def test_true_boundaries_lie_on_the_edges_of_the_depth():
    crops = ExtraContourCrops(SCENES, RECIPE, model=build_composite()[0], is_flow=False)
    for sample_idx in range(4):
        crop = crops[sample_idx]
        edges, is_boundary = crop["inputs"][4], crop["contours"][0] > 0.5
        assert edges[is_boundary].mean() > 5 * edges[~is_boundary].mean()


def test_void_pixels_get_no_gradient():
    logits, weights = torch.zeros(1, 1, 2, 3, requires_grad=True), torch.tensor([[[[1.0, 1, 0], [1, 0, 0]]]])
    boundary_loss(logits, torch.ones(1, 1, 2, 3), weights).backward()
    assert (logits.grad < 0).equal(weights > 0)


@pytest.mark.slow
def test_boundary_network_learns_and_is_independent_of_units(tmp_path):
    options = {"out_dir": tmp_path, "n_workers": 0, "log_interval": 4, "val_n_spixels": 6}
    data = {"train_set": SCENES, "validation_sets": {"val": SCENES[:1]}, "score": "val_asa"}
    run_training(*build_composite(), RECIPE, device=torch.device("cpu"), **data, **options)
    first, second, *_ = map(json.loads, (tmp_path / "log.jsonl").read_text().splitlines())
    assert second["boundaries"] < first["boundaries"]
    segmenter, scene = Segmenter.from_checkpoint(tmp_path / "best_model.pth"), SCENES[0]
    meters, millimeters = (
        segmenter(scene.image_rgb, 6, extra=unit * scene.extra).labels for unit in (1, 1024)
    )
    np.testing.assert_array_equal(meters, millimeters)


def flow_crops(n_crops):
    """Return crops of a box that moves to the right over a still background."""
    box = SCENES[0].annotations[0]
    flow = (box[..., None] * np.array([0, 3, 0, -3])).astype(np.float32)
    scene = SCENES[0]._replace(extra=flow, n_vector_channels=4)
    options = {"n_extra_channels": 4, "n_descriptors": N_FLOW_DESCRIPTORS, "with_foreground": True}
    model = CompositeSSNModel.on_top_of(load_model("fast").model, 2, **options)
    crops = ExtraContourCrops([scene], RECIPE, model=model, is_flow=True)
    return [crops[idx] for idx in range(n_crops)]


def test_motion_is_augmented_with_its_targets():
    crops = flow_crops(80)
    moving = [crop for crop in crops if crop["foreground"].any()]
    assert 60 < len(moving) < 80  # The other crops imitate a still scene.
    vectors = torch.stack([crop["inputs"][:2, crop["foreground"][0] > 0.9].mean(dim=1) for crop in moving])
    assert len({(dy > 0, dx > 0) for dy, dx in vectors.tolist() if abs(dy) > 0.2}) == 4
    assert vectors.norm(dim=1).min() > 0.4
    assert not any(crop["contours"].any() for crop in crops if not crop["foreground"].any())


def test_flipped_crops_have_flipped_normals():
    """The normals point along the gradient of the ranks, in flipped crops too."""
    scene = SCENES[0]._replace(extra=(COLS + ROWS / 2).astype(np.float32)[..., None])
    crops = ExtraContourCrops([scene], RECIPE, model=build_composite()[0], is_flow=False)
    inputs = torch.stack([crops[idx]["inputs"] for idx in range(8)])
    normal_dx, rank_dx = inputs[:, 1].mean(dim=(1, 2)), inputs[:, 3].diff(dim=2).mean(dim=(1, 2))
    assert set(rank_dx.sign().tolist()) == {-1, 1}
    assert normal_dx.sign().equal(rank_dx.sign())


def test_the_learning_rate_reaches_the_boundary_network():
    changes = []
    for rate in (1e-3, 1e-6):
        model, scales = build_composite()
        task = GatedBoundaryTask(model, scales, RECIPE, None)
        bias = model.extra_contours.output_conv.bias
        before, bias.grad = bias.item(), torch.ones(1)
        task.update_weights(rate)
        changes.append(abs(bias.item() - before))
    assert changes[0] > 100 * changes[1]


def test_the_predicted_foreground_counts_in_the_cost_of_a_merge():
    base = load_model("fast")
    options = {"n_extra_channels": 4, "n_descriptors": N_FLOW_DESCRIPTORS, "with_foreground": True}
    model = CompositeSSNModel.on_top_of(base.model, 2, **options)
    torch.nn.init.constant_(model.extra_contours.output_conv.bias, 20)  # It is certain of both outputs.
    segmenter, scene = Segmenter(model, base.scales._replace(extra_scale=1.0)), SCENES[0]
    flow = scene.annotations[0][..., None] * np.float32([3, 0])
    maps = segmenter.encode(segmenter.prepare(scene.image_rgb, flow=flow), 6)
    assert maps.merge_features == pytest.approx(model.pipeline.foreground_weight, rel=0.01)
