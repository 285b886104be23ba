"""The files in the folder of a training run."""

from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from PIL import Image

from lib.training import curves
from lib.training.run_folder import RunFolder
from lib.training.state import VALIDATION_METRICS


def plot_training(log, metric):
    """Return the figure that `draw_training` would save."""
    with patch.object(curves, "save_figure") as save_figure:
        curves.draw_training(log, Path("curves.png"), metric)
    return save_figure.call_args.args[0]


def test_a_validation_renders_the_curves(tmp_path, rendered_figures):
    folder = RunFolder(tmp_path, {}, {"step": 0}, "asa")
    folder.log(1, {"loss": 0.6})
    (tmp_path / "curves.png").unlink()  # A run that is killed after its first log line has curves.
    folder.log(1, {"loss": 0.5})
    assert not (tmp_path / "curves.png").exists()
    folder.log(1, {"score": 0.9, "val_asa": 0.9, "val_mean_iou": float("nan")})
    with Image.open(tmp_path / "curves.png") as figure:
        assert figure.width > 1.5 * figure.height  # one panel for the loss, and one for the ASA
        assert np.asarray(figure.convert("L")).std() > 10


def test_the_curves_start_with_the_score_and_join_the_losses():
    log = []
    for step, score in ((10, 0.7), (20, 0.9), (30, 0.8)):
        log.append({"step": step, "loss": 3, "motion": 1, "affinity": 2, "grad_norm": 5, "lr": 0.1})
        scores = {f"{name}_{metric}": 0.5 for name in ("bsds_val", "davis") for metric in VALIDATION_METRICS}
        log.append({"step": step, "score": score, **scores})
    first, losses, *others = plot_training(log, "mean_iou").axes
    assert first.get_title().startswith("Mean IoU")
    assert list(first.lines[0].get_ydata()) == [0.7, 0.9, 0.8]
    assert list(first.lines[1].get_xdata()) == [20, 20]
    assert [line.get_label() for line in losses.lines] == ["total", "motion", "affinity"]
    assert len(others) == 4
    assert not any("_" in axes.get_title() for axes in others)


def test_a_run_without_validation_images_shows_no_score():
    figure = plot_training([{"step": 1, "loss": 3}, {"step": 1, "score": 1}], "asa")
    assert [axes.get_title() for axes in figure.axes] == ["Training loss"]


def test_a_best_model_with_the_initial_weights_lists_the_images_of_its_run(tmp_path):
    description = {"training_data": ["a", "b"], "initial_training_data": ["a"], "run_id": "1"}
    folder = RunFolder(tmp_path, description, {"step": 0}, "asa")
    folder.save("best_model.pth", {"step": 0, "weights": {}})
    stored = torch.load(tmp_path / "best_model.pth")
    assert stored["training_data"] == ["a", "b"]
    assert not stored.keys() & {"initial_training_data", "run_id"}
