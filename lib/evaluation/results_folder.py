"""The files in the folder of an evaluation. Only those that its record accounts for are ever deleted."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lib.datasets.folder import FolderDataset
from lib.evaluation.record import PICTURES, PROJECT, RECORD, EvaluationSet, read_record
from lib.files.atomic import name_failed_write
from lib.outputs.label_sheet import draw_labels
from lib.outputs.pair_table import PAIR_TABLE, write_pairs
from lib.runtime.defaults import LABEL_SHEET

logger = logging.getLogger(__name__)

JOURNAL, RESULTS = "scores.jsonl", "results.json"
_TABLES = "scores.csv", "seconds.csv", RESULTS, "summary.md", "summary.csv"
_COMPARISONS, _CURVE_MEANS = "comparisons.csv", "curve_means.csv"


def has_results(out_dir: Path, record: Mapping[str, Any]) -> bool:
    """Return True if a folder has any table of an evaluation, or a figure that this one would replace."""
    names = *_list_results(record), _COMPARISONS, _CURVE_MEANS
    return any((out_dir / name).exists() for name in names)


def has_comparisons(record: Mapping[str, Any]) -> bool:
    """Return True if the evaluation of a record writes a table of paired differences."""
    has_label_folders = any(data.get("label_folders") for data in record.get("data", {}).values())
    return len(record.get("methods", ())) > 1 or has_label_folders


def remove_results(out_dir: Path) -> None:
    """Delete the files that the evaluation in a folder wrote, except for the previews of its data."""
    for name in _list_results(read_record(out_dir)):
        (out_dir / name).unlink(missing_ok=True)


def replace_results(out_dir: Path, finished: Path) -> None:
    """Replace the evaluation in a folder with a `finished` one, whose own folder is then removed."""
    earlier = _list_results(read_record(out_dir))
    new = [name for name in _list_results(read_record(finished)) if (finished / name).exists()]
    with name_failed_write(out_dir):
        for name in set(earlier).difference(new):
            (out_dir / name).unlink(missing_ok=True)
        for name in new:
            (finished / name).replace(out_dir / name)
    remove_if_empty(finished)


def remove_if_empty(out_dir: Path) -> None:
    """Remove the folder of an evaluation, unless it still contains a file."""
    with suppress(OSError):
        (out_dir / PICTURES).rmdir()
        out_dir.rmdir()


def write_previews(out_dir: Path, sets: Sequence[EvaluationSet], *, overwrite: bool) -> None:
    """Write the table of the samples, and the preview of their ground truth.

    Without `overwrite`, existing ones are kept. They may be edited, or belong to a training run.
    """
    datasets = {each.name: each.dataset for each in sets}
    text = "kept the existing %s; `overwrite` replaces it"
    if overwrite or not (out_dir / PAIR_TABLE).exists():
        write_pairs(datasets, out_dir, are_splits=False)
    elif any(isinstance(dataset, FolderDataset) for dataset in datasets.values()):
        logger.info(text, out_dir / PAIR_TABLE)
    if overwrite or not (out_dir / LABEL_SHEET).exists():
        draw_labels(datasets, out_dir)
    else:
        logger.info(text, out_dir / LABEL_SHEET)


def _list_results(record: Mapping[str, Any]) -> list[str]:
    """Return the files that the evaluation of a record writes, relative to its folder.

    The record comes last, so that it still describes the other files if a deletion or a move is interrupted.
    """
    names = [*_TABLES] if record else []
    if has_comparisons(record):
        names.append(_COMPARISONS)
    figures = ["comparison.png"]
    if record.get("versions", {}).get(PROJECT, "") < "2.1":  # Each method had its own figure.
        figures = [f"extremes_{method}.png" for method in record.get("methods", ())]
    if len(record.get("requested", ())) > 1:
        names.append(_CURVE_MEANS)
        plots = "curves", *record.get("metrics", ())
        figures += [f"{plot}.{suffix}" for plot in plots for suffix in ("png", "svg")]
    for data in record.get("data", {}).values():
        has_networks = any("network" in each for each in data.get("label_folders", {}).values())
        of_networks = ["published.png", "published.svg"] if has_networks else []
        own = (f"{data.get('pictures')}_{figure}" for figure in figures + of_networks)
        names += [f"{PICTURES}/{name}" for name in own if Path(name).name == name]
    return [*dict.fromkeys(names), JOURNAL, RECORD]
