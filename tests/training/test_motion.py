"""A flow model learns the motion of each object: its targets, its loss, its scenes and its runs."""

import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from lib.checkpoints.weights import load_model
from lib.losses import motion_loss
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.training import engine
from lib.training.build_models import build_adapted_model, build_flow_composite
from lib.training.data import prepare_data
from lib.training.fusion_crops import FusionCrops
from lib.training.motion_targets import motion_target
from lib.training.optimizers import Muon
from lib.training.recipe import Recipe, RunSettings
from lib.training.run import build_run
from lib.training.run_folder import read_log
from lib.training.scenes import synthetic_motion
from lib.training.tasks import FusionTask
from scenes import make_scene, make_scenes


def find_target(labels, dx, dy=0.0, *, are_instances=False):
    """Return the target (2, W) for one row of pixels."""
    forward = torch.tensor(np.stack(np.broadcast_arrays(dy, dx))).float()[:, None]
    descriptors = torch.cat([forward, -forward, forward.norm(dim=0).expand(2, -1, -1)])
    return motion_target(descriptors, np.array([labels]), are_instances=are_instances)[0][:, 0].numpy()


@pytest.mark.parametrize("are_instances", [False, True])
def test_the_target_is_sharper_than_the_flow_and_zero_on_the_background(are_instances):
    dy, dx = find_target([VOID, 0, 7, 7, 300], [9, 0.3, 0.5, 1.5, -2], are_instances=are_instances)
    np.testing.assert_allclose(dx, [0, 0, 1, 1, -2])
    assert not dy.any()


@pytest.mark.parametrize(
    ("labels", "dx", "dy"),
    [
        ([1, 0, 1], [2, 0, 1], [0, 0, 0]),
        ([1, 1, 1, 1], [1, 1, -1, -1], [0, 0, 0, 0]),
        ([1, 1, 1, 1], [1, 1, 1, -1], [0, 0, 0, 0]),
        ([1, 1, 1, 1], [1, 1, 0, 0], [0, 0, 1, 1]),
    ],
    ids=["apart", "opposite", "unequal", "crossing"],
)
def test_objects_of_one_class_keep_their_own_motion(labels, dx, dy):
    np.testing.assert_allclose(find_target(labels, dx, dy), [dy, dx])


def test_the_loss_by_hand():
    motion, contours, weights = torch.zeros(1, 2, 4, 12), torch.zeros(1, 1, 4, 12), torch.ones(1, 1, 4, 12)
    target = motion + torch.tensor([0.144, 0.192])[:, None, None]  # The error is hypot(0.24, 0.1) - 0.1.
    contours[..., 1, 2], weights[..., 8:] = 1, 0
    assert motion_loss(motion, target, contours, weights) == pytest.approx(0.16 * (5 + 1 + 0) / 3)
    assert motion_loss(target, target, contours, weights) == pytest.approx(0, abs=1e-7)


def build_crops(scene, still_images=(), **recipe):
    model, scales, *_ = load_model("fast_flow")
    return FusionCrops([scene], Recipe(**recipe), model=model, scales=scales, still_images=still_images)


@pytest.mark.parametrize("speed", [4, -4], ids=["together", "opposite"])
def test_a_mask_that_joins_two_objects_does_not_teach_that_they_have_no_boundary(speed):
    scene, labels, dx = make_scene("flow"), np.zeros((96, 128), np.int32), np.zeros((96, 128, 1))
    labels[24:72, 32:96], dx[24:72, 32:64], dx[24:72, 64:96] = 1, 4, speed
    crop = build_crops(scene._replace(annotations=[labels], extra=np.float32(dx * [0, 1, 0, -1])))[0]
    (is_trained,), (contours,) = crop["is_annotated"], crop["contours"]
    assert is_trained[(contours > 0) | (crop["gt_labels"] == 0)].all()
    fraction = is_trained[crop["gt_labels"] == 1].float().mean()
    assert fraction == 1 if speed > 0 else fraction < 0.6


def test_the_lowest_label_of_a_crop_without_background_still_moves():
    scene = make_scene("flow")
    frames = [scene, scene._replace(annotations=[2 - scene.annotations[0]]), scene]
    model, scales, *_ = load_model("fast_flow")
    crops = FusionCrops(frames, Recipe(batch_size=1), model=model, scales=scales, still_images=())
    # Only in the second frame, the lowest label is the disk, which is smaller than its surroundings.
    drawn = (crops[idx] for idx in range(16))
    crop = next(each for each in drawn if (each["gt_labels"] == 0).sum() < (each["gt_labels"] == 1).sum())
    on_disk = crop["gt_labels"] == 0
    target, flow = crop["motion"][:, on_disk].mean(dim=1), crop["descriptors"][-6:-4, on_disk].mean(dim=1)
    assert target.norm() > 0.3
    torch.testing.assert_close(target, flow, rtol=0, atol=0.05)


@pytest.mark.slow
def test_crowds_and_waves_leave_the_scenes_without_objects_their_fraction(monkeypatch):
    def find_style(*arguments, **_):
        return next(each for each in arguments if isinstance(each, synthetic_motion.Style))

    for name in ("paste_objects", "move_objects", "move_camouflaged"):
        monkeypatch.setattr(synthetic_motion, name, find_style)
    monkeypatch.setattr(synthetic_motion, "move_background", lambda *_: "empty")
    for name in ("slow_down", "estimate_again"):
        monkeypatch.setattr(synthetic_motion, name, lambda *_: None)
    crops = build_crops(make_scene("flow", (32, 48)), None)
    drawn = [crops.scenes.draw_synthetic(idx, np.random.default_rng(idx)) for idx in range(1000)]
    styles = [each for each in drawn if each not in (None, "empty")]
    assert drawn.count("empty") == pytest.approx(120, abs=15)
    assert sum(each.is_independent for each in styles) == pytest.approx(150, rel=0.2)
    assert np.mean([each.has_waves for each in styles]) == pytest.approx(0.3, rel=0.2)


@pytest.mark.parametrize("has_waves", [False, True])
def test_waves_deform_the_background_of_an_object(has_waves, monkeypatch):
    monkeypatch.setattr(synthetic_motion, "_EXACT_FLOW", 1)
    scene, style = make_scene(), synthetic_motion.Style(fast_speeds=(4, 4), has_waves=has_waves)
    moved = synthetic_motion.move_objects(
        scene.image_rgb, scene.annotations[0], np.random.default_rng(0), style
    )
    assert moved.annotations[0].any()
    assert (np.median(np.abs(np.diff(moved.extra, axis=0))) > 0.05) == has_waves


def test_own_videos_get_a_few_crowds_that_contradict_no_annotation():
    scene = make_scene("flow")
    crops = build_crops(scene, keeps_appearance=True)
    drawn = (crops.scenes.draw_rehearsal(np.random.default_rng(idx)) for idx in range(60))
    crowds = np.array([each.annotations[0] for each in drawn if each is not None])
    assert 4 <= len(crowds) <= 14
    assert crowds.max(axis=(1, 2)).min() >= 3
    assert (crowds[:, scene.annotations[0] == 1] != 0).all()
    assert (crowds[:, scene.annotations[0] == 0] != VOID).all()


@pytest.mark.parametrize(("widths", "has_objects"), [((98, 15, 15), True), ((42, 43, 43), False)])
def test_classes_without_a_background_train_all_channels_by_affinity(widths, has_objects, caplog):
    model, scales, *_ = load_model("fast_flow")
    task = FusionTask(model, scales, Recipe(), torch.autocast("cpu", enabled=False), still_images=())
    classes = np.tile(np.repeat(np.int32([3, 1, 2]), widths), (96, 1))
    crop = task.crops([make_scene("flow")._replace(annotations=[classes])])[0]
    losses = task.losses(torch.utils.data.default_collate([crop]), 0)
    losses["affinity"].backward()
    assert (losses["motion"] > 0) == has_objects
    assert model.fusion.output_conv.weight.grad[2:4].any() != has_objects
    assert ("assumed to show static classes" in caplog.text) != has_objects


def test_the_recipe_for_own_videos_does_not_change_without_opencv(monkeypatch):
    monkeypatch.setitem(sys.modules, "cv2", None)
    monkeypatch.delitem(sys.modules, synthetic_motion.__name__)
    monkeypatch.delattr(sys.modules[synthetic_motion.__package__], "synthetic_motion")
    crops = build_crops(make_scene("flow"), keeps_appearance=True, batch_size=1)
    with pytest.raises(InputError, match="pip install opencv-python-headless"):
        crops[0]


def train(start, n_steps, resume=None):
    """Train in the current folder, and return the last line of the log that has losses."""
    recipe, data = Recipe(n_steps=n_steps, batch_size=1), prepare_data(make_scenes("flow", 2), {})
    settings, device = RunSettings(n_workers=0), torch.device("cpu")
    engine.train(
        build_run(start, data, recipe, settings, device, network="fusion", still_images=(), resume=resume)
    )
    return read_log(Path("log/log.jsonl"))[-2]


@pytest.mark.slow
@pytest.mark.parametrize("n_features", [1, 2, 3, 10])
@pytest.mark.parametrize("is_adapted", [False, True])
def test_the_affinity_loss_keeps_a_channel_of_any_embedding(n_features, is_adapted, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    base = load_model("fast")
    base = build_adapted_model(base, n_extra_features=n_features) if is_adapted else base
    losses = train(build_flow_composite(base, n_extra_features=n_features), 1)
    assert losses["affinity"] > 0
    assert ("motion" in losses) == (n_features > 2)
    assert load_model("log/last_model.pth").model.n_motion_features == (2 if n_features > 2 else 0)


@pytest.mark.slow
def test_a_run_resumes_with_its_own_losses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    start, path = load_model("fast_flow"), Path("log/last_model.pth")
    train(start, 1)
    assert "motion" in train(start, 2, path)
    checkpoint = torch.load(path)
    del checkpoint["model_args"]["n_motion_features"]  # as up to version 1.20.0
    torch.save(checkpoint, path)
    assert "motion" not in train(load_model(path), 3, path)
    assert "motion" not in train(load_model(path), 4, path)


def test_the_momentum_of_a_dead_channel_never_becomes_denormal():
    weight = torch.nn.Parameter(torch.ones(2, 2))
    optimizer, weight.grad = Muon([weight], lr=0.1, momentum=0.6), torch.eye(2)
    for _ in range(250):
        optimizer.step()
        weight.grad[1] = 0
    assert optimizer.state[weight]["average"].count_nonzero() == 1


@pytest.mark.slow
def test_the_control_gets_the_middle_frames_of_the_flow_model(monkeypatch):
    def record(_, image, *__):
        shown.append(np.dstack([image.image_rgb, *image.annotations]))
        return [], image.annotations[0]

    camouflage = Mock(wraps=synthetic_motion.move_camouflaged)
    monkeypatch.setattr(synthetic_motion, "move_camouflaged", camouflage)
    monkeypatch.setattr(FusionCrops, "compute_inputs", record)
    monkeypatch.setattr("lib.training.fusion_crops._pad", Mock())
    scenes, shown = make_scenes("flow", 2, (64, 80)), []
    streams = [
        FusionCrops(scenes, Recipe(), model=each.model, scales=each.scales, still_images=scenes)
        for each in (load_model("fast_flow"), build_adapted_model(load_model("fast")))
    ]
    for number in range(60):
        camouflage.reset_mock()
        for crops in streams:
            crops.make_example(number)
        assert camouflage.call_count == (0 if np.array_equal(*shown[-2:]) else 1)
