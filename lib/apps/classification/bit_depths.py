"""Bring the stored values of images with different bit depths to one scale."""

from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.images import ImageReader
from lib.runtime.errors import InputError

_MIN_USED_RANGE = 1 / 4  # Below this fraction, files may hold the values of a sensor with fewer bits.


class BitDepth(NamedTuple):
    """The scale of the stored values of a file."""

    file: Path
    name: str  # such as "16 bits"
    white: int = 0  # the largest possible value; 0 if the type implies no scale
    largest: int = 0  # of the values in the file


def find_factors(files: Iterable[Path], reader: ImageReader, advice: str) -> dict[Path, float]:
    """Return the factor that brings the values of each readable file to the scale of the first one.

    If the files imply no common scale, the `value_range` of the reader states that their values are
    comparable as they are. Without one, this raises an `InputError` that ends with the `advice`.
    """
    depths = []
    for file in dict.fromkeys(files):
        with suppress(InputError):  # The error is reported when the image is classified.
            depths.append(_read_depth(file, reader))
    brightest = {each.name: each for each in sorted(depths, key=attrgetter("largest"))}
    if len(brightest) <= 1:
        return {}
    narrow, *wider = sorted(brightest.values(), key=attrgetter("white"))
    for wide in wider:
        if narrow.white and wide.largest > narrow.white and wide.largest >= _MIN_USED_RANGE * wide.white:
            continue
        if reader.value_range is not None:
            return {}
        used = f" but no value above {wide.largest}" if narrow.white else ""
        found = f"{wide.file} has {wide.name}{used}, and {narrow.file} has {narrow.name}"
        raise InputError(f"{found}, so their values have no common scale; {advice}")
    return {each.file: depths[0].white / each.white for each in depths}


def _read_depth(file: Path, reader: ImageReader) -> BitDepth:
    stored = reader.read_whole(file)
    dtype = stored.pixels.dtype
    if dtype.kind != "u" or dtype.itemsize > 2:
        return BitDepth(file, "floats" if dtype.kind == "f" else f"{dtype.name} values")
    white = stored.white or np.iinfo(dtype).max
    largest = max(int(np.ma.filled(band, 0).max()) for band in stored.split_bands().values())
    return BitDepth(file, f"{white.bit_length()} bits", white, largest)
