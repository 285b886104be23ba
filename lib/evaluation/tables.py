"""Build the tables of an evaluation: Markdown for reading, and CSV and JSON for programs.

A row is a dict. A row of `scores.csv` holds the scores of one label map against one annotation. Its columns
are the dataset, the image, the method, the requested number, the position scale, the index of the annotation,
the number of annotations, and the metrics. Metrics that need no annotation are repeated in all rows of an
image. All other tables average groups of these rows.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy.integrate import trapezoid

from lib.files.atomic import atomic_path
from lib.metrics.definitions import ALL_METRICS, PAIR_METRICS, SPIXEL_METRICS, Metric
from lib.outputs.spreadsheets import is_empty, open_table
from lib.runtime.defaults import BASE, SHIPPED_WEIGHTS

Row = dict[str, Any]

WITH_ERRORS = ("asa", "mean_iou_foreground")  # The means of these metrics get a standard error.

CURVE = ("method", "pos_scale")  # These columns identify a curve.
RUN = ("method", "requested", "pos_scale")  # These columns identify a run, which is one point of a curve.

COUNT_RANGE = (100, 1000)  # Curves are averaged over this range of measured superpixels.
_SAME_SPAN = 0.9  # If all curves share this fraction of their counts, their own means are skipped as repeats.

SIGNIFICANCE_LEVEL = 0.05  # A difference is significant if its two-sided p-value is lower.
DIFFERENCE_TITLE = "Paired differences"
SAME_COUNT_TITLE = "At the same number of superpixels in each image"
FEWER_ERRORS = "fewer_errors"  # the fraction of the other method's mislabeled pixels that a difference saves

_TEXT_COLUMNS = ("video", "method", "model", "weights")  # These columns are aligned to the left.
_BETTER = "better"  # the title of an `improved_column`
_FORMATS = {"pos_scale": "g", "from": ".1f", "to": ".1f", "n_spixels": ".1f", "n_labels": ".1f"}
_FORMATS[FEWER_ERRORS] = ".1%"


def error_column(metric: str) -> str:
    """Return the name of the column with the standard error of a metric."""
    return f"{metric}_error"


def deviation_column(metric: str) -> str:
    """Return the name of the column with the standard deviation of a metric over the seeds."""
    return f"{metric}_sd"


def improved_column(metric: str) -> str:
    """Return the name of the column with the number of samples on which a difference is an improvement."""
    return f"{metric}_improved"


def group(rows: Iterable[Row], columns: Sequence[str]) -> dict[tuple, list[Row]]:
    """Group rows by the values of columns, in the order of their first occurrence."""
    groups: dict[tuple, list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[name] for name in columns), []).append(row)
    return groups


def mean(values: Iterable[float]) -> float:
    """Return the mean of the values that are not NaN; NaN if none is left."""
    kept = [value for value in values if not math.isnan(value)]
    return float(np.mean(kept)) if kept else math.nan


def score_groups(rows: Iterable[Row], metric: str, groups: Iterable[Any]) -> list[float]:
    """Return the mean of a metric in each group, such as a video. `groups` has one entry per image."""
    scene_scores: dict[Any, list[float]] = {}
    for key, image_rows in zip(groups, group(rows, ["image"]).values(), strict=True):
        scene_scores.setdefault(key, []).append(mean(row[metric] for row in image_rows))
    return [mean(values) for values in scene_scores.values()]


def list_scores(rows: Iterable[Row], metric: str) -> np.ndarray:
    """Return the score in each row of a run. A metric that needs no annotation counts once per image."""
    is_repeated = metric in SPIXEL_METRICS
    return np.array([math.nan if is_repeated and row.get("annotation") else row[metric] for row in rows])


def number_samples(rows: Sequence[Row], groups: Iterable[Any]) -> np.ndarray:
    """Return the index of the sample of each row of a run. `groups` has the sample of each image."""
    sample_of = dict(zip(dict.fromkeys(row["image"] for row in rows), groups, strict=True))
    numbers = {key: idx for idx, key in enumerate(dict.fromkeys(sample_of.values()))}
    return np.array([numbers[sample_of[row["image"]]] for row in rows])


def standard_error(scores: Sequence[float] | np.ndarray, samples: np.ndarray | None = None) -> float | None:
    """Return the standard error of the mean of the scores that are not NaN, or None for a single sample.

    `samples` has the index of the independent sample of each score, such as its video. By default, each score
    is a sample. If all samples have equally many scores, the result is the usual error of their means.
    """
    is_known = ~np.isnan(scores)
    samples = np.arange(len(scores)) if samples is None else samples
    _, indices, counts = np.unique(samples[is_known], return_inverse=True, return_counts=True)
    if len(counts) < 2:
        return None
    means, weights = np.bincount(indices, np.compress(is_known, scores)) / counts, counts / counts.sum()
    # The cluster-robust variance allows long videos to vary more than short ones. If a few videos have most
    # of the weight, it is far too small, because the mean follows them. The pooled variance then takes over.
    robust = len(counts) / (len(counts) - 1) * np.sum((weights * (means - weights @ means)) ** 2)
    pooled = np.var(means, ddof=1) * np.sum(weights**2)
    return math.sqrt(max(robust, pooled))


def to_rows(entries: Iterable[Mapping[str, Any]]) -> list[Row]:
    """Convert journal lines, each with the scores of one image, to rows.

    If images share a name, the later ones get a number, as in "cat (2)".
    """
    rows = []
    names: Counter[str] = Counter()
    for entry in entries:
        names[entry["image"]] += 1
        number = names[entry["image"]]
        image = entry["image"] if number == 1 else f"{entry['image']} ({number})"
        for scores in entry["scores"]:
            for idx, pair in enumerate(scores["pairs"]):
                row = {"dataset": entry["dataset"], "image": image}
                row |= dict(zip(RUN, scores["run"], strict=True))
                row |= {"annotation": idx, "annotations": len(scores["pairs"])}
                for name, value in {**scores["spixels"], **pair}.items():
                    row[name] = math.nan if value is None else value
                rows.append(row)
    return rows


def summarize(rows: Sequence[Row], seconds: Sequence[float] = (), groups: Sequence[Any] = ()) -> list[Row]:
    """Return the mean scores of each run on a dataset.

    Metrics are averaged over the pairs of image and annotation, or over the images if they need no
    annotation. `<metric>_worst` takes the worst annotation of each image, and averages over the images. NaN
    values are skipped. For example, the mean IoU without segment 0 is NaN if an annotation has no other
    segment.

    `seconds` holds the time of each run, and `groups` the independent sample of each image. If both are
    given, the means get their time, and standard errors over the groups.
    """
    runs = list(group(rows, RUN).values())
    summaries = [_summarize_run(run_rows, video="") for run_rows in runs]
    for summary, median, run_rows in zip(summaries, seconds, runs, strict=False):
        summary |= {"seconds": median, **measure_errors(run_rows, number_samples(run_rows, groups))}
    return summaries


def measure_errors(rows: Sequence[Row], samples: np.ndarray) -> Row:
    """Return the standard errors of the means of a run, given the sample of each of its rows."""
    names = [name for name in WITH_ERRORS if name in rows[0]]
    return {error_column(name): standard_error(list_scores(rows, name), samples) for name in names}


def summarize_videos(rows: Sequence[Row]) -> list[Row]:
    """Return the mean scores of each run on each video, which is any folder in the name of an image."""
    frames = [{**row, "video": row["image"].rpartition("/")[0]} for row in rows if "/" in row["image"]]
    return [_summarize_run(each, video) for (video, *_), each in group(frames, ("video", *RUN)).items()]


def _summarize_run(rows: Sequence[Row], video: str) -> Row:
    first, images = rows[0], list(group(rows, ["image"]).values())
    summary = {"dataset": first["dataset"], "video": video, **{name: first[name] for name in RUN}}
    summary |= {"images": len(images), "pairs": len(rows), "seconds": None}
    for name in SPIXEL_METRICS:
        if name in first:
            summary[name] = mean(image[0][name] for image in images)
    present = [metric for name, metric in PAIR_METRICS.items() if name in first]
    for metric in present:
        summary[metric.name] = mean(row[metric.name] for row in rows)
    for metric in present:
        pick = np.fmin if metric.higher_is_better else np.fmax  # Both functions ignore NaN.
        worst = [float(pick.reduce([row[metric.name] for row in image])) for image in images]
        summary[f"{metric.name}_worst"] = mean(worst)
    return summary


def average_curves(runs: Sequence[Row]) -> tuple[list[Row], list[Row]]:
    """Average each metric over the measured number of superpixels, with linear interpolation.

    Returns two lists of rows. The first averages each curve over the part of `COUNT_RANGE` that it covers.
    The second averages over the part that all curves cover. Curves are never extrapolated, so a single point
    is skipped.
    """
    covered = []
    for curve_rows in group(runs, CURVE).values():
        points = sorted(curve_rows, key=lambda run: run["n_spixels"])
        low, high = max(COUNT_RANGE[0], points[0]["n_spixels"]), min(COUNT_RANGE[1], points[-1]["n_spixels"])
        if low < high:
            covered.append((points, low, high))
    own = [_average_curve("own", *each) for each in covered]
    low = max((row["from"] for row in own), default=0)
    high = min((row["to"] for row in own), default=0)
    common = [_average_curve("common", points, low, high) for points, _, _ in covered] if low < high else []
    return own, common


def _average_curve(name: str, points: Sequence[Row], low: float, high: float) -> Row:
    """Average the metrics of a curve from `low` to `high` superpixels; `name` labels this range."""
    counts = np.array([point["n_spixels"] for point in points])
    knots = np.array([low, *counts[(counts > low) & (counts < high)], high])
    average = {"dataset": points[0]["dataset"], "range": name, "method": points[0]["method"]}
    average |= {"pos_scale": points[0]["pos_scale"], "from": float(low), "to": float(high)}
    for metric in ALL_METRICS:
        if metric in points[0] and metric != "n_spixels":
            values = np.interp(knots, counts, [point[metric] for point in points])
            average[metric] = float(trapezoid(values, knots) / (high - low))
    return average | {"model": points[0].get("model")}


def side_by_side(runs: Sequence[Row], weights: Mapping[str, str]) -> list[Row]:
    """Sort runs by their requested number, with the base model first, and add the `weights` of each."""
    named = [{**run, "weights": None if "seeds" in run else weights.get(run["method"])} for run in runs]
    named.sort(key=lambda run: run["method"].removesuffix("_tracked") != BASE)
    return sorted(named, key=lambda run: run["requested"] or 0)  # Labels from files have no such number.


def rename(rows: Iterable[Row], names: Mapping[str, str]) -> list[Row]:
    """Return rows whose methods have their `display_names`, also in "base - slic" and "base@seal".

    These names identify the model, so its own column is cleared.
    """
    renamed = []
    for row in rows:
        parts = re.split("(@| - )", row["method"])
        renamed.append({**row, "method": "".join(names.get(part, part) for part in parts), "model": None})
    return renamed


def markdown_table(rows: Sequence[Row], metrics: Collection[Metric], *, with_images: bool = False) -> str:
    """Return a Markdown table of runs, curves or differences, without empty columns.

    A metric is followed by its standard error, the samples that improve and its p-value, if the rows have
    these. An entry "best" names metrics to print in bold. `with_images` adds the number of images.
    """
    titles = {name: name for name in (*_TEXT_COLUMNS, "seeds", "pos_scale", "from", "to", "requested")}
    if with_images:
        titles["images"] = "images"
    titles["n_spixels"] = "measured"
    signed = {"n_spixels", *(metric.name for metric in metrics)}  # in a difference
    for metric in metrics:
        titles |= {metric.name: metric.symbol, error_column(metric.name): "±"}
        titles |= {improved_column(metric.name): _BETTER, f"{metric.name}_p": "p"}
        if metric.name == "asa":
            titles[FEWER_ERRORS] = "fewer errors"
    titles["seconds"] = "s/image"
    columns = []
    for name, title in titles.items():
        cells = [title, *(_format_cell(row, name, title, is_signed=name in signed) for row in rows)]
        if not any(cells[1:]):
            continue
        width = max(3, *map(len, cells))
        align, end_of_rule = (str.ljust, "-") if name in _TEXT_COLUMNS else (str.rjust, ":")
        cells.insert(1, align(end_of_rule, width, "-"))
        columns.append([align(cell, width) for cell in cells])
    table = "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
    return "\n\n".join([table, *_explain_errors(rows)])


def _format_cell(row: Row, name: str, title: str, *, is_signed: bool) -> str:
    value, deviation = row.get(name, math.nan), row.get(deviation_column(name))
    if is_empty(value):
        return ""
    if title == "p":
        return "<0.001" if value < 0.001 else f"{value:.3f}"
    sign = "+" if is_signed and "samples" in row else ""
    style = sign + _FORMATS.get(name, ".4f") if isinstance(value, float) else ""
    cell = f"{value}/{row['samples']}" if title == _BETTER else format(value, style)
    if name != "n_spixels" and not is_empty(deviation):
        cell += f" ± {deviation:{style}}"
    return f"**{cell}**" if name in row.get("best", ()) else cell


def _explain_errors(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines below a table that say what its errors cover."""
    if any("seeds" in row for row in rows):
        yield "After a mean, ± gives its standard deviation over the seeds."
    if any("samples" not in row and row.get(error_column(name)) for row in rows for name in WITH_ERRORS):
        yield "The column ± is the standard error over the images, or over the videos."
    if any("samples" in row for row in rows):
        yield f"The column ± is the standard error. A difference is significant if p < {SIGNIFICANCE_LEVEL}."
    if single := dict.fromkeys(name for row in rows for name in row.get("one_seed", ())):
        yield f"The error covers only the images for these methods, which have one seed: {'; '.join(single)}"


def without_errors(row: Row) -> Row:
    """Return the means of a run without their standard errors."""
    return {name: value for name, value in row.items() if name not in map(error_column, WITH_ERRORS)}


def write_tables(
    out_dir: Path,
    record: Mapping[str, Any],
    rows: list[Row],
    summaries: list[Row],
    weights: Mapping[str, str],
    titles: Mapping[str, str],
    comparisons: Sequence[Row],
    main_tables: Mapping[str, Mapping[str, str]],
) -> None:
    """Write the scores, times and summaries as CSV, tables in Markdown, and the summaries as JSON.

    `comparisons` are the paired differences, and the means of the runs at the counts of label folders. The
    page of each dataset starts with its `main_tables`, and names all methods by their `titles`.
    """
    metrics = [ALL_METRICS[name] for name in ALL_METRICS if name in record["metrics"] and name != "n_spixels"]
    pair_metrics = {metric.name: metric for metric in metrics if metric.name in PAIR_METRICS}
    means = [row for row in summaries if not row["video"] and "seed" not in row]
    pages, all_curves = {}, []
    for (dataset,), dataset_rows in group(means, ["dataset"]).items():
        runs = side_by_side(dataset_rows, weights)
        worst = [run | {name: run[f"{name}_worst"] for name in pair_metrics} for run in runs]
        worst = _without(map(without_errors, worst), *map(deviation_column, pair_metrics))
        own, common = average_curves(dataset_rows)
        all_curves += own + common
        videos = [row for row in summaries if row["video"] and row["dataset"] == dataset]
        has_choice = any(run["pairs"] > run["images"] for run in runs)
        spans = [row["to"] - row["from"] for row in own + common]
        is_alike = bool(common) and min(spans) > _SAME_SPAN * max(spans)
        parts = {
            "All metrics": runs,
            "Worst annotation of each image": worst if pair_metrics and has_choice else [],
            "Means over the counts that all curves cover": common,
            "Means over each curve's own part of {} to {}".format(*COUNT_RANGE): [] if is_alike else own,
            "Videos": videos if len(group(videos, ["video"])) > 1 else [],
        }
        tables = dict(main_tables[dataset])
        for title, part in parts.items():
            shown = pair_metrics.values() if part is worst else metrics
            tables[title] = markdown_table(rename(part, titles), shown)
        pages[dataset] = f"{dataset_rows[0]['images']} images, {dataset_rows[0]['pairs']} pairs", tables
    seconds = [{name: row[name] for name in ("dataset", *RUN, "seconds")} for row in means]
    write_csv(out_dir / "scores.csv", rows)
    write_csv(out_dir / "seconds.csv", seconds)
    if all_curves:
        write_csv(out_dir / "curve_means.csv", _without(all_curves, "model"))
    write_summary(out_dir, "", record, pages, metrics, summaries, comparisons, curve_means=all_curves)


def _without(rows: Iterable[Row], *columns: str) -> list[Row]:
    """Return rows without some columns."""
    return [{name: value for name, value in row.items() if name not in columns} for row in rows]


def write_summary(
    out_dir: Path,
    prefix: str,
    record: Mapping[str, Any],
    pages: Mapping[str, tuple[str, Mapping[str, str]]],
    metrics: Iterable[Metric],
    summaries: Sequence[Row],
    comparisons: Sequence[Row],
    **more: Any,
) -> None:
    """Write `summary.md`, `summary.csv`, any `comparisons.csv` and `results.json`, each with `prefix`.

    `pages` maps each dataset to a description of its size, and to its tables by their titles. Empty tables
    are skipped. The JSON file holds the record, the summaries, the comparisons and the entries of `more`.
    """
    page, options, notes = [], record.get("options", {}), ""
    if options.get("frame_gap", "1") != "1":
        notes += f", with `--frame_gap {options['frame_gap']}`"
    if options.get("no_boundary_map") == "True":
        notes += ", with `--no_boundary_map`"
    for dataset, (size, tables) in pages.items():
        page += [f"# {dataset}", size + notes]
        page += [f"## {title}\n\n{table}" for title, table in tables.items() if table]
    page.append(", ".join(f"{metric.symbol}: {metric.title}" for metric in metrics))
    write_text(out_dir / f"{prefix}summary.md", "\n\n".join(page) + "\n")
    rows = list(map(without_errors, summaries))
    # Seeds name their checkpoints. So do pretrained models, because the key "base" could be taken for one.
    needs_model = any(row.get("model") in SHIPPED_WEIGHTS or "seed" in row for row in rows)
    write_csv(out_dir / f"{prefix}summary.csv", rows if needs_model else _without(rows, "model"))
    content = {**record, "summaries": summaries, **more}
    if comparisons:
        write_csv(out_dir / f"{prefix}comparisons.csv", _without(comparisons, "model", "one_seed"))
        content["comparisons"] = comparisons
    write_text(out_dir / f"{prefix}results.json", to_json(content, indent=2) + "\n")


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically."""
    with atomic_path(path) as temporary:
        temporary.write_text(text, encoding="utf-8")


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    """Write rows with numbers in full precision; None, NaN and missing values become empty cells."""
    columns = list(dict.fromkeys(name for row in rows for name in row))
    with atomic_path(path) as temporary, open_table(temporary, columns, is_for_programs=True) as write_rows:
        write_rows(rows)


def to_json(value: Any, *, indent: int | None = None) -> str:
    """Return plain values as JSON, with null for NaN, which JSON lacks."""
    without_nan = json.loads(json.dumps(value), parse_constant=lambda name: None)
    return json.dumps(without_nan, indent=indent)
