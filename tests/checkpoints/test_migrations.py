"""Checkpoints in the forms that earlier releases wrote open with the same results."""

import numpy as np
import pytest
import torch

import train_optflow_composite_model
from built_models import weights_of
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import load_model, read_checkpoint
from scenes import make_scenes, write_scenes
from ssn_superpixels import Segmenter

IMAGE, LABELS = make_quadrants()
FLOW = np.dstack([LABELS == 1, LABELS == 2]) * 5.0
BEFORE_1_9 = ("class", "architecture", "pipeline", "with_contours", "resizes_last", "n_mid_channels")


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def checkpoint_of(name):
    loaded = load_model(weights_of(name))
    return {"weights": loaded.model.state_dict(), **loaded.settings()}


def stored(checkpoint):
    torch.save(checkpoint, "stored.pth")
    return "stored.pth"


@pytest.mark.parametrize("name", ["base", "base_with_detector", "composite", "gated_flow"])
def test_missing_arguments_follow_from_the_weights(name):
    checkpoint = checkpoint_of(name)
    for argument in BEFORE_1_9:
        del checkpoint["model_args"][argument]
    found, expected = (Segmenter.from_checkpoint(path) for path in (stored(checkpoint), weights_of(name)))
    assert found.model.config() == expected.model.config()
    np.testing.assert_array_equal(found(IMAGE, 12, flow=FLOW).labels, expected(IMAGE, 12, flow=FLOW).labels)


def test_removed_pipeline_settings_are_dropped():
    checkpoint = checkpoint_of("fast")
    checkpoint["model_args"]["pipeline"] |= {"small_area": 0.0, "full_confidence": 0.5, "fine_width": 7.0}
    assert load_model(stored(checkpoint)).model.pipeline == load_model("fast").model.pipeline._replace(
        fine_width=7.0
    )


def test_a_gated_composite_keeps_the_settings_of_its_gates():
    checkpoint = checkpoint_of("gated_depth")
    del checkpoint["model_args"]["learned_channel_weight"]
    checkpoint["model_args"]["pipeline"]["learned_channel_weight"] = 12.0
    edges = []
    for path in (weights_of("gated_depth"), stored(checkpoint)):
        segmenter = Segmenter.from_checkpoint(path)
        edges.append(segmenter.encode(segmenter.prepare(IMAGE, extra=LABELS + 1.0), 12).extra_contours)
    assert np.median(edges[1] / edges[0]) == pytest.approx(3)


def test_the_frame_gap_of_the_options_becomes_a_setting_of_the_model():
    checkpoint = checkpoint_of("fast_flow") | {"options": {"frame_gap": 4}, "run_format": 1}
    assert load_model(stored(checkpoint)).scales.frame_gap == 4


def test_the_options_and_scores_of_an_early_run():
    options = {"davis2017_root": "DAVIS", "bsds_splits": "['train', 'val']", "boundary_crops": 8}
    migrated = read_checkpoint(
        stored(checkpoint_of("base") | {"options": options, "best_scores": [0.9, 0.8]})
    )
    assert migrated["options"] == {"davis_root": "DAVIS", "bsds_splits": ["train", "val"]}
    assert migrated["scores"] == [[0.9, 0.8]]


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_the_run_of_a_gated_composite_does_not_resume(capsys):
    write_scenes("data", make_scenes("depth", 2))
    options = "--data_root data/images --extra data/depth --train_iter 1 --batchsize 1 --crop_size 48"
    train_optflow_composite_model.main([*options.split(), "--val_nspix=6", "--nworkers=0", "--device=cpu"])
    run, gated = torch.load("log/last_model.pth"), checkpoint_of("gated_depth")
    torch.save(run | {name: gated[name] for name in ("weights", "model_args")}, "log/last_model.pth")
    error = fails_with(train_optflow_composite_model.main, ["--resume=auto", "--train_iter=2"], capsys)
    assert "still segments, but it cannot be trained, resumed" in error
