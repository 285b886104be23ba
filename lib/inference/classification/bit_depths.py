"""Bring the stored values of images with different bit depths to one scale."""

import logging
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.reading import StoredImage
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_MIN_USED_RANGE = 1 / 4  # Below this fraction, a file may hold the values of a sensor with fewer bits.


class BitDepth(NamedTuple):
    """The scale of the stored values of a file."""

    file: Path
    name: str  # such as "16 bits"
    white: int = 0  # the largest possible value; 0 if the type implies no scale
    largest: int = 0  # of the values in the file

    @classmethod
    def of(cls, file: Path, stored: StoredImage) -> "BitDepth":
        dtype = stored.pixels.dtype
        if dtype.kind != "u" or dtype.itemsize > 2:
            return cls(file, "floats" if dtype.kind == "f" else f"{dtype.name} values")
        white = stored.white or np.iinfo(dtype).max
        largest = max(int(np.ma.filled(band, 0).max()) for band in stored.split_bands().values())
        return cls(file, f"{white.bit_length()} bits", white, largest)

    def factor_to(self, other: "BitDepth") -> float:
        """Return the factor that brings values to the scale of another file, and warn if it is a guess."""
        if self.name == other.name:
            return 1
        narrow, wide = sorted((self, other), key=lambda each: each.white)
        is_scaled = narrow.white > 0 and wide.largest > narrow.white
        if not is_scaled or wide.largest < _MIN_USED_RANGE * wide.white:
            used = f" but no value above {wide.largest}" if narrow.white else ""
            assumed = (
                "their full ranges are assumed to match" if is_scaled else "values are compared as stored"
            )
            text = (
                "%s has %s%s, and %s has %s, so no common scale follows from such files; %s, which may give "
                "wrong classes; convert all images to one data type and bit depth"
            )
            files = wide.file, wide.name, used, narrow.file, narrow.name
            log_once(logger, (wide.name, narrow.name, assumed), text, *files, assumed)
        return other.white / self.white if is_scaled else 1
