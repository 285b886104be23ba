"""Read JPEG 2000 files with Pillow, or with GDAL if Pillow lacks their layout of bands and bits."""

import mmap
import re
import struct
from pathlib import Path

import numpy as np
from PIL import Image

from lib.files.gdal import HOW_TO_INSTALL, open_raster
from lib.files.pillow import read_wide_colors
from lib.files.reading import Bands, StoredImage, warn_of_unused_bands
from lib.files.tiff import check_size
from lib.pipeline.preprocessing.pil_images import pixels_of
from lib.runtime.errors import need

_FILE_START, _STREAM_START = b"\0\0\0\x0cjP  ", b"\xff\x4f\xff\x51"
# The start of the code stream has the bottom right and the top left corner, the number of bands, and the
# sign and the number of bits, less 1.
_STREAM_HEADER = struct.Struct(">8x4I16xHB")
_GRAY_COLOR_SPACE = b"colr\x01\0\0\0\0\0\x11"
_ALPHA_TYPES = (1, 2)  # in the box that defines the channels: straight and premultiplied


def is_jpeg2000(path: Path) -> bool:
    """Return True for a JPEG 2000 file or code stream, by its first bytes."""
    with open(path, "rb") as file:
        return file.read(len(_FILE_START)).startswith((_FILE_START, _STREAM_START))


def read(path: Path, bands: Bands | None = None, *, whole: bool = False) -> StoredImage:
    """Read gray or colors with an alpha channel that the file declares, or some bands, or all if `whole`."""
    boxes, shape, n_bands, depth = _read_start(path)
    check_size(shape)
    n_bits, is_signed = (depth & 127) + 1, depth > 127
    try:
        pixels = _read_by_pillow(path, n_bands, n_bits)
        pixels = pixels.astype(np.int32) - 2 ** (n_bits - 1) if is_signed else pixels  # Pillow adds this.
    except (OSError, ValueError) as error:
        need("rasterio", f"needs GDAL, because Pillow cannot read it ({error}): {HOW_TO_INSTALL}")
        with open_raster(path) as file:
            pixels = np.moveaxis(file.read(), 0, -1)
    # Satellites leave the highest bits empty, so such an image must not be scaled by them.
    is_full = whole or n_bits < 8 or pixels.max() >= 2 ** (n_bits - 1)
    has_white = is_full and n_bits < 16 and n_bits != 8 and not is_signed and b"pclr" not in boxes
    stored = StoredImage(
        pixels,
        2**n_bits - 1 if has_white else None,
        is_lossy=True,
        has_colors=pixels.shape[2] >= 3 and _GRAY_COLOR_SPACE not in boxes,
        alpha_band=_find_alpha_band(boxes, pixels.shape[2]),
    )
    if bands is not None:
        return stored.with_bands(bands)
    if not whole:
        stored = stored.with_default_bands()
        warn_of_unused_bands(path, pixels.shape[2], stored)
    return stored


def read_header(path: Path) -> tuple[tuple[int, int], None]:
    """Read the height and width in pixels of a file. It has no EXIF orientation."""
    return _read_start(path)[1], None


def _read_start(path: Path) -> tuple[bytes, tuple[int, int], int, int]:
    """Return the boxes before the code stream, the shape (H, W), the number of bands, and the depth byte."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if (start := content.find(_STREAM_START)) < 0:
            raise OSError("the code stream is missing")
        right, bottom, left, top, n_bands, depth = _STREAM_HEADER.unpack_from(content, start)
        return content[:start], (bottom - top, right - left), n_bands, depth


def _read_by_pillow(path: Path, n_bands: int, n_bits: int) -> np.ndarray:
    """Read all bands (H, W, C). Pillow shifts values up to whole bytes, and truncates colors to 8 bits."""
    with Image.open(path) as image:
        pixels = pixels_of(image)
    n_stored = 8 if pixels.dtype == np.uint8 else 16
    if n_bits <= n_stored:
        return pixels if image.mode.startswith("P") else pixels >> (n_stored - n_bits)
    wide = read_wide_colors(path) if n_bands >= 3 and n_bits <= 16 else None
    if wide is None or wide.shape[2] != n_bands:
        raise OSError(f"{n_bands} bands of {n_bits} bits")
    return wide


def _find_alpha_band(boxes: bytes, n_bands: int) -> int | None:
    """Return the band that the file declares as its alpha channel, counted from 1, or None."""
    found = re.search(rb"(?s)jp2h.*?cdef(..)", boxes)
    if found is None:
        return None
    channels = np.frombuffer(boxes, ">u2", 3 * int.from_bytes(found[1]), found.end()).reshape(-1, 3)
    return next((min(int(idx) + 1, n_bands) for idx, kind, _ in channels if kind in _ALPHA_TYPES), None)
