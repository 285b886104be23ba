"""Read measurements of pixels, such as depth, from images and from files of arrays."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from lib.files.images import DEFAULT_READER, ImageReader
from lib.files.reading import named_errors
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError, need

ARRAY_SUFFIXES = (".npy", ".npz", ".mat", ".h5", ".hdf5", ".exr")

_MAX_MATRIX_SIDE = 4  # Camera matrices are not larger.

# Names of the array that is read from a file with several, the more specific pattern first.
_DEPTH_NAMES = (
    r"(.*[./])?(depths?|z)",
    r".*(depth|(?<![a-z])disp(arit(y|ies))?(?![a-z]))(?!.*(conf|mask|valid)).*",
)


def split_array_name(source: str) -> tuple[str, str | None]:
    """Split a path such as `scene.npz:depth`, or `folder:depth`, into the path and the name of an array."""
    path, _, name = source.rpartition(":")
    is_path = path.lower().endswith(ARRAY_SUFFIXES) or (len(path) > 1 and os.path.isdir(path))  # not a drive
    return (path, name) if name and is_path and not os.path.exists(source) else (source, None)


def read_values(path: Path, name: str | None = None, *, window: Region | None = None) -> np.ndarray:
    """Read measurements of pixels, (H, W, C) float32, upright, and NaN where there is none.

    The file is an image, or holds an array (H, W) or (H, W, C), also with leading axes of length 1; see
    `read_array` for `name`. It marks pixels without a measurement by NaN, nodata, a mask or an alpha of 0.
    The alpha channel of a gray image is not returned. `window` is only for a TIFF file that `has_windows`.
    Raises `InputError` if the file cannot be read.
    """
    if path.suffix.lower() in ARRAY_SUFFIXES:
        return to_measurements(read_array(path, name), path)
    stored = DEFAULT_READER.read_whole(path, window)
    values = to_measurements(stored.pixels, path)
    if stored.alpha_band:
        is_data = np.arange(values.shape[2]) != stored.alpha_band - 1
        values[(values[..., ~is_data] == 0) & is_data] = np.nan
        values = values[..., :1] if values.shape[2] == 2 else values
    return values


def read_bands(
    path: Path, window: Region | None = None, reader: ImageReader = DEFAULT_READER
) -> dict[int, np.ndarray]:
    """Read the stored values (H, W) of each band of an image, by its number from 1.

    A band is a channel or a page of the file, but not its alpha channel, unless `reader` selects it. The
    values are upright, and masked where they are nodata, not finite or transparent.
    """
    return reader.read_whole(path, window).split_bands()


def to_measurements(array: np.ndarray, path: Path) -> np.ndarray:
    """Return a copy of an array from a file with three axes, as float32, and with NaN for missing values."""
    if array.ndim not in (2, 3):
        advice = "for the frames of a video, give the video or its folder as the input"
        raise InputError(
            f"{path} holds an array of shape {array.shape}; expected (H, W) or (H, W, C); {advice}"
        )
    array = array.reshape(*array.shape[:2], -1)
    with np.errstate(over="ignore"):  # Values beyond float32 become infinite, and count as missing.
        values = np.asarray(np.ma.filled(array.astype(np.float32), np.nan))
    values[~np.isfinite(values)] = np.nan
    return values


def read_array(path: Path, name: str | None = None) -> np.ndarray:
    """Read a numeric array of at least two axes from a file, without its leading axes of length 1.

    Without `name`, it is the only such array that is larger than a camera matrix, or the one that is named
    like depth. A `.npy` file is memory-mapped. Raises `InputError` if no single array qualifies.
    """
    with named_errors(path, "array"):
        arrays = {}
        for key, array in _arrays_in(path).items():
            while array.ndim > 2 and len(array) == 1:
                array = array[0]
            if array.ndim >= 2 and array.size > 1 and array.dtype.kind in "iufb":
                arrays[key] = array
        if name is None and arrays.keys() == {"data", "mask"}:  # the parts of a masked array of NumPy
            return np.ma.MaskedArray(arrays["data"], arrays["mask"])
        return arrays[_select_array(arrays, name, path)]


def _select_array(arrays: Mapping[str, np.ndarray], name: str | None, path: Path) -> str:
    if not arrays:
        raise InputError("must contain a numeric array (H, W) or (H, W, C); found none")
    if name is not None:
        if name.lstrip("/") not in arrays:
            raise InputError(f"has no array {name}; choose one of {', '.join(arrays)}")
        return name.lstrip("/")
    maps = [key for key, array in arrays.items() if sorted(array.shape)[-2] > _MAX_MATRIX_SIDE] or [*arrays]
    for pattern in (".*", *_DEPTH_NAMES):
        matches = [key for key in maps if re.fullmatch(pattern, key, re.IGNORECASE)]
        if len(matches) == 1:
            return matches[0]
    advice = f"select one by adding its name to the path, as in {path.name}:{maps[0]}"
    raise InputError(f"holds several arrays ({', '.join(maps)}); {advice}")


def _arrays_in(path: Path) -> dict[str, np.ndarray]:
    """Read the arrays in a file by name, of MATLAB and HDF5 also those that are no image."""
    suffix = path.suffix.lower()
    if suffix == ".npy":
        return {path.name: np.load(path, mmap_mode="r")}
    if suffix == ".npz":
        return dict(np.load(path))
    if suffix == ".exr":
        openexr = need("OpenEXR", "EXR files need another package: pip install OpenEXR")
        with openexr.File(str(path)) as file:
            return {
                f"{part.name()}.{name}" if len(file.parts) > 1 else name: _in_picture(channel, part.header)
                for part in file.parts
                for name, channel in part.channels.items()
            }
    if suffix == ".mat":
        from scipy.io import loadmat

        with suppress(NotImplementedError, ValueError):  # MATLAB 7.3 writes HDF5, with reversed axes
            found = loadmat(path).items()  # names of MATLAB's own arrays start with __
            return {name: each for name, each in found if isinstance(each, np.ndarray) and name[:2] != "__"}
    h5py = need("h5py", "HDF5 files need another package: pip install h5py")
    names: list[str] = []
    arrays = {}
    with h5py.File(path, locking=False) as file:
        file.visit(names.append)
        for name in names:
            attributes = file[name].attrs
            # MATLAB stores text as numbers too, and what cells and objects hold in groups such as #refs#.
            kind = attributes.get("MATLAB_class", b"double")
            is_number = re.fullmatch(rb"double|single|logical|u?int\d+", kind)
            if isinstance(file[name], h5py.Dataset) and is_number and name[0] != "#":
                array, missing = np.asarray(file[name]), attributes.get("_FillValue")  # of netCDF
                array = array if missing is None else np.ma.masked_equal(array, missing)
                arrays[name] = array.T if suffix == ".mat" else array
    return arrays


def _in_picture(channel: Any, header: Mapping[str, Any]) -> np.ma.MaskedArray:
    """Return a channel of an EXR file at its place in the picture, masked outside of its data window."""
    pixels, ((left, top), (right, bottom)) = channel.pixels, header["displayWindow"]
    picture = np.ma.masked_all((bottom - top + 1, right - left + 1, *pixels.shape[2:]), pixels.dtype)
    first_column, first_row = header["dataWindow"][0] - (left, top)
    rows, columns = first_row + np.arange(pixels.shape[0]), first_column + np.arange(pixels.shape[1])
    has_row, has_column = (rows >= 0) & (rows < len(picture)), (columns >= 0) & (columns < picture.shape[1])
    picture[np.ix_(rows[has_row], columns[has_column])] = pixels[np.ix_(has_row, has_column)]
    return picture
