"""Measure the classes and the objects of an image, and write them as tables."""

import csv
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from lib.files.atomic import atomic_path
from lib.outputs.spreadsheets import as_text

Table = dict[str, Any]  # the columns for one image, each with one entry per row


def average(labels: np.ndarray, n_labels: int, maps: Mapping[str, np.ndarray]) -> Table:
    """Return the mean of the unmasked values of each map (H, W) for each label from 0, or else None."""
    columns = {}
    for name, values in maps.items():
        is_valid = (labels >= 0) & ~np.ma.getmaskarray(values)
        sums = np.bincount(labels[is_valid], np.ma.getdata(values)[is_valid], n_labels)
        columns[name] = np.ma.divide(sums, np.bincount(labels[is_valid], minlength=n_labels)).tolist()
    return columns


def write_table(tables: Mapping[str, Table], path: Path) -> None:
    """Write the rows of each named image as CSV, with the byte order mark that Excel needs to read UTF-8."""
    names = dict.fromkeys(name for table in tables.values() for name in table)
    with (
        atomic_path(path) as to,
        to.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file,
    ):
        # Programs may read the other columns by their position, so the newer ones come last.
        order = sorted(names, key=lambda name: (name == "touches_border", name.startswith("area_")))
        writer = csv.DictWriter(file, ["image", *order])
        writer.writeheader()
        for image, table in tables.items():
            for values in zip(*table.values(), strict=True):
                row = dict(zip(table, values, strict=True))
                writer.writerow(row | {"image": as_text(image), "class": as_text(row["class"])})
