"""train_propagation.py trains on generated clips, and its result propagates masks."""

import logging
import re
import shutil
import signal
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import train_propagation
from gradients import check_streams
from helpers import fails_with, write_davis_splits
from lib.apps.scenes import propagation_clips
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.training import sweeps
from lib.apps.video_masks.training.examples import build_examples
from lib.apps.video_masks.training.sweeps import train_propagator
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.runtime.signals import Stop, stop_flag
from lib.training.run_folder import read_log
from scenes import make_clip
from ssn_superpixels import InputError, Segmenter, VideoGraph

SMALL_CLIPS = propagation_clips.ClipSettings(size=(96, 64), n_crowd=(6, 12))


@pytest.fixture
def argv(tmp_path, bsds_root, monkeypatch):
    """Options for a DAVIS 2017 with one training and one validation video, which have two objects."""
    monkeypatch.setattr(propagation_clips, "SETTINGS", SMALL_CLIPS)
    write_davis_splits(tmp_path)
    for split in ("val", "test"):  # These must not be needed.
        shutil.rmtree(bsds_root / "BSDS500/data/images" / split)
    return [f"--davis_root={tmp_path}", f"--bsds_root={bsds_root}", f"--out_dir={tmp_path / 'log'}"]


@pytest.mark.slow
def test_the_trained_network_propagates_a_mask(argv, caplog, capsys):
    with caplog.at_level(logging.INFO):
        weights = train_propagation.main([*argv, "--n_clips=2", "--train_iter=6"])
    assert 0 < float(re.search(r"step 6 of 6: .* validation J ([\d.]+)", caplog.text)[1]) <= 1
    assert load_propagator(weights).output.weight.any()  # It starts at 0.

    frames, masks = make_clip(3)
    graph = VideoGraph(Segmenter.from_checkpoint(), frames, propagation_weights=weights)
    assert np.mean(graph.propagate({0: masks[0]}) == masks) > 0.97
    assert "would be overwritten" in fails_with(train_propagation.main, argv, capsys)


@pytest.fixture
def examples(argv, tmp_path, bsds_root):
    datasets = DAVISDataset(tmp_path, "train"), BSDSDataset(bsds_root, "train")
    return build_examples(*datasets, 3, "training")


@pytest.mark.slow
def test_short_runs_work_and_improve_on_their_clip(examples, tmp_path):
    scores = []
    for n_steps in (1, 91):
        train_propagator(examples, examples, tmp_path / f"{n_steps}.pth", n_steps=n_steps, seed=0)
        scores.append(sweeps.validate(load_propagator(tmp_path / f"{n_steps}.pth"), examples))
    assert scores[1] > scores[0] + 0.015


@pytest.mark.slow
def test_each_loss_term_reaches_the_network(examples, monkeypatch, tmp_path):
    check = Mock(side_effect=check_streams)
    monkeypatch.setattr(sweeps, "train_on_streams", check)
    train_propagator(examples, examples, tmp_path / "model.pth", n_steps=1, seed=0)
    check.assert_called_once()


@pytest.mark.slow
def test_a_signal_leaves_the_log_and_the_best_checkpoint(examples, monkeypatch, tmp_path):
    scores, outputs = [0.3, 0.6, 0.5], []

    def validate(network, _):
        outputs.append(network.output.weight.clone())
        if len(outputs) == len(scores):
            signal.raise_signal(signal.SIGTERM)
        return scores[len(outputs) - 1]

    monkeypatch.setattr(sweeps, "validate", validate)
    with stop_flag.set_by_signals(), pytest.raises(Stop):
        train_propagator(examples, examples, tmp_path / "model.pth", n_steps=5, seed=0)
    assert torch.equal(load_propagator(tmp_path / "model.pth").output.weight, outputs[1])
    log = read_log(tmp_path / "model.jsonl")
    assert [line["score"] for line in log] == scores
    assert log[0].keys() == {"step", "score", "loss", "iou", "cross_entropy", "strays", "outlines"}


@pytest.fixture
def make_scene(argv, tmp_path, bsds_root, monkeypatch):
    """A function that returns the labels (T, H, W) of one kind of scene, on a background without objects."""

    def make(kind, **settings):
        scenes = {f"p_{name}": name == kind for name in ("mixed", "herd", "crowd", "twins", "occlusion")}
        plain = propagation_clips.ClipSettings(
            p_plain=1, p_plain_crowd=1, p_pan=0, p_video_sprite=1, **scenes
        )
        monkeypatch.setattr(propagation_clips, "SETTINGS", replace(plain, **settings))
        datasets = DAVISDataset(tmp_path, "train"), BSDSDataset(bsds_root, "train")
        return np.stack(propagation_clips.ClipGenerator(*datasets, seed=0).make_clip().labels)

    return make


@pytest.mark.slow
def test_a_crowd_has_up_to_200_objects(make_scene):
    assert 170 < len(np.unique(make_scene("crowd", n_crowd=(200, 200))[6])) <= 201


def test_a_twin_enters_after_the_original_has_left(make_scene):
    labels = make_scene("twins", p_original_leaving=1, n_twins=(1,))
    assert [np.unique(labels[idx]).tolist() for idx in (0, -1)] == [[0, 1], [0, 2]]


def test_an_occluded_object_reappears(make_scene):
    areas = (make_scene("occlusion", passing_side=(25, 25), occluder_side=(2.4, 2.4)) == 1).sum(axis=(1, 2))
    assert areas.min() < min(areas[0], areas[-1]) / 4


def test_clips_keep_the_object_labels_and_repeat_for_a_seed(argv, tmp_path, bsds_root):
    datasets = DAVISDataset(tmp_path, "train"), BSDSDataset(bsds_root, "train")
    clips = [propagation_clips.ClipGenerator(*datasets, seed).make_clip() for seed in (0, 0, 2, 3, 5, 6)]
    np.testing.assert_array_equal(clips[0].frames, clips[1].frames)
    assert any({1, 2} <= set(np.unique(clip.labels)) for clip in clips if not clip.n_static)


def test_the_given_weights_are_used(tmp_path):
    weights = load_propagator().state_dict()
    weights["output.weight"] = -weights["output.weight"]
    torch.save({"weights": weights}, tmp_path / "contrary.pth")
    frames, masks = make_clip(3)
    graph = VideoGraph(Segmenter.from_checkpoint(), frames, propagation_weights=tmp_path / "contrary.pth")
    assert np.mean(graph.propagate({0: masks[0]}) == masks) < 0.95


def test_weights_without_the_inputs_of_the_last_sighting_propagate(tmp_path):
    weights = load_propagator().state_dict()
    stored = weights["encoder.0.weight"] = weights["encoder.0.weight"][:, :39]  # as in version 1.17.0
    torch.save({"weights": weights}, tmp_path / "old.pth")
    loaded = load_propagator(tmp_path / "old.pth").encoder[0].weight
    assert torch.equal(loaded[:, :39], stored)
    assert not loaded[:, 39:].any()
    frames, masks = make_clip(3)
    graph = VideoGraph(Segmenter.from_checkpoint(), frames, propagation_weights=tmp_path / "old.pth")
    assert np.mean(graph.propagate({0: masks[0]}) == masks) > 0.97


def test_another_checkpoint_is_rejected(base_weights):
    with pytest.raises(InputError, match="is not a propagation network"):
        VideoGraph(Segmenter.from_checkpoint(), make_clip(2)[0], propagation_weights=base_weights)
