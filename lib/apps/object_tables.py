"""Measure the classes and the objects of an image or a frame, and write them as tables."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from skimage.measure import regionprops

from lib.outputs.spreadsheets import open_table

Table = dict[str, Any]  # the columns for one image, each with one entry per row
OBJECT_COLUMNS = "label", "area", "centroid_x", "centroid_y", "box_x", "box_y", "box_width", "box_height"
_PIXEL_CENTER = 0.5  # Centroids are measured from the top left corner of the image, like boxes.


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
    with open_table(path, ["image", *names]) as write_rows:
        for image, table in tables.items():
            rows = zip(*table.values(), strict=True)
            write_rows({"image": image, **dict(zip(table, row, strict=True))} for row in rows)


def measure_objects(mask: np.ndarray) -> Iterator[dict[str, Any]]:
    """Yield the `OBJECT_COLUMNS` of each positive label of a mask (H, W), in pixels."""
    for region in regionprops(mask.astype(np.int32)):
        (y, x), (top, left, bottom, right) = np.round(np.add(region.centroid, _PIXEL_CENTER), 2), region.bbox
        values = region.label, int(region.area), x, y, left, top, right - left, bottom - top
        yield dict(zip(OBJECT_COLUMNS, values, strict=True))
