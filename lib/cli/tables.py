"""Relate the options for extra channels and flow to the columns of a table of samples."""

import argparse
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from lib.datasets.channels import Gap
from lib.datasets.folder import FolderDataset
from lib.datasets.table import Row, read_rows, split_cell, split_entry
from lib.files.pairing.candidates import fixed_folder, folder_of, is_pattern
from lib.files.pairing.listing import NAME
from lib.files.text import is_table
from lib.files.values import split_array_name
from lib.runtime.errors import InputError


def take_table_options(args: argparse.Namespace) -> None:
    """Set `--extra` or `--flow` from the columns of a table in `--data_root`, unless one of them is given.

    The scripts choose their model and their recipe by these options, and name the channels after them.
    """
    root = args.data_root
    if not (root and is_table(root) and root.is_file() and "extra" in args):
        return
    if args.extra is not None or getattr(args, "flow", None) is not None:
        return
    try:
        rows = list(read_rows(root).values())
    except InputError as error:
        raise InputError(f"`data_root` {root}: {error}") from error
    args.extra = _describe_sources(rows, root) or None
    has_flow = any(row["video"] or row["flow"] or row["backward_flow"] for row in rows)
    if "flow" in args and has_flow and not (args.extra or args.extra_bands):
        args.flow = []


def check_table_options(args: argparse.Namespace, dataset: FolderDataset) -> None:
    """Raise an InputError if an option names other files than the table of a dataset does.

    A command for a folder therefore also works with its table. The extra channels are put into the order of
    `--extra`, which may follow a checkpoint.
    """
    rows, sources = dataset.rows.values(), getattr(args, "extra", None) or []
    stated = _describe_sources(list(read_rows(dataset.root).values()), dataset.root) if sources else []
    if sorted(sources) == sorted(stated) and sources != stated:
        extras: Any = dataset.extras
        order = [stated.index(source) for source in sources]
        dataset.extras = [replace(each, sources=[each.sources[idx] for idx in order]) for each in extras]
    elif len(sources) != len(stated):
        text = f"names {len(sources)} sources, but the column extra of {dataset.root} has {len(stated)}"
        raise InputError(f"{text}; list the files of each image there", parameter="extra")
    roots = args.data_root, getattr(args, "val_data_root", None)
    if not all(map(is_table, filter(None, roots))):  # The options describe the folder.
        return
    files = {
        "labels": [label.file for row in rows for label in row.labels],
        "flow": [file for row in rows for file in row.flow[:2] if file],
    }
    if (
        sorted(sources) != sorted(stated) and "image" not in args
    ):  # The classifier's option is for its inputs.
        files["extra"] = [each.path for row in rows for each in row.extra if not isinstance(each, Gap)]
    for name, listed in files.items():
        given = getattr(args, name, None)
        if given and not (listed and all(_may_hold(given, file) for file in listed)):
            text = f"{' '.join(given)} differs from the files in {dataset.root}"
            raise InputError(f"{text}; omit the path, and list the files in the table", parameter=name)


def _describe_sources(rows: Sequence[Row], table: Path) -> list[str]:
    """Return a value of `--extra` for each position in the column `extra`: a file, a pattern or a folder."""
    cells = [(os.path.splitext(os.path.basename(row["image"]))[0], split_cell(row["extra"])) for row in rows]
    sources = []
    for idx in range(max(len(entries) for _, entries in cells)):
        texts = {split_entry(entries[idx])[0]: stem for stem, entries in cells if any(entries[idx : idx + 1])}
        if not texts:
            continue
        files = [os.path.split(text.replace("\\", "/")) for text in texts]
        start = os.path.realpath(table.parent)
        folders = {os.path.normpath(os.path.join(start, folder)) for folder in {each for each, _ in files}}
        names = {name.replace(stem, NAME, 1) for (_, name), stem in zip(files, texts.values(), strict=True)}
        name = names.pop() if len(names) == 1 else ""
        shared = os.path.commonpath(folders)
        kinds = {os.path.basename(folder) for folder in folders}
        if len(folders) > 1 and len(kinds) == 1:
            shared = os.path.join(shared, "**", kinds.pop())
        is_plain = os.path.splitext(name)[0] in ("", NAME) and ":" not in name
        sources.append(shared if is_plain else os.path.join(shared, name))
    return sources


def _may_hold(sources: Sequence[str], file: Path) -> bool:
    """Return True if a file is in or below one of some sources, which may be relative to any folder."""
    path = os.path.join(folder_of(file), file.name, "")
    for source, _ in map(split_array_name, sources):
        fixed = fixed_folder(source) if is_pattern(source) else source
        starts = (
            os.path.join(os.sep, each, "") for each in (os.path.normpath(fixed), os.path.realpath(fixed))
        )
        if not fixed or any(start in path for start in starts):
            return True
    return False
