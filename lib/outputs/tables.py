"""Measure the classes and the objects of an image or a frame, and write them as tables."""

import csv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from skimage.measure import regionprops

from lib.files.atomic import atomic_path
from lib.outputs.spreadsheets import as_text

Table = dict[str, Any]  # the columns for one image, each with one entry per row
OBJECT_COLUMNS = "label", "area", "centroid_x", "centroid_y", "box_x", "box_y", "box_width", "box_height"


def average(labels: np.ndarray, n_labels: int, maps: Mapping[str, np.ndarray]) -> Table:
    """Return the mean of the unmasked values of each map (H, W) for each label from 0, or else None."""
    columns = {}
    for name, values in maps.items():
        is_valid = (labels >= 0) & ~np.ma.getmaskarray(values)
        sums = np.bincount(labels[is_valid], np.ma.getdata(values)[is_valid], n_labels)
        columns[name] = np.ma.divide(sums, np.bincount(labels[is_valid], minlength=n_labels)).tolist()
    return columns


def write_table(tables: Mapping[str, Table], path: Path) -> None:
    """Write the rows of each named image as CSV."""
    names = dict.fromkeys(name for table in tables.values() for name in table)
    with open_table(path, ["image", *names]) as writer:
        for image, table in tables.items():
            for values in zip(*table.values(), strict=True):
                row = dict(zip(table, values, strict=True))
                writer.writerow(row | {"image": as_text(image), "class": as_text(row["class"])})


@contextmanager
def open_table(path: Path, columns: Sequence[str]) -> Iterator[csv.DictWriter]:
    """Open a CSV file, with the byte order mark that Excel needs to read UTF-8."""
    with (
        atomic_path(path) as to,
        to.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file,
    ):
        writer = csv.DictWriter(file, columns)
        writer.writeheader()
        yield writer


def measure_objects(mask: np.ndarray) -> Iterator[dict[str, Any]]:
    """Yield the `OBJECT_COLUMNS` of each positive label of a mask (H, W), in pixels."""
    for region in regionprops(mask.astype(np.int32)):
        (y, x), (top, left, bottom, right) = np.round(region.centroid, 2), region.bbox
        values = region.label, int(region.area), x, y, left, top, right - left, bottom - top
        yield dict(zip(OBJECT_COLUMNS, values, strict=True))
