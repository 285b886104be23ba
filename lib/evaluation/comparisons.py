"""Paired differences between two runs on the same samples.

A *sample* is an image, or a whole video, because the frames of a video are not independent. Most of the
variance of a score comes from the samples, and cancels in their differences. The seeds of a training
run add a variance that does not cancel.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import brentq
from scipy.stats import t

from lib.datasets.base import groups_of
from lib.evaluation.seeds import average_seeds
from lib.evaluation.tables import (
    RUN,
    Row,
    deviation_column,
    error_column,
    group,
    improved_column,
    list_scores,
    mean,
    measure_errors,
    number_samples,
    standard_error,
    summarize,
)
from lib.metrics.definitions import ALL_METRICS, Metric

_MIN_P = 1e-100  # The t-quantiles of lower levels overflow.


class RunScores(NamedTuple):
    """The scores of one run on a dataset, averaged over its seeds."""

    means: Row
    rows: Sequence[Row]  # from which the means were computed
    samples: np.ndarray  # the index of the sample of each row
    metrics: Sequence[Metric]
    dataset: Any


class Comparison(NamedTuple):
    """Two runs on the same dataset."""

    ours: RunScores
    theirs: RunScores

    def to_row(self) -> Row:
        """Return the differences of the means, ours minus theirs, under a name such as "base - slic".

        Each difference gets its standard error and its p-value. If the metric has a better direction, it also
        gets the number of samples on which ours is better. A tie is not an improvement. A score that is
        undefined in either run is skipped in both.
        """
        ours, theirs = self.ours.means, self.theirs.means
        row = {name: ours[name] for name in ("dataset", *RUN, "images", "pairs") if name in ours}
        row["method"] = f"{ours['method'].removesuffix('@' + theirs['method'])} - {theirs['method']}"
        samples = self.ours.samples
        seeded = [(run, run["seeds"]) for run in (ours, theirs) if "seeds" in run]
        row["samples"] = int(samples.max()) + 1
        for metric in self.ours.metrics:
            minuend, subtrahend = (list_scores(run.rows, metric.name) for run in self)
            differences = minuend - subtrahend
            row[metric.name] = mean(differences)
            error, p = standard_error(differences, samples), None
            if error is not None:
                errors = [(error, len(np.unique(samples[~np.isnan(differences)])))]
                errors += [(run[deviation_column(metric.name)] / math.sqrt(n), n) for run, n in seeded]
                error, p = math.hypot(*(each for each, _ in errors)), p_value(row[metric.name], errors)
            row |= {error_column(metric.name): error, f"{metric.name}_p": p}
            if metric.higher_is_better is not None and not np.isnan(differences).all():
                gains = sign_of(metric) * np.bincount(samples, np.nan_to_num(differences))
                row[improved_column(metric.name)] = int(np.count_nonzero(gains > 0))
        return row


def p_value(difference: float, errors: Sequence[tuple[float, int]]) -> float:
    """Return the two-sided p-value of a difference, given standard errors with their numbers of observations.

    By the bound of Banerjee (Sankhya, 1960), a difference is significant if its square exceeds the sum of
    each squared error times the squared t-quantile of its own degrees of freedom. The p-value is the level
    at which both are equal. One error gives the paired t-test.
    """
    sizes, counts = np.array(errors).T
    if not sizes.any():
        return float(difference == 0)

    def excess(log_p: float) -> float:
        return math.hypot(*sizes * t.isf(math.exp(log_p) / 2, counts - 1)) - abs(difference)

    # The level lies between those of the t-tests with the most and the fewest degrees of freedom.
    levels = 2 * t.sf(abs(difference) / math.hypot(*sizes), counts[sizes != 0] - 1)
    low, high = np.log(np.clip([levels.min(), levels.max()], _MIN_P, 1))
    if not excess(low) > 0:
        return float(levels.min())
    return float(levels.max()) if excess(high) >= 0 else math.exp(brentq(excess, low, high))


def sign_of(metric: Metric) -> int:
    """Return the factor that makes higher values of a metric better."""
    return 1 if metric.higher_is_better else -1


def collect_runs(rows: Sequence[Row], dataset: Any, seconds: Sequence[float] = ()) -> list[RunScores]:
    """Return the scores of each run, from the rows of all images of a dataset; see `summarize`."""
    groups, _ = groups_of(dataset)
    all_means = average_seeds(summarize(rows, seconds, groups))
    metrics = [metric for name, metric in ALL_METRICS.items() if name in rows[0]]
    runs = []
    for means, own in zip(all_means, group(average_seeds(rows), RUN).values(), strict=True):
        samples = number_samples(own, groups)
        if "seeds" in means and seconds:
            means |= measure_errors(own, samples)
        runs.append(RunScores(means, own, samples, metrics, dataset))
    return runs


def compare_with(model: str, runs: Sequence[RunScores]) -> list[Comparison]:
    """Pair each run of a method with the runs of all other methods at the same requested number.

    A method with several position scales is paired at the same scale. Labels from files request no number,
    so they are paired with every run.
    """
    comparisons = []
    others = [run for run in runs if run.means["method"] != model]
    for ours in (run for run in runs if run.means["method"] == model):
        for name in dict.fromkeys(run.means["method"] for run in others):
            matching = [
                run
                for run in others
                if run.means["method"] == name and run.means["requested"] in (None, ours.means["requested"])
            ]
            same_scale = [run for run in matching if run.means["pos_scale"] == ours.means["pos_scale"]]
            comparisons.append(Comparison(ours, (same_scale or matching)[0]))
    return comparisons
