"""Compare with the model of an earlier evaluation, whose scores are read instead of computed.

A method that `is_stored` has `match` and `read_scores` instead of `segment`. The published networks in
`published.py` are such methods too.
"""

import logging
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from lib.checkpoints.weights import file_sha256
from lib.datasets.base import printable_name
from lib.datasets.folder import FolderDataset
from lib.evaluation.changed_masks import find_changed_mask
from lib.evaluation.journal import READING_OPTIONS, Journal, name_part, read_entries
from lib.evaluation.methods import Run, Setting, is_stored, run_key
from lib.evaluation.record import CONTENTS, PROJECT, RECORD, read_record
from lib.evaluation.results_folder import JOURNAL, RESULTS
from lib.evaluation.seeds import method_of
from lib.metrics.definitions import PAIR_METRICS, SPIXEL_METRICS
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

_FIRST_VERSION = 2, 4  # Earlier versions read some ground truth differently.


def is_evaluation(folder: Path) -> bool:
    """Return True if a folder holds an evaluation, which may be unfinished or damaged."""
    return any((folder / name).exists() for name in (RECORD, JOURNAL))


def open_stored_models(name: str, folder: Path, chosen_name: str | None) -> list[StoredModel]:
    """Return each seed of the evaluated model in a folder. Raises `InputError` unless it is complete."""
    started, record = read_record(folder), read_record(folder, RESULTS)
    # The results are written last, so they also fall behind the record while an evaluation is extended.
    is_finished = all(started.get(key) == record.get(key) for key in ("methods", "data", "requested"))
    entries = read_entries(folder / JOURNAL)
    if not (record.get("methods") and is_finished and entries):
        raise InputError(f"{folder} is unfinished or damaged; complete it with `resume`", parameter="compare")
    if _read_version(record) < _FIRST_VERSION:
        text = "is older than version 2.4.0, which reads some ground truth differently; evaluate it again"
        raise InputError(f"{folder} {text}", parameter="compare")
    # All other methods were subtracted from the evaluated one.
    differences = [row["method"] for row in record.get("comparisons", ()) if row["requested"]]
    evaluated = differences[0].partition(" - ")[0] if differences else next(iter(record["methods"]))
    keys = sorted(key for key in record["methods"] if method_of(key) == method_of(evaluated))
    journal = Journal(None, record, entries)
    return [StoredModel(name, folder, chosen_name, key, record, journal) for key in keys]


def _read_version(record: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the major and the minor version that wrote a record."""
    return tuple(map(int, re.findall(r"\d+", record.get("versions", {}).get(PROJECT, ""))))[:2]


def copy_stored_scores(
    journal: Journal, part: str, runs: Sequence[Run], dataset: Any, metrics: Sequence[str]
) -> None:
    """Add these metrics of the stored runs to a part of the journal, unless it has them already."""
    for method, setting in (run for run in runs if is_stored(run[0])):
        key = run_key((method, setting))
        for idx, scores in enumerate(method.read_scores(part, setting)):
            if key not in journal.scores[part].get(idx, ()):
                spixels = _select(scores["spixels"], SPIXEL_METRICS, ["n_spixels", *metrics])
                pairs = [_select(pair, PAIR_METRICS, metrics) for pair in scores["pairs"]]
                copied = {"run": key, "spixels": spixels, "pairs": pairs, "seconds": scores["seconds"]}
                name = printable_name(dataset.name_of(dataset.image_files[idx]))
                journal.append({"dataset": part, "index": idx, "image": name, "scores": [copied]})


def _select(scores: Mapping[str, Any], kind: Collection[str], metrics: Sequence[str]) -> dict[str, Any]:
    return {name: scores[name] for name in metrics if name in kind}


class StoredModel:
    """The scores of a checkpoint, which has the name `key` in the `record` and the `journal` of a folder."""

    is_stored, with_extra = True, False

    def __init__(
        self, name: str, folder: Path, chosen_name: str | None, key: str, record: dict, journal: Journal
    ) -> None:
        self.name, self.weights, self.chosen_name = name, folder, chosen_name
        self.is_composite = "comp_model_weights" in record.get("options", {})
        settings, checksum = record["methods"][key], file_sha256(folder / JOURNAL)
        self.pos_scales = settings["pos_scales"]
        # A model without a network has no checkpoint, so its scores identify it.
        self.description = {"sha256": checksum, **settings, "scores_sha256": checksum}
        self.description["versions"] = record["versions"]
        self._key, self._record, self._journal = key, record, journal
        # For each part of the new journal: the stored part, the key in it, and its number of images.
        self.parts: dict[str, tuple[str, str, int]] = {}

    def match(self, record: Mapping[str, Any], datasets: Mapping[str, Any]) -> None:
        """Find the scores for the record and the datasets of an evaluation, or raise `InputError`."""
        for name in READING_OPTIONS:
            theirs, ours = (each.get("options", {}).get(name, "unset") for each in (self._record, record))
            if theirs != ours:
                self._reject(f"was evaluated with `{name}` {theirs}, not {ours}")
        for kind, noun in (("requested", "these numbers of superpixels"), ("metrics", "these metrics")):
            if lacking := [each for each in record[kind] if each not in self._record[kind]]:
                has = " ".join(map(str, self._record[kind]))
                self._reject(f"lacks {noun}: {' '.join(map(str, lacking))}; it has {has}")
        for name, data in record["data"].items():
            stored_name = self._find_dataset(name, data)
            self._check_masks(datasets[name])
            self.parts[name] = stored_name, self._key, data["images"]
            stored_folders = self._record["data"][stored_name].get("label_folders", {})
            known = {_identify_labels(each): folder for folder, each in stored_folders.items()}
            unknown = []
            for folder, labels in data.get("label_folders", {}).items():
                if stored := known.get(_identify_labels(labels)):
                    part = name_part(stored_name, stored), f"{self._key}@{stored}", labels["images"]
                    self.parts[name_part(name, folder)] = part
                else:
                    unknown.append(folder)
            if unknown:
                text = "%s has no scores at the counts of %s, because it was evaluated without them"
                logger.warning(text, self.weights, ", ".join(unknown))

    def read_scores(self, part: str, setting: Setting) -> list[dict[str, Any]]:
        """Return the scores of each image in a part of the journal, in the form of an `Entry`."""
        stored_part, key, n_images = self.parts[part]
        images, found = self._journal.scores[stored_part], []
        for idx in range(n_images):
            scores = images.get(idx, {}).get((key, *setting))
            if scores is None or not _has_metrics(scores, self._record["metrics"]):
                self._reject(f"is damaged: {JOURNAL} lacks scores of {stored_part}")
            found.append(scores)
        return found

    def _find_dataset(self, name: str, data: Mapping[str, Any]) -> str:
        """Return the stored name of the dataset with the same images and ground truth."""
        stored = self._record["data"]
        for kind in ("images", "ground truth"):
            checksum = data[CONTENTS][kind]
            same = {key: each for key, each in stored.items() if each.get(CONTENTS, {}).get(kind) == checksum}
            if not same:
                sizes = ", ".join(f"{each['images']} images of {key}" for key, each in stored.items())
                self._reject(f"has {sizes}, but not the same {kind} as the {data['images']} of {name}")
            stored = same
        return next(iter(stored))

    def _check_masks(self, dataset: Any) -> None:
        """Raise `InputError` if the version of the folder read the same files as other ground truth."""
        may_differ = _read_version(self._record) == (2, 4) and isinstance(dataset, FolderDataset)
        if may_differ and (mask := find_changed_mask(dataset)):
            self._reject(f"comes from version 2.4, which read {mask} differently; evaluate it again")

    def _reject(self, problem: str) -> NoReturn:
        raise InputError(f"{self.weights} {problem}", parameter="compare")


def _has_metrics(scores: Mapping[str, Any], metrics: Sequence[str]) -> bool:
    """Return True if each annotation has a number for each metric. None stands for NaN."""
    rows = [scores["spixels"] | pair for pair in scores["pairs"]]
    return all(isinstance(row.get(name, ""), int | float | None) for row in rows for name in metrics)


def _identify_labels(description: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the checksums of a label folder or of a published network, which may have been renamed."""
    return tuple(value for name, value in description.items() if name.endswith("sha256"))
