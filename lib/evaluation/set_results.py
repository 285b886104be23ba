"""Average the scores of an evaluation on one dataset, and subtract its methods from each other."""

from collections.abc import Sequence
from typing import NamedTuple

from lib.evaluation.comparisons import Comparison, RunScores, collect_runs, compare_with
from lib.evaluation.methods import Method, name_models
from lib.evaluation.record import EvaluationSet
from lib.evaluation.seeds import average_seeds, number_seeds
from lib.evaluation.tables import FEWER_ERRORS, Row, summarize, summarize_videos


class SetResults(NamedTuple):
    """Everything that the tables and the figures of one dataset show."""

    set: EvaluationSet
    rows: list[Row]  # of scores.csv
    runs: list[RunScores]
    pairs: list[Comparison]  # with other methods, and then with label folders
    means: list[Row]  # of each run
    summaries: list[Row]  # the means, followed by those of each video and of each seed
    differences: list[Row]  # the evaluated method minus each other one
    folder_differences: list[Row]  # each model minus each label folder
    of_folders: list[Row]  # the means at the counts of the label folders, followed by their differences


def summarize_set(
    evaluation_set: EvaluationSet,
    methods: Sequence[Method],
    evaluated: str,
    rows: list[Row],
    folder_rows: Sequence[list[Row]],
    seconds: Sequence[float],
) -> SetResults:
    """Summarize the rows of all runs, and those of each label folder. `seconds` has the time of each run."""
    at_same_count, with_folders = [], []
    for folder, own in zip(evaluation_set.label_folders, folder_rows, strict=True):
        theirs, *models = collect_runs(own, folder.dataset)
        with_folders += [Comparison(ours, theirs) for ours in models]
        at_same_count += [run.means for run in (theirs, *models)]
    runs = collect_runs(rows, evaluation_set.dataset, seconds)
    with_methods = compare_with(evaluated, runs)

    means = name_models((run.means for run in runs), methods)
    of_videos = name_models(average_seeds(summarize_videos(rows)), methods)
    of_seeds = [row for row in number_seeds(name_models(summarize(rows), methods)) if "seed" in row]
    folder_differences = [pair.to_row() for pair in with_folders]
    for row, pair in zip(folder_differences, with_folders, strict=True):
        if their_errors := 1 - pair.theirs.means.get("asa", 1):
            row[FEWER_ERRORS] = row["asa"] / their_errors
    return SetResults(
        set=evaluation_set,
        rows=[row for own in (*folder_rows, rows) for row in own],
        runs=runs,
        pairs=with_methods + with_folders,
        means=means,
        summaries=means + of_videos + of_seeds,
        differences=name_models((pair.to_row() for pair in with_methods), methods),
        folder_differences=folder_differences,
        of_folders=name_models(at_same_count + folder_differences, methods),
    )
