"""train_propagation.py trains on generated clips, and its result propagates masks."""

import logging
import re
import shutil
import signal

import numpy as np
import pytest
import torch

import lib
import train_propagation
from helpers import fails_with, write_frames
from lib.datasets.davis import read_split
from lib.runtime.signals import Stop, stop_flag
from lib.training import propagation, propagation_clips
from scenes import make_clip, move_disks
from ssn_superpixels import InputError, Segmenter, VideoGraph


@pytest.fixture
def argv(tmp_path, bsds_root, monkeypatch):
    """Options for a DAVIS 2017 with one training and one validation video, which have two objects."""
    monkeypatch.setattr(propagation_clips, "_SIZE", np.array([96, 64]))
    frames, labels = move_disks([[(row, 20 + 3 * idx) for idx in range(12)] for row in (18, 50)], (68, 96))
    root, videos = tmp_path / "DAVIS", [read_split(split)[0] for split in ("train", "val")]
    for folder in ("JPEGImages", "Annotations", "ImageSets"):
        (root / folder / "480p").mkdir(parents=True)
    for video in videos:
        for file in write_frames(root / "JPEGImages/480p" / video, frames):
            file.rename(file.with_suffix(".jpg"))
        write_frames(root / "Annotations/480p" / video, labels)
    (root / "ImageSets/480p/train.txt").write_text("\n".join(videos))
    for split in ("val", "test"):  # These must not be needed.
        shutil.rmtree(bsds_root / "BSDS500/data/images" / split)
    return [f"--davis_root={tmp_path}", f"--bsds_root={bsds_root}", f"--out_dir={tmp_path / 'log'}"]


@pytest.mark.slow
def test_the_trained_network_propagates_a_mask(argv, caplog, capsys):
    with caplog.at_level(logging.INFO):
        weights = train_propagation.main([*argv, "--n_clips=2", "--train_iter=6"])
    assert 0 < float(re.search(r"step 6 of 6: .* validation J ([\d.]+)", caplog.text)[1]) <= 1
    assert lib.load_propagator(weights).output.weight.any()  # It starts at 0.

    frames, masks = make_clip(3)
    graph = VideoGraph(Segmenter.from_checkpoint(), frames, propagation_weights=weights)
    assert np.mean(graph.propagate({0: masks[0]}) == masks) > 0.97
    assert "would be overwritten" in fails_with(train_propagation.main, argv, capsys)


@pytest.fixture
def examples(argv, tmp_path, bsds_root):
    datasets = lib.DAVISDataset(tmp_path, "train"), lib.BSDSDataset(bsds_root, "train")
    return lib.build_examples(*datasets, 1, "training")


@pytest.mark.slow
def test_short_runs_work_and_improve_on_their_clip(examples):
    networks = [lib.train_propagator(examples, examples, n_steps, seed=0) for n_steps in (1, 19)]
    assert propagation.validate(networks[1], examples) > propagation.validate(networks[0], examples)


@pytest.mark.slow
def test_a_signal_stops_the_training(examples, monkeypatch):
    def validate(*_):
        signal.raise_signal(signal.SIGTERM)
        return 0.0

    monkeypatch.setattr(propagation, "validate", validate)
    with stop_flag.set_by_signals(), pytest.raises(Stop):
        lib.train_propagator(examples, examples, 2, seed=0)


def test_clips_keep_the_object_labels_and_repeat_for_a_seed(argv, tmp_path, bsds_root):
    datasets = lib.DAVISDataset(tmp_path, "train"), lib.BSDSDataset(bsds_root, "train")
    clips = [propagation_clips.ClipGenerator(*datasets, seed).make_clip() for seed in (0, 0, 2, 3, 5, 6)]
    np.testing.assert_array_equal(clips[0].frames, clips[1].frames)
    assert any({1, 2} <= set(np.unique(clip.labels)) for clip in clips if not clip.n_static)


def test_the_given_weights_are_used(tmp_path):
    weights = lib.load_propagator().state_dict()
    weights["output.weight"] = -weights["output.weight"]
    torch.save({"weights": weights}, tmp_path / "contrary.pth")
    frames, masks = make_clip(3)
    graph = VideoGraph(Segmenter.from_checkpoint(), frames, propagation_weights=tmp_path / "contrary.pth")
    assert np.mean(graph.propagate({0: masks[0]}) == masks) < 0.95


def test_another_checkpoint_is_rejected(base_weights):
    with pytest.raises(InputError, match="is not a propagation network"):
        VideoGraph(Segmenter.from_checkpoint(), make_clip(2)[0], propagation_weights=base_weights)
