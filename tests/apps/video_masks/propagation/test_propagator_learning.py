"""Training improves the propagation network."""

from types import SimpleNamespace

import pytest

from lib.apps.scenes.propagation_clips import ClipGenerator
from lib.apps.video_masks.propagation.propagator import Propagator, load_propagator
from lib.apps.video_masks.training.examples import build_examples
from lib.apps.video_masks.training.sweeps import train_propagator, validate
from lib.datasets.davis import DAVISDataset
from scenes import move_disks


@pytest.mark.slow
def test_training_raises_the_iou_on_one_fixed_clip(monkeypatch, davis_root, tmp_path):
    frames, labels = move_disks([[(row, 20 + 3 * idx) for idx in range(5)] for row in (18, 46)], (64, 64))
    clip = SimpleNamespace(frames=frames, labels=labels, n_static=0)
    monkeypatch.setattr(ClipGenerator, "make_clip", lambda self: clip)
    dataset = DAVISDataset(davis_root, davis_root / "both.txt")
    examples = build_examples(dataset, dataset, 1, "training")

    train_propagator(examples, examples, tmp_path / "model.pth", n_steps=24, seed=0)
    trained = load_propagator(tmp_path / "model.pth")
    assert validate(trained, examples) > validate(Propagator(), examples)
