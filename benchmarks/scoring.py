"""Scoring that several benchmarks share."""

from collections.abc import Sequence
from typing import Any

from lib.evaluation.evaluate import score_images
from lib.evaluation.methods import Method, Setting
from lib.evaluation.tables import Row, summarize, to_rows


def mean_scores(runs: Sequence[tuple[Method, Setting]], dataset: Any, metrics: Sequence[str]) -> list[Row]:
    """Return a row with the mean scores of each run on a dataset, without timing it or writing files."""
    entries = score_images(runs, dataset, metrics, title="evaluation")
    return [summary for summary in summarize(to_rows(entries)) if not summary["video"]]
