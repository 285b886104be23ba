"""Figures of an evaluation: metrics against the number of superpixels, and the methods side by side."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.colors import Normalize
from PIL import Image

from lib.datasets.base import SegmentedImage, check_image
from lib.evaluation.methods import Method, Run, Setting
from lib.evaluation.published import PublishedScores
from lib.evaluation.record import PICTURES, EvaluationSet
from lib.evaluation.scoring import segment_image
from lib.evaluation.tables import CURVE, FEWER_ERRORS, Row, deviation_column, group, mean
from lib.metrics.definitions import ALL_METRICS, Metric, score_label_maps
from lib.metrics.label_map import VOID, LabelMap, Pair
from lib.outputs.drawing import draw_boundaries, draw_flow
from lib.outputs.plots import Curve, Panel, draw_sheet, plot_curves, save_figure
from lib.runtime.reuse import NetworkCache

_LEAK_COLOR, _LINE_COLOR = (255, 0, 0), (0, 40, 200)  # RGB; a dark line stays visible on a pale image
_LEAKS = "Red pixels get a wrong label if each superpixel takes its majority label."
_N_SHEET_IMAGES = 4  # in the figure of a training run
_SHEET_DPI = 200
_MAX_SHOWN_CHANNELS = 3  # Each extra channel takes a column.
_LINES_PER_PANEL = 240  # This many boundaries fill the width of an image, so they are visible in print.


def write_curves(out_dir: Path, dataset: EvaluationSet, runs: Sequence[Row], shown: Sequence[Metric]) -> None:
    """Plot each metric against the measured number of superpixels, and those `shown` in one figure.

    Writes `<file_name>_<metric>` and `<file_name>_curves`, as .png and .svg. A band around a line shows the
    standard deviation over the seeds.
    """
    names = [name for name in ALL_METRICS if name in runs[0] and name != "n_spixels"]
    for picture, metrics in {"curves": shown, **{name: [ALL_METRICS[name]] for name in names}}.items():
        panels = {_title_of(metric): _list_curves(runs, metric.name) for metric in metrics}
        _save_curves(panels, out_dir, dataset, picture)


def write_published(
    out_dir: Path,
    dataset: EvaluationSet,
    rows: Sequence[Row],
    evaluated: str,
    titles: Mapping[str, str],
    shown: Sequence[Metric],
) -> None:
    """Plot the published networks and the models over the count, as `<file_name>_published`.

    `rows` are the means and the differences at the same counts. The models are drawn at the counts of the
    first network. A further panel shows how many fewer errors the `evaluated` model makes than each network.
    """
    networks = {
        each.name: each.network for each in dataset.label_folders if isinstance(each, PublishedScores)
    }
    if not networks:
        return
    means, leads, first = [], [], next(iter(networks.values()))
    for folder, network in networks.items():
        theirs = next(row for row in rows if row["method"] == folder)
        means.append(theirs | {"method": network})
        for row in rows:
            model, _, at = row["method"].partition("@")
            if at == folder and network == first:
                means.append(row | {"method": titles.get(model, model)})
            elif row["method"] == f"{evaluated} - {folder}" and FEWER_ERRORS in row:
                point = {"n_spixels": theirs["n_spixels"], FEWER_ERRORS: 100 * row[FEWER_ERRORS]}
                leads.append(row | point | {"method": network})
    panels = {_title_of(metric): _list_curves(means, metric.name) for metric in shown[:2]}
    if leads:
        panels[f"Fewer errors of {titles.get(evaluated, evaluated)} (%)"] = _list_curves(leads, FEWER_ERRORS)
    _save_curves(panels, out_dir, dataset, "published")


def _list_curves(runs: Sequence[Row], column: str) -> dict[str, Curve]:
    """Return a curve over the measured number of superpixels for each method and position scale."""
    groups, curves = group(runs, CURVE), dict[str, Curve]()
    is_sweep = len({method for method, _ in groups}) < len(groups)
    for (method, pos_scale), curve_runs in groups.items():
        line = f"{method}, pos_scale {pos_scale:g}" if is_sweep and pos_scale is not None else method
        points = sorted(curve_runs, key=lambda run: run["n_spixels"])
        columns = [each for each in ("n_spixels", column, deviation_column(column)) if each in points[0]]
        curves[line] = tuple([point[each] for point in points] for each in columns)
    return curves


def _title_of(metric: Metric) -> str:
    return metric.title + {True: " ↑", False: " ↓", None: ""}[metric.higher_is_better]


def _save_curves(panels: Mapping[str, Any], out_dir: Path, dataset: EvaluationSet, name: str) -> None:
    if panels:
        figure = plot_curves(panels, x_label="measured superpixels", title=dataset.name)
        for suffix in ("png", "svg"):
            save_figure(figure, out_dir / PICTURES / f"{dataset.file_name}_{name}.{suffix}")


def write_comparison(path: Path, dataset: Any, methods: Mapping[str, Method], n_spixels: int) -> None:
    """Draw a few evenly spaced images with their ground truth and the superpixels of each method."""
    runs = {name: (method, Setting(n_spixels, method.pos_scales[0])) for name, method in methods.items()}
    cache, rows = NetworkCache(), []
    for idx in range(0, len(dataset), math.ceil(len(dataset) / _N_SHEET_IMAGES)):
        rows.append(("", draw_panels(check_image(dataset[idx]), runs, ALL_METRICS["asa"], cache)))
    path.parent.mkdir(exist_ok=True)
    write_sheet(path, rows, caption="")


def draw_panels(
    image: SegmentedImage, runs: Mapping[str, Run], metric: Metric, cache: NetworkCache
) -> dict[str, Panel]:
    """Draw the first annotation of an image, its extra channels, and each run, by their titles."""
    gt_labels = image.annotations[0]
    width = math.ceil(gt_labels.shape[1] / _LINES_PER_PANEL)
    panels = {"ground truth": Panel(draw_boundaries(image.image_rgb, gt_labels, width=width), image.name)}
    panels |= _draw_extra(image)
    label_maps, _ = segment_image(image, list(runs.values()), cache)
    scores = score_label_maps(label_maps, image.image_rgb, image.annotations, ["n_spixels", metric.name])
    for title, labels, (of_spixels, pairs) in zip(runs, label_maps, scores, strict=True):
        score = mean((of_spixels | pair)[metric.name] for pair in pairs)
        caption = f"{metric.symbol} {score:.4f}, {of_spixels['n_spixels']} superpixels"
        panels[title] = Panel(draw_leaks(image.image_rgb, labels, gt_labels), caption)
    return panels


def write_sheet(path: Path, rows: Sequence[tuple[str, Mapping[str, Panel]]], caption: str) -> None:
    """Write named rows of `draw_panels`, with a caption that also explains the colors."""
    save_figure(draw_sheet(rows, f"{caption}\n{_LEAKS}".strip()), path, dpi=_SHEET_DPI)


def draw_leaks(image_rgb: np.ndarray, labels: np.ndarray, gt_labels: np.ndarray) -> np.ndarray:
    """Draw superpixels over the image in pale gray, and color the pixels red that ASA counts as errors.

    These pixels lie outside the ground truth segment that their superpixel overlaps most.
    """
    spixels, segments = LabelMap(labels), LabelMap(gt_labels, with_void=True)
    majority = Pair(spixels, segments).majority
    leaks = (segments.labels != VOID) & (majority[spixels.labels] != segments.labels)
    pale = np.asarray(Image.fromarray(image_rgb).convert("L").convert("RGB")) // 2 + 128
    picture = draw_boundaries(
        pale, labels, color=_LINE_COLOR, width=round(labels.shape[1] / _LINES_PER_PANEL) or 1
    )
    picture[leaks] = _LEAK_COLOR  # Most errors are thin, so a boundary would hide them.
    return picture


def _draw_extra(image: SegmentedImage) -> dict[str, Panel]:
    """Draw the forward flow of an image, or its first extra channels, by their titles."""
    if image.extra is None:
        return {}
    height, width, n_channels = image.extra.shape
    if "flow" in image.channel_inputs:
        flow = np.nan_to_num(image.extra)
        if not flow[..., :2].any():  # The last frame of a shot has only backward flow.
            flow[..., :2] = -flow[..., 2:]
        forward = draw_flow(flow)[:height, :width]
        return {"optical flow": Panel(forward, "hue: direction, saturation: speed")}
    panels = {}
    for idx in range(min(n_channels, _MAX_SHOWN_CHANNELS)):
        values = np.ma.masked_invalid(image.extra[..., idx])
        measured = values.compressed() if values.count() else np.zeros(1)
        low, high = np.percentile(measured, (1, 99))
        if low == high:  # A small object on a constant background must stay visible.
            low, high = measured.min(), measured.max()
        colors = colormaps["viridis"](Normalize(low, high)(values), bytes=True)[..., :3]  # Holes are black.
        caption = f"{low:.4g} (violet) to {high:.4g} (yellow)" if values.count() else "missing"
        title = "extra channel" if n_channels == 1 else f"extra channel {idx + 1} of {n_channels}"
        panels[title] = Panel(colors, caption)
    return panels
