"""The journal of an evaluation, with the scores of each image and run, and the rules for resuming it."""

import json
import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lib.evaluation.methods import N_TRIES, Run, run_key
from lib.evaluation.record import CODE, CONTENTS, PICTURES, PROJECT, RECORD, read_record
from lib.evaluation.results_folder import JOURNAL, has_results, remove_if_empty, remove_results
from lib.evaluation.scoring import Entry
from lib.evaluation.tables import to_json, write_text
from lib.files.atomic import name_failed_write, prepare_out_dir
from lib.runtime.errors import InputError
from lib.runtime.ranks import is_first_rank

logger = logging.getLogger(__name__)

# These options change the scores, but appear nowhere else in the record.
READING_OPTIONS = "ignore_label", "background", "value_range", "bands"  # of the images and the ground truth
_SCORED_OPTIONS = *READING_OPTIONS, "extra_bands", "extra_missing", "frame_gap", "no_boundary_map"
_ABSENT_OPTIONS = {"options.frame_gap": "1"}  # Not every script has this option.


class Journal:
    """The scores of an evaluation so far. With a folder, each new entry is also appended to its file.

    The `record` is written with the first new entry. An extension that fails at once therefore leaves the
    earlier evaluation as it was.

    Attributes
    ----------
    scores : dict
        The scores by the name of the dataset, the index of the image, and the `run_key`.
    """

    def __init__(
        self, out_dir: Path | None, record: Mapping[str, Any], entries: Iterable[Entry] = ()
    ) -> None:
        self.out_dir, self._record, self._is_recorded = out_dir, record, False
        self.scores: dict[str, dict[int, dict[tuple, dict]]] = defaultdict(dict)
        self._image_names: dict[tuple[str, int], str] = {}
        for entry in entries:
            self._remember(entry)

    def append(self, entry: Entry) -> None:
        """Add the scores of further runs on an image."""
        self._remember(entry)
        if self.out_dir is None or not is_first_rank():
            return
        if not self._is_recorded:
            _write_record(self.out_dir, self._record)
            self._is_recorded = True
        path = self.out_dir / JOURNAL
        with name_failed_write(path), path.open("a", encoding="utf-8") as file:
            file.write(to_json(entry) + "\n")

    def list_entries(self, dataset: str, runs: Sequence[Run]) -> list[Entry]:
        """Return one entry for each image that has all runs, in the order of a single evaluation."""
        keys, entries = list(map(run_key, runs)), []
        for idx, scores in sorted(self.scores[dataset].items()):
            if all(key in scores for key in keys):
                name, ordered = self._image_names[dataset, idx], [scores[key] for key in keys]
                entries.append({"dataset": dataset, "index": idx, "image": name, "scores": ordered})
        return entries

    def _remember(self, entry: Entry) -> None:
        self._image_names[entry["dataset"], entry["index"]] = entry["image"]
        scores = self.scores[entry["dataset"]].setdefault(entry["index"], {})
        scores |= {tuple(each["run"]): each for each in entry["scores"]}


def name_part(dataset: str, label_folder: str) -> str:
    """Return the name under which a journal stores the scores at the counts of a label folder."""
    return f"{dataset}, {label_folder}"


def open_journal(out_dir: Path, record: Mapping[str, Any], *, resume: bool, overwrite: bool) -> Journal:
    """Prepare a results folder for the evaluation that a record describes, and return its journal.

    With `resume`, the journal has the earlier scores. If other code computed them, they stay untouched,
    and the journal belongs to a subfolder. `replace_results` moves its files up at the end.

    Raises `InputError` if the folder holds results, but neither `resume` nor `overwrite` is set. It is also
    raised if the results to resume are damaged, or are not a part of this evaluation.
    """
    prepare_out_dir(out_dir / PICTURES)
    unfinished = out_dir / f"unfinished_{record['versions'][PROJECT]}"
    if has_results(out_dir, record):
        if resume:
            earlier = read_record(out_dir)
            _check_extension(record, earlier, out_dir)
            _warn_of_other_versions(record["versions"], earlier.get("versions", {}), out_dir)
            if _has_same_code(record, earlier):
                return Journal(out_dir, record, _repair_journal(out_dir / JOURNAL))
            is_current = _has_same_code(record, read_record(unfinished))
            return open_journal(unfinished, record, resume=is_current, overwrite=not is_current)
        if not overwrite:
            text = f"{out_dir} already contains results: `resume` continues them, `overwrite` replaces them"
            raise InputError(text, parameter="out_dir")
        remove_results(out_dir)
        remove_results(unfinished)
        remove_if_empty(unfinished)
    _write_record(out_dir, record)
    return Journal(out_dir, record)


def _write_record(out_dir: Path, record: Mapping[str, Any]) -> None:
    write_text(out_dir / RECORD, json.dumps(record, indent=2) + "\n")


def read_entries(path: Path) -> list[Entry] | None:
    """Read a journal, without a last line that a crash has truncated. Return None if it is damaged."""
    text = path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""
    with suppress(ValueError):
        entries = [json.loads(line) for line in text.split("\n")[:-1]]
        if all(map(_is_entry, entries)):
            return entries
    return None


def _repair_journal(path: Path) -> list[Entry]:
    """Return the entries of a journal, and remove any truncated line from its file."""
    if (entries := read_entries(path)) is None:
        raise InputError(f"must be set to start again: {path} is damaged", parameter="overwrite")
    if path.exists() and not path.read_bytes().endswith(b"\n"):
        write_text(path, "".join(to_json(entry) + "\n" for entry in entries))
    return entries


def _is_entry(entry: Any) -> bool:
    match entry:
        case {"dataset": str(), "index": int(), "image": str(), "scores": [*runs]}:
            return all(map(_is_scored_run, runs))
    return False


def _is_scored_run(scores: Any) -> bool:
    match scores:
        case {
            "run": [str(), int() | None, int() | float() | None],
            "spixels": dict(),
            "pairs": list(),
            "seconds": float() | None,
        }:
            return True
    return False


def _has_same_code(record: Mapping[str, Any], earlier: Mapping[str, Any]) -> bool:
    return all(earlier.get("versions", {}).get(name) == record["versions"][name] for name in (PROJECT, CODE))


def _warn_of_other_versions(ours: Mapping[str, str], theirs: Mapping[str, str], out_dir: Path) -> None:
    if theirs.get(PROJECT) != ours[PROJECT]:
        text = "%s has scores of version %s, whose superpixels may differ, so version %s computes them again"
        logger.warning(text, out_dir, theirs.get(PROJECT, "unknown"), ours[PROJECT])
    elif theirs.get(CODE) != ours[CODE]:
        text = "the code has changed since %s was evaluated, so its scores are computed again"
        logger.warning(text, out_dir)
    else:
        for name in (name for name in ours if theirs.get(name) != ours[name]):
            text = "%s: versions.%s changed from %s to %s; the last digits of the results may differ"
            logger.warning(text, out_dir, name, theirs.get(name), ours[name])


def _check_extension(record: Mapping[str, Any], earlier: Mapping[str, Any], out_dir: Path) -> None:
    """Raise `InputError` unless a record has all runs of an earlier one, with the settings of their scores.

    Other settings, such as the number of workers and the location of the data, may differ.
    """
    if not earlier:
        message = f"must be set to start again: {out_dir / RECORD} is not a readable record of the results"
        raise InputError(message, parameter="overwrite")
    ours = json.loads(json.dumps(record))
    if names := ", ".join(run for run in _list_runs(earlier) if run not in _list_runs(ours)):
        message = f"{out_dir} contains another run, which also has {names}; give all of these again to extend"
        raise InputError(f"{message} it, or choose another folder", parameter="out_dir")

    # Further methods and label folders have no scores yet, so they cannot contradict any.
    ours["methods"] = {name: ours["methods"][name] for name in earlier.get("methods", {})}
    for name, data in ours["data"].items():
        known = earlier.get("data", {}).get(name, {}).get("label_folders", {})
        data["label_folders"] = {
            key: each for key, each in data.get("label_folders", {}).items() if key in known
        }
    settings, earlier_settings = (_ABSENT_OPTIONS | _list_settings(each) for each in (ours, earlier))
    # Other code may record fewer settings, and none of its scores is kept.
    for name in settings | earlier_settings if _has_same_code(ours, earlier) else earlier_settings:
        if settings.get(name) != earlier_settings.get(name):
            change = _describe_change(name, earlier_settings.get(name, "unset"), settings.get(name, "unset"))
            message = f"{out_dir} contains another run: {change}; choose another folder, or set `overwrite`"
            raise InputError(message, parameter="out_dir")


def _describe_change(name: str, earlier: Any, value: Any) -> str:
    """Say how a setting of `_list_settings` has changed."""
    dataset, _, kind = name.removeprefix("data.").partition(f".{CONTENTS}.")
    if kind:
        return f"the files with the {kind} of {dataset} have changed"
    if name.endswith("sha256"):
        return f"the files of {name.partition('.')[2].rpartition('.')[0]} have changed"
    values = f"is {earlier}, not {value}"
    return f"{name} {values if len(values) < 200 else 'differs'}"


def _list_runs(record: Mapping[str, Any]) -> list[str]:
    """Return the methods and the settings to which an evaluation can add others, as a message names them."""
    runs = [f"{count} superpixels" for count in record.get("requested", ())]
    for name, method in record.get("methods", {}).items():
        scales = method.get("pos_scales", ())
        runs += [name if scale is None else f"{name} at a position scale of {scale:g}" for scale in scales]
    return runs + [name for data in record.get("data", {}).values() for name in data.get("label_folders", ())]


def _list_settings(record: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the settings that all scores of a record depend on, by keys such as "data.cells.images"."""
    settings: dict[str, Any] = {}
    for name, value in record.items():
        if prefix == "options.":
            if name in _SCORED_OPTIONS:
                settings[f"{prefix}{name}"] = str(value)
        elif not prefix and name in ("protocol", "versions", "requested"):
            continue
        elif isinstance(value, dict):
            settings |= _list_settings(value, f"{prefix}{name}.")
        elif name not in ("pos_scales", N_TRIES):
            settings[f"{prefix}{name}"] = value
    return settings
