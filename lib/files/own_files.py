"""Recognize the files that this program has written, and that nobody has edited since."""

import json
import re
import sqlite3
import zipfile
import zlib
from contextlib import closing
from pathlib import Path

from lib.files.marks import SOFTWARE, check_seal, read_mark
from lib.files.reading import named_errors
from lib.runtime.errors import InputError, need

VIDEO_TICKS = 360_000  # per second in our overlays; a frame lasts a whole number of ticks at all common rates

# Files up to version 1.23 have no seal. These patterns match their first bytes, which editors reformat.
_UNSEALED_STARTS = {
    ".csv": rb"\xef\xbb\xbf(frame,time|image)(,(label|class|value|area\w*|n_pixels|n_objects"
    rb"|centroid_[xy]|box_\w+|mean_\d+|touches_border))+\r\n",
    ".geojson": rb'{"type": "FeatureCollection", "features": \['
    rb'(]|{"type": "Feature", "properties": {"label": \d+, "size")',
    # The figure of lifetimes, which Matplotlib draws 550 pixels high with 110 dpi.
    ".png": rb"(?s)\x89PNG.{8}IHDR.{4}\0\0\x02\x26.{13}tEXtSoftware\0Matplotlib .{40,70}pHYs\0\0\x10\xeb",
    ".svg": rb'<svg xmlns="[^>]+ stroke="yellow" stroke-width="0.5">\r?\n<path data-label=',
}
_START_BYTES = 2**16
_FEATURE_ARRAYS = ["pixel_features.npy", "spixel_features.npy", "n_base_features.npy", "labels.npy"]
_LAYER_COLUMN = re.compile(r"fid|geom|label|class|object|n_pixels|area(_\w+)?|(mean|std)_\d+")


def is_unedited(file: Path) -> bool:
    """Return True for an unedited overlay, label map, table, or file of features, outlines or annotations."""
    try:
        with named_errors(file, "output"):
            is_intact = check_seal(file)
            return _is_unsealed_output(file) if is_intact is None else is_intact
    except InputError:  # Our own files can be read.
        return False


def is_unedited_table(file: Path, first_column: str) -> bool:
    """Return True for an unedited table of the command whose tables start with this column."""
    return is_unedited(file) and file.read_bytes().startswith(f"{first_column},".encode("utf-8-sig"))


def has_unedited_layer(file: Path, layer: str) -> bool:
    """Return True if a GeoPackage lacks a layer, or holds it as it was written. Other layers are kept."""
    try:
        with closing(sqlite3.connect(f"{file.absolute().as_uri()}?immutable=1", uri=True)) as database:
            query = "SELECT description FROM gpkg_contents WHERE table_name = ? COLLATE NOCASE"
            if (found := database.execute(query, [layer]).fetchone()) is None:
                return True
            if found[0]:
                return found[0] == mark_layer(database, layer)
            # Layers up to version 1.23 have no mark.
            columns = [column[1] for column in database.execute(f"PRAGMA table_info({layer})")]
            return "n_pixels" in columns and all(map(_LAYER_COLUMN.fullmatch, columns))
    except sqlite3.Error:
        return False


def mark_layer(database: sqlite3.Connection, layer: str) -> str:
    """Return the mark of a layer of a GeoPackage, with a checksum of its rows."""
    checksum = 0
    for row in database.execute(f"SELECT * FROM {layer}"):
        checksum = zlib.crc32(repr(row).encode(), checksum)
    return f"{SOFTWARE} {checksum:08x}"


def _is_unsealed_output(file: Path) -> bool:
    """Recognize an image or a label map by its mark, and a file up to version 1.23 by its layout."""
    suffix = file.suffix.lower()
    with file.open("rb") as opened:
        if suffix in _UNSEALED_STARTS and re.match(_UNSEALED_STARTS[suffix], opened.read(_START_BYTES)):
            return True
    match suffix:
        case ".csv" | ".geojson" | ".svg":
            return False
        case ".json":  # COCO or labelme
            text = file.read_text(encoding="utf-8")
            content = json.loads(text)
            names = {each["name"] for each in content.get("categories", [])}
            names |= {each["label"] for each in content.get("shapes", [])}
            return names == {"superpixel"} and json.dumps(content) == text
        case ".npz":
            with zipfile.ZipFile(file) as archive:
                return archive.namelist() == _FEATURE_ARRAYS
        case ".zip":  # Other programs store the time of each member.
            with zipfile.ZipFile(file) as archive:
                is_timeless = all(each.date_time[0] == 1980 for each in archive.infolist())
                return is_timeless and b"\nsuperpixel:" in archive.read("labelmap.txt")
        case ".h5":
            with need("h5py", "HDF5 files need h5py").File(file, "r", locking=False) as labels:
                names = {name.partition("_")[0] for name in labels}
                return "model" in labels.attrs and names <= {"labels", "level", "leaves", "merges", "tracks"}
        case ".mp4":
            with file.open("rb") as opened, need("av", "video files need PyAV").open(opened) as container:
                return [1 / stream.time_base for stream in container.streams] == [VIDEO_TICKS]
    if (mark := read_mark(file)) in ("", SOFTWARE):
        return mark == SOFTWARE
    from lib.files.ground_truth.labels import is_unedited_output  # A plain overlay does not wait for it.

    return is_unedited_output(file)
