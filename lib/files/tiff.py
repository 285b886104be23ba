"""Read TIFF files of any number of bits, bands and pages."""

import logging
import math
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from lib.files import pillow
from lib.files.gdal import (
    NODATA_TAG,
    ORIENTATION_TAG,
    read_by_gdal,
    read_converted,
    read_georeference,
    read_pages,
)
from lib.files.reading import (
    Bands,
    StoredImage,
    check_bands,
    is_tiff,
    must_choose,
    named_errors,
    opacity_of,
    turn,
)
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

if TYPE_CHECKING:
    from tifffile import TiffFile, TiffPage, TiffPageSeries

logger = logging.getLogger(__name__)

# A program that reads files of strangers sets it, beside Pillow's own limit for other formats.
max_pixels = math.inf


def read(
    path: Path, bands: Bands | None = None, *, whole: bool = False, window: Region | None = None
) -> StoredImage:
    """Read grey or colours of a TIFF file, or all of its bands if `whole`; upright, unless it has a place.

    Pages of one size count as bands, such as the channels of a microscope. GDAL reads files with a place,
    nodata or a mask, and Pillow those that it turns into colours, such as palettes. If the file
    `has_windows`, `window` selects rows and columns, which GDAL reads.
    """
    from tifffile import PHOTOMETRIC, TiffFile  # takes time to load

    with TiffFile(path) as tiff:
        page, series = tiff.pages.first, tiff.series[0]
        nodata = page.tags.valueof(NODATA_TAG)
        n_pixels = math.prod(_shape_of(tiff))
        if n_pixels > max_pixels:
            text = f"has {n_pixels / 1e6:.1f} megapixels; at most {max_pixels / 1e6:.1f} are accepted"
            raise InputError(text)
        pictures = [each for each in tiff.series if not (each.keyframe.is_mask or each.keyframe.is_reduced)]
        n_pages = sum(each.size // each.keyframe.size for each in pictures)
        kind = page.shape, page.dtype
        alike = [each for each in pictures if (each.keyframe.shape, each.keyframe.dtype) == kind]
        n_alike = sum(each.size // each.keyframe.size for each in alike)
        is_stack = (whole or bands is not None) and n_alike > 1 == page.samplesperpixel
        if n_pages > (n_alike if is_stack else 1) and not _has_rows_as_pages(series):
            read = (
                f"the {n_alike} pages of the same size and type as the first"
                if is_stack
                else "only the first page"
            )
            text = "%s has %d pages; reading %s, and likewise in other such files"
            log_once(logger, "several pages", text, path, n_pages, read)

        stored = None if is_stack else read_by_gdal(path, bands, page.tags, whole=whole, window=window)
        if stored is None:
            if window is None:
                pixels = _read_bands(page, alike if is_stack else [series], is_stack=is_stack)
            elif _is_plain(page):
                pixels, bands = _read_window(path, alike if is_stack else [], bands, window)
            else:
                return read_converted(path, bands, window)
            if pixels is None:
                return pillow.read(path, bands)  # which is upright
            if whole and nodata is not None:  # without GDAL
                pixels = np.ma.MaskedArray(pixels, pixels.astype(np.float32) == np.float32(nodata))
            has_opacity = pixels.shape[2] in (2, 4) and _kind_of_opacity(page) > 0
            stored = StoredImage(pixels, None, has_opacity, has_colors=page.photometric == PHOTOMETRIC.RGB)
            if bands is not None:
                stored = stored.with_bands(bands)
            elif not whole:
                stored = _picture_in(stored, page, path)
            stored = stored._replace(pixels=turn(stored.pixels, page.tags.valueof(ORIENTATION_TAG)))
        white = None if page.photometric == PHOTOMETRIC.PALETTE else _white_of(page)
        is_lossy = any(word in repr(page.compression) for word in ("JPEG", "JP2000", "WEBP"))
        return stored._replace(white=white, is_inverted=page.photometric == 0, is_lossy=is_lossy)


def has_windows(path: Path) -> bool:
    """Return True if parts of a file can be read on their own, which needs an upright TIFF and rasterio."""
    from tifffile import TiffFile  # takes time to load

    if not is_tiff(path) or find_spec("rasterio") is None:
        return False
    with named_errors(path, "image"), TiffFile(path) as tiff:
        series = tiff.series[0]
        is_unusual = series.is_truncated or series.is_multifile or _has_rows_as_pages(series)
        return not is_unusual and read_header(path)[1] in (None, 1)


def read_header(path: Path) -> tuple[tuple[int, int], int | None]:
    """Read the height and width in pixels of a TIFF file as it is stored, and how `read` turns it."""
    from tifffile import TiffFile  # takes time to load

    with TiffFile(path) as tiff:
        orientation = tiff.pages.first.tags.valueof(ORIENTATION_TAG)
        if orientation not in (None, 1) and read_georeference(path).has_place:
            orientation = None
        return _shape_of(tiff), orientation


def _shape_of(tiff: "TiffFile") -> tuple[int, int]:
    """Return the height and width of the picture."""
    if _has_rows_as_pages(tiff.series[0]):
        return tiff.series[0].shape[-3], tiff.series[0].shape[-2]
    return tiff.pages.first.imagelength, tiff.pages.first.imagewidth


def _has_rows_as_pages(series: "TiffPageSeries") -> bool:
    """Return True for an array (H, W, bands) with a page (W, bands) for each row, as tifffile saves it."""
    *further, height, width, n_bands = (1, 1, *series.shape)
    is_unnamed = series.axes.endswith(("QYX", "IYX"))
    return is_unnamed and math.prod(further) == 1 and 2 * n_bands < min(height, width)


def _is_plain(page: "TiffPage") -> bool:
    """Return False for what must be converted to colors: palettes, CMYK, YCbCr, and single bits."""
    from tifffile import PHOTOMETRIC

    has_values = page.photometric in (PHOTOMETRIC.RGB, PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)
    return (
        has_values and page.dtype is not None and page.bitspersample > 1 and page.axes in ("YX", "YXS", "SYX")
    )


def _read_window(
    path: Path, stack: "list[TiffPageSeries]", bands: Bands | None, window: Region
) -> tuple[np.ndarray, Bands | None]:
    """Read a window of the first page, or of the needed pages of a stack; also return `bands` among these."""
    pages = [page.index for series in stack for page in series if page is not None] or [0]
    if stack and bands is not None:
        check_bands(bands, len(pages))
        pages, bands = [pages[band - 1] for band in bands], tuple(range(1, len(bands) + 1))
    return read_pages(path, pages, window), bands


def _read_bands(page: "TiffPage", series: "list[TiffPageSeries]", *, is_stack: bool) -> np.ndarray | None:
    """Read all bands, (H, W, C), of the first page, or of all pages of `series`, with tifffile.

    Returns None for what Pillow converts.
    """
    from tifffile import PHOTOMETRIC

    is_rgb = page.photometric == PHOTOMETRIC.RGB
    if not _is_plain(page):
        return None
    try:
        if _has_rows_as_pages(series[0]):
            return series[0].asarray().reshape(series[0].shape[-3:])
        if is_stack:
            pages = [each.asarray().reshape(-1, page.imagelength, page.imagewidth) for each in series]
            return np.moveaxis(np.concatenate(pages), 0, 2)
        pixels = np.moveaxis(page.asarray(), 0, 2) if page.axes == "SYX" else page.asarray()
        return pixels.reshape(page.imagelength, page.imagewidth, page.samplesperpixel)
    except (ValueError, NotImplementedError) as error:
        is_grey = page.samplesperpixel == 1 and (_white_of(page) is None or page.bitspersample in (2, 4, 12))
        if "imagecodecs" in str(error) and (is_grey or (is_rgb and page.samplesperpixel <= 4)):
            return None
        raise


def _white_of(page: "TiffPage") -> int | None:
    """Return the largest value that fits the bits of a page, or None if they fill whole bytes."""
    n_bits, dtype = page.bitspersample, page.dtype
    return None if dtype is None or dtype.kind == "f" or n_bits == 8 * dtype.itemsize else 2**n_bits - 1


def _kind_of_opacity(page: "TiffPage") -> int:
    """Return 0 if the last band is no opacity, 1 if colours are multiplied by it, else 2, as the tag does."""
    untagged = 2 if page.photometric == 2 and page.samplesperpixel == 4 else 0  # as OpenCV writes it
    return int(page.extrasamples[-1]) if page.extrasamples else untagged


def _picture_in(stored: StoredImage, page: "TiffPage", path: Path) -> StoredImage:
    """Return grey or colours, with their opacity if the last band is that."""
    pixels = stored.pixels
    n_bands, is_rgb = pixels.shape[2], page.photometric == 2
    if n_bands > 4 or (n_bands in (2, 4) and not stored.has_opacity and not is_rgb):
        raise must_choose(n_bands)
    if n_bands == 4 and not stored.has_opacity:
        text = "%s has a fourth band, which is ignored in all such files; select other bands with `bands`"
        log_once(logger, "fourth band", text, path)
        return stored._replace(pixels=pixels[..., :3])
    if stored.has_opacity and _kind_of_opacity(page) == 1:
        colors = np.minimum(pixels[..., :-1], pixels[..., -1:])
        pixels[..., :-1] = colors / np.maximum(opacity_of(pixels), 1e-9)
    return stored
