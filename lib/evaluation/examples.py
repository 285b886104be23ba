"""The figure of a paper: the same images in rows, and the ground truth and each method in columns.

The rows are chosen from the scores, so only their few images are segmented again.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from lib.datasets.base import check_image, groups_of
from lib.evaluation.comparisons import Comparison, RunScores, sign_of
from lib.evaluation.figures import draw_panels, write_sheet
from lib.evaluation.methods import Method, Run, Setting, display_names, is_stored
from lib.evaluation.record import PICTURES, EvaluationSet
from lib.evaluation.seeds import method_of
from lib.evaluation.tables import group, mean
from lib.metrics.definitions import PAIR_METRICS, Metric
from lib.runtime.defaults import BASE
from lib.runtime.reuse import NetworkCache

_N_PER_KIND = 2  # typical images, and images with the largest difference in each direction
_TYPICAL, _BEST, _WORST = "typical", "best", "worst"


def write_examples(
    out_dir: Path,
    each: EvaluationSet,
    methods: Sequence[Method],
    evaluated: str,
    runs: Sequence[RunScores],
    comparisons: Sequence[Comparison],
    shown: Sequence[Metric],
) -> None:
    """Write `<file_name>_comparison.png`, at the requested number with the largest difference.

    The images are ranked by the difference between the `evaluated` method and its strongest competitor, in
    the first `shown` metric that needs ground truth. If that competitor is a label folder, all methods get
    its number of superpixels. Without a competitor, the images are ranked by their scores at the median.
    A method with several seeds is ranked by their mean, and drawn with the first one. Stored scores have
    no labels to draw.
    """
    directed = [metric for metric in shown if metric.higher_is_better is not None]
    ranking = [metric for metric in directed if metric.name in PAIR_METRICS] + directed
    if not ranking:
        return
    metric, titles = ranking[0], display_names(methods)
    methods = [
        method for method in methods if method.name == method_of(method.name) and not is_stored(method)
    ]
    folders: list[Any] = [folder for folder in each.label_folders if not is_stored(folder)]
    drawn = {method.name for method in (*methods, *folders)}
    comparisons = [pair for pair in comparisons if pair.theirs.means["method"] in drawn]
    own_runs = [run for run in runs if run.means["method"] == evaluated]
    pos_scale = own_runs[0].means["pos_scale"]
    own_runs = [run for run in own_runs if run.means["pos_scale"] == pos_scale]
    rivals = filter(None, (_find_strongest(run, comparisons, metric) for run in own_runs))

    if rival := max(rivals, key=lambda pair: abs(_measure_gain(pair, metric)), default=None):
        ours = rival.ours
        values = _score_images(ours, metric) - _score_images(rival.theirs, metric)
        first, second = (titles.get(name, name) for name in (evaluated, rival.theirs.means["method"]))
        caption = f"The images are chosen by the {metric.symbol} of {first} compared with {second}."
    else:
        ours = sorted(own_runs, key=lambda run: run.means["requested"])[len(own_runs) // 2]
        values = _score_images(ours, metric)
        caption = f"The images are chosen by their {metric.symbol}."

    images, cache, rows = list(group(ours.rows, ["image"]).values()), NetworkCache(), []
    for idx, kind in choose_examples(sign_of(metric) * values, groups_of(ours.dataset)[0]):
        image = check_image(ours.dataset[idx])
        n_spixels = ours.means["requested"] or round(images[idx][0]["n_spixels"])
        columns: dict[str, Run] = {}
        for method in sorted(methods, key=lambda method: method.name != BASE):  # as in the tables
            scale = pos_scale if pos_scale in method.pos_scales else method.pos_scales[0]
            columns[titles.get(method.name, method.name)] = method, Setting(n_spixels, scale)
        columns |= {folder.name: (folder, Setting(None)) for folder in folders if image in folder}
        rows.append((f"{kind} case", draw_panels(image, columns, metric, cache)))
    if rows:
        write_sheet(out_dir / PICTURES / f"{each.file_name}_comparison.png", rows, caption)


def choose_examples(qualities: np.ndarray, groups: Sequence[Any]) -> list[tuple[int, str]]:
    """Return the indices of typical images, of the best and of the worst ones, each with that word.

    A typical image is close to the median of the `qualities`. The images of each kind come from different
    `groups`, such as videos, as long as there are any. Images without a quality are skipped.
    """
    remaining = np.flatnonzero(~np.isnan(qualities)).tolist()
    median = np.median(qualities[remaining]) if remaining else math.nan
    costs = {_BEST: -qualities, _WORST: qualities, _TYPICAL: np.abs(qualities - median)}
    chosen: dict[str, list[int]] = {kind: [] for kind in (_TYPICAL, _BEST, _WORST)}
    for kind in _N_PER_KIND * list(costs):  # Each kind gets one image before any gets a second one.
        used = {groups[idx] for idx in chosen[kind]}
        candidates = [idx for idx in remaining if groups[idx] not in used] or remaining
        if candidates:
            chosen[kind].append(min(candidates, key=costs[kind].__getitem__))
            remaining.remove(chosen[kind][-1])
    return [(idx, kind) for kind, indices in chosen.items() for idx in indices]


def _find_strongest(ours: RunScores, comparisons: Sequence[Comparison], metric: Metric) -> Comparison | None:
    """Return the comparison in which a run, or its model at the counts of a label folder, gains the least."""

    def is_own(pair: Comparison) -> bool:
        run = pair.ours.means["method"], pair.ours.means["pos_scale"]
        at_their_count = f"{ours.means['method']}@{pair.theirs.means['method']}", ours.means["pos_scale"]
        return pair.ours is ours or run == at_their_count

    return min(filter(is_own, comparisons), key=lambda pair: _measure_gain(pair, metric), default=None)


def _measure_gain(pair: Comparison, metric: Metric) -> float:
    return sign_of(metric) * (pair.ours.means[metric.name] - pair.theirs.means[metric.name])


def _score_images(run: RunScores, metric: Metric) -> np.ndarray:
    """Return the score of each image, averaged over its annotations."""
    return np.array([mean(row[metric.name] for row in rows) for rows in group(run.rows, ["image"]).values()])
