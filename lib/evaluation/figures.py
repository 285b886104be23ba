"""Figures of an evaluation: metrics against the number of superpixels, and the worst and best images."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from lib.datasets.base import check_image
from lib.evaluation.methods import Method, Setting
from lib.evaluation.record import PICTURES, EvaluationSet
from lib.evaluation.tables import CURVE, RUN, Row, group, mean
from lib.metrics.definitions import ALL_METRICS, PAIR_METRICS, Metric
from lib.metrics.label_map import VOID, LabelMap, Pair
from lib.outputs.drawing import draw_boundaries
from lib.outputs.plots import Curve, draw_sheet, plot_curves, save_figure

_LEAK_COLOR = np.array([255, 0, 0])  # RGB
_N_SHEET_IMAGES = 4  # A figure shows this many worst images, and at most as many best images.


def write_curves(out_dir: Path, dataset: EvaluationSet, runs: Sequence[Row], shown: Sequence[Metric]) -> None:
    """Plot each metric against the measured number of superpixels, and those `shown` in one figure.

    Writes `<file_name>_<metric>` and `<file_name>_curves`, as .png and .svg.
    """
    curves = group(runs, CURVE)
    is_sweep = len({method for method, _ in curves}) < len(curves)
    panels: dict[str, dict[str, Curve]] = {}  # The keys are the metric, and then the method.
    for name in ALL_METRICS:
        if name not in runs[0] or name == "n_spixels":
            continue
        panels[name] = {}
        for (method, pos_scale), curve_runs in curves.items():
            line = f"{method}, pos_scale {pos_scale:g}" if is_sweep and pos_scale is not None else method
            points = sorted((run["n_spixels"], run[name]) for run in curve_runs)
            panels[name][line] = [count for count, _ in points], [value for _, value in points]
    arrows = {True: " ↑", False: " ↓", None: ""}
    for picture, metrics in {"curves": shown, **{name: [ALL_METRICS[name]] for name in panels}}.items():
        titled = {each.title + arrows[each.higher_is_better]: panels[each.name] for each in metrics}
        if titled:
            figure = plot_curves(titled, x_label="measured superpixels", title=dataset.name)
            for suffix in ("png", "svg"):
                save_figure(figure, out_dir / PICTURES / f"{dataset.file_name}_{picture}.{suffix}")


def write_sheets(out_dir: Path, each: EvaluationSet, methods: Sequence[Method], rows: Sequence[Row]) -> None:
    """Draw the superpixels of each method on the worst and the best images.

    All methods are shown on the same images, at the median of the requested numbers. Images and annotations
    are ranked by the first metric that needs ground truth, usually ASA, averaged over all runs. Writes
    `<file_name>_extremes_<method>.png`, unless no metric needs ground truth.
    """
    metric = next((metric for name, metric in PAIR_METRICS.items() if name in rows[0]), None)
    if metric is None:
        return
    images = list(group((row for row in rows if row["dataset"] == each.name), ["image"]).values())
    sign = 1 if metric.higher_is_better else -1
    qualities = [sign * mean(row[metric.name] for row in image_rows) for image_rows in images]
    ranked = [idx for idx in np.argsort(qualities, kind="stable").tolist() if not np.isnan(qualities[idx])]
    worst, best = ranked[:_N_SHEET_IMAGES], ranked[_N_SHEET_IMAGES:][::-1][:_N_SHEET_IMAGES]
    for method in methods if ranked else []:
        runs = group((row for row in images[0] if row["method"] == method.name), RUN)
        run = sorted(runs, key=lambda run: run[1])[len(runs) // 2]
        sheet: dict[str, dict[str, np.ndarray]] = {}
        for idx in [*worst, *best]:
            image = check_image(each.dataset[idx])
            (labels,) = method.segment(image, [Setting(*run[1:])])
            pairs = group(images[idx], ["annotation"]).values()
            pair_qualities = [sign * mean(row[metric.name] for row in pair) for pair in pairs]
            annotation = image.annotations[int(np.nanargmin(pair_qualities))]
            score = mean(row[metric.name] for row in group(images[idx], RUN)[run])
            row = sheet.setdefault("worst" if idx in worst else "best", {})
            row[f"{image.name}: {metric.symbol} {score:.3f}"] = draw_leaks(
                image.image_rgb, labels, annotation
            )
        scale = "" if run[2] is None else f", pos_scale {run[2]:g}"
        title = (
            f"{method.name}, {run[1]} superpixels requested{scale}\n"
            "red: pixels outside the segment that their superpixel overlaps most, for the worst annotation"
        )
        file = out_dir / PICTURES / f"{each.file_name}_extremes_{method.name}.png"
        save_figure(draw_sheet(sheet, title), file)


def write_comparison(path: Path, dataset: Any, methods: Mapping[str, Method], n_spixels: int) -> None:
    """Draw a few images with their ground truth, and with the superpixels of each method in a row below."""
    sheet: dict[str, dict[str, np.ndarray]] = {name: {} for name in ("ground truth", *methods)}
    for idx in range(0, len(dataset), math.ceil(len(dataset) / _N_SHEET_IMAGES)):
        image = check_image(dataset[idx])
        sheet["ground truth"][image.name] = draw_boundaries(image.image_rgb, image.annotations[0], width=1)
        for name, method in methods.items():
            (labels,) = method.segment(image, [Setting(n_spixels, method.pos_scales[0])])
            sheet[name][image.name] = draw_leaks(image.image_rgb, labels, image.annotations[0])
    path.parent.mkdir(exist_ok=True)
    save_figure(draw_sheet(sheet, f"{n_spixels} superpixels; red pixels get a wrong label"), path)


def draw_leaks(image_rgb: np.ndarray, labels: np.ndarray, gt_labels: np.ndarray) -> np.ndarray:
    """Draw superpixels, and color the pixels red that ASA counts as errors.

    These pixels lie outside the ground truth segment that their superpixel overlaps most.
    """
    spixels, segments = LabelMap(labels), LabelMap(gt_labels, with_void=True)
    majority = Pair(spixels, segments).majority
    leaks = (segments.labels != VOID) & (majority[spixels.labels] != segments.labels)
    picture = image_rgb.copy()
    picture[leaks] = (0.3 * picture[leaks] + 0.7 * _LEAK_COLOR).astype(np.uint8)
    return draw_boundaries(picture, labels)
