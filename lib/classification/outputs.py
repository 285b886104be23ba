"""Write class masks with their overlays, and a table that measures each class in each image."""

import csv
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from scipy import ndimage

from lib.classification.classes import BACKGROUND, Classes
from lib.files.atomic import atomic_path
from lib.files.gdal import is_geotiff, read_georeference
from lib.files.geotiff import to_label_geotiff
from lib.files.images import read_place
from lib.files.marks import mark_of, written_by
from lib.files.values import read_values
from lib.outputs.drawing import draw_label_colors
from lib.outputs.writing import write_picture
from lib.postprocessing.connectivity import OUTSIDE

# A spreadsheet takes these names for a formula, a number, a date or a truth value.
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_NOT_TEXT = re.compile(rf"(?is)[=+\-@\t\r].*|(?=.*\d)([\d\s.,:/%$()e+-]|{_MONTH}|[ap]m)+|true|false")


def write_class_mask(
    indices: np.ndarray, classes: Classes, image_rgb: np.ndarray, image: Path, overlay: Path, mask: Path
) -> None:
    """Write a map (H, W) of class indices as an overlay and as a mask, whose extension is chosen here.

    The mask is a PNG file, or a TIFF file if it needs a georeference, nodata or more than 16 bits.
    """
    values = np.append(classes.values, OUTSIDE)[indices]
    is_tiff = is_geotiff(image) or not 0 <= values.min() <= values.max() < 2**16
    tinted = np.where(values == BACKGROUND, OUTSIDE, indices)
    with atomic_path(overlay) as to_overlay:
        write_picture(draw_label_colors(image_rgb, tinted, np.arange(len(classes.values))), to_overlay)
        with atomic_path(mask.with_suffix(".tif" if is_tiff else ".png")) as to:
            if is_tiff:
                to.write_bytes(to_label_geotiff(values, read_place(image)))
            else:
                pixels = values.astype(np.min_scalar_type(max(classes.values)))
                Image.fromarray(pixels).save(to, exif=written_by(mark_of(values)))


def measure_classes(indices: np.ndarray, classes: Classes, image: Path, name: str) -> list[dict[str, Any]]:
    """Return a row for each class: its area, its 4-connected objects, and its mean in each stored band."""
    stored, pixel_area = np.ma.masked_invalid(read_values(image)), read_georeference(image).pixel_area
    rows = []
    for idx, (class_name, value) in enumerate(zip(classes.names, classes.values, strict=True)):
        is_inside = indices == idx
        n_pixels = int(is_inside.sum())
        row = {"image": _as_text(name), "class": _as_text(class_name), "value": value, "n_pixels": n_pixels}
        row |= {"area": n_pixels * pixel_area, "n_objects": ndimage.label(is_inside)[1]}
        means = stored[is_inside].mean(axis=0, dtype=np.float64).tolist() if n_pixels else []
        rows.append(row | {f"mean_{band}": mean for band, mean in enumerate(means, start=1)})
    return rows


def write_table(rows: Sequence[dict[str, Any]], path: Path) -> None:
    """Write rows as CSV, with the byte order mark that Excel needs to read UTF-8."""
    with (
        atomic_path(path) as to,
        to.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file,
    ):
        writer = csv.DictWriter(file, list(dict.fromkeys(name for row in rows for name in row)))
        writer.writeheader()
        writer.writerows(rows)


def _as_text(name: str) -> str:
    return f"'{name}" if _NOT_TEXT.fullmatch(name) else name
