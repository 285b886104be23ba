"""The figure that shows whether a training run works. The log and TensorBoard have further values."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from lib.metrics.definitions import ALL_METRICS
from lib.outputs.plots import save_figure

_SHOWN_METRICS = "asa", "boundary_recall", "compactness"
_NOT_LOSSES = "step", "grad_norm", "lr", "images_per_s", "loader_share"
_N_POINTS = 50  # A longer training curve has this many points, each the median of several log lines.
_N_COLUMNS = 3

Log = Sequence[Mapping[str, Any]]
Curves = dict[str, np.ndarray]  # the steps and the values (N, 2), by name


class Verdict(NamedTuple):
    """What is known only at the end of a run."""

    baseline: str  # the name of the strongest one
    baseline_score: float
    best_step: int  # of best_model.pth; 0 if it keeps the initial weights


def draw_training(log: Log, path: Path, metric: str, verdict: Verdict | None = None) -> None:
    """Plot the `metric` that selects the checkpoint, the losses, further scores and the learning rate."""
    # Without validation images, the score is only the step.
    scores = _read_curves([line for line in log if line.keys() > {"step", "score"}])
    training = _read_curves([line for line in log if "score" not in line], _N_POINTS)
    score_title = f"{ALL_METRICS[metric].title}\n(selects the checkpoint)"
    panels = {score_title: {"validation": scores["score"]}} if "score" in scores else {}
    panels |= _further_panels(training, scores, metric)

    n_rows = 1 if len(panels) <= _N_COLUMNS else 2
    n_columns = min(len(panels), _N_COLUMNS) or 1
    figure = Figure(figsize=(4.4 * n_columns, 3.6 * n_rows), layout="constrained")
    axes = None
    for position, (title, curves) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(n_rows, n_columns, position, title=title, xlabel="Step", sharex=axes)
        for label, points in curves.items():
            axes.plot(*points.T, marker="o", markersize=4, label=label)
        if title == score_title:
            _mark_verdict(axes, scores["score"], verdict)
        axes.xaxis.set_major_locator(MaxNLocator(5, integer=True))
        axes.ticklabel_format(useOffset=False)
        axes.grid(color="0.9")
        axes.legend(fontsize="small")
    save_figure(figure, path)


def _further_panels(training: Curves, scores: Curves, metric: str) -> dict[str, Curves]:
    """Return the panels that follow the selecting score, by their titles. Empty ones are omitted."""
    losses = [key for key in training if key not in _NOT_LOSSES]
    panels = {"Training loss": {"total" if key == "loss" else key: training[key] for key in losses}}
    for name in _SHOWN_METRICS:
        keys = [key for key in scores if key.endswith(name)]
        by_set = {key.removesuffix(f"_{name}").replace("_", " "): scores[key] for key in keys}
        if name != metric or len(by_set) > 1:  # Otherwise, this panel would repeat the first.
            panels[ALL_METRICS[name].title] = by_set
    if "lr" in training:
        panels["Learning rate"] = {"schedule": training["lr"]}
    return {title: curves for title, curves in panels.items() if curves}


def _read_curves(log: Log, max_points: int | None = None) -> Curves:
    """Return the curve of each key that has any value."""
    curves = {}
    for key in dict.fromkeys(key for line in log for key in line):
        if points := [(line["step"], line[key]) for line in log if line.get(key) is not None]:
            parts: list[np.ndarray] = np.array_split(points, min(len(points), max_points or len(points)))
            curves[key] = np.array([np.median(part, axis=0) for part in parts])
    return curves


def _mark_verdict(axes: Any, scores: np.ndarray, verdict: Verdict | None) -> None:
    """Add the best step to the panel of the score, and the baseline once the run has ended."""
    best_step = verdict.best_step if verdict else int(scores[scores[:, 1].argmax(), 0])
    axes.axvline(best_step, color="tab:green", linestyle=":", label=f"best checkpoint, step {best_step}")
    if verdict:
        axes.axhline(verdict.baseline_score, color="black", linestyle="--", label=verdict.baseline)
    axes.margins(y=0.2)
