"""The tables and the summary lines that an evaluation prints.

Tables show the `titles` of the methods, which are their `display_names`. Summary lines have a stable format
for programs, and keep the keys of the methods.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import compress, product

import numpy as np

from lib.evaluation.comparisons import sign_of
from lib.evaluation.tables import (
    Row,
    error_column,
    group,
    markdown_table,
    rename,
    side_by_side,
    without_errors,
)
from lib.metrics.definitions import ALL_METRICS, REPORTED_METRICS, Metric

OBJECT_IOU = "mean_iou_foreground"

# The printed tables show these metrics, unless the user chooses others. The files contain all metrics.
MAIN_METRICS = (
    "asa",
    "boundary_recall",
    "compactness",
    "mean_iou",
    "tiny_fraction",
    "rim_fraction",
    "explained_variation",
)
_N_COMPARED_METRICS = 4  # of these in a table of differences, where each takes four columns
_N_PAPER_METRICS = 4  # of these in the first table of summary.md, besides the fraction of tiny superpixels


def choose_shown(metrics: Sequence[str], iou: str) -> tuple[list[Metric], list[Metric]]:
    """Return the metrics to print for means and for differences. The metric `iou` stands for mIoU."""
    is_default = set(metrics) == set(REPORTED_METRICS)
    names = [iou if name == "mean_iou" else name for name in (MAIN_METRICS if is_default else metrics)]
    shown = [ALL_METRICS[name] for name in dict.fromkeys(names) if name != "n_spixels"]
    return shown, shown[:_N_COMPARED_METRICS] if is_default else shown


def printed_table(
    rows: Sequence[Row], shown: Sequence[Metric], titles: Mapping[str, str], *, with_images: bool = False
) -> str:
    """Return a `markdown_table`, which shows the position scale only if a method has several."""
    has_one_scale = len(group(rows, ("method", "requested"))) == len(rows)
    hidden = {"pos_scale": None} if has_one_scale else {}
    ordered = side_by_side([{**row, **hidden} for row in rows], {})
    return markdown_table(rename(ordered, titles), shown, with_images=with_images)


def paper_table(means: Sequence[Row], shown: Sequence[Metric], titles: Mapping[str, str]) -> str:
    """Return a table of a few means, with the best value at each requested number in bold."""
    has_scales = len(group(means, ("method", "requested"))) < len(means)  # They take a column.
    tiny, shown = ALL_METRICS["tiny_fraction"], list(shown[: _N_PAPER_METRICS - has_scales])
    ious = [idx for idx, metric in enumerate(shown) if metric.name in ("mean_iou", OBJECT_IOU)]
    if ious and tiny not in shown and tiny.name in means[0]:  # Thin fragments along an object raise its IoU.
        shown.insert(ious[-1] + 1, tiny)
    rows: list[Row] = [without_errors(row) | {"seconds": None, "best": []} for row in means]
    for rivals, metric in product(group(rows, ["requested"]).values(), shown):
        if len(rivals) > 1 and metric.higher_is_better is not None:
            values = sign_of(metric) * np.round([row[metric.name] for row in rivals], 4)  # as printed
            for row in compress(rivals, values == np.fmax.reduce(values)):
                row["best"].append(metric.name)
    return printed_table(rows, shown, titles)


def summary_lines(dataset: str, means: Sequence[Row], iou: str) -> list[str]:
    """Return a line for each method, in which the metric `iou` is printed as mIoU."""
    if len({row["method"] for row in means}) < len(means):  # A sweep over settings gets only its table.
        return []
    lines = []
    for row in means:
        title = f"{dataset}:" if len(means) == 1 else f"{dataset}, {row['method']}:"
        shown = {"ASA": row.get("asa", math.nan), "mIoU": row.get(iou, math.nan)}
        values = [f"{symbol} {value:.4f}" for symbol, value in shown.items() if not math.isnan(value)]
        size = f"({row['images']} images, {row['pairs']} pairs)"
        lines.append(" ".join([title, *values, f"superpixels {row['n_spixels']:.1f}", size]))
    return lines


def difference_line(difference: Row, iou: str) -> str:
    """Return the line with the paired difference of a model from the label maps of other software."""
    values = []
    for symbol, name in {"ASA": "asa", "mIoU": iou}.items():
        if not math.isnan(difference.get(name, math.nan)):
            error = difference[error_column(name)]
            values.append(f"{symbol} {difference[name]:+.4f}" + ("" if error is None else f" ± {error:.4f}"))
    size = f"({difference['images']} images, {difference['pairs']} pairs)"
    return " ".join([f"{difference['dataset']}, {difference['method']}:", *values, size])


def explain_keys(lines: Sequence[str], titles: Mapping[str, str], iou: str) -> list[str]:
    """Return a line that relates the keys of the summary lines to the tables, if they differ."""
    renamed = [key for key in titles if any(f", {key}:" in line for line in lines)]
    meanings = [f"{key} is {titles[key]}" for key in renamed if not titles[key].endswith(key)]
    if lines and iou == OBJECT_IOU:
        meanings.append(f"mIoU is the object IoU ({ALL_METRICS[iou].symbol})")
    return [f"In the summary below, {', and '.join(meanings)}."] if meanings else []
