"""Read TIFF files of any number of bits, bands and pages."""

import logging
import math
from contextlib import suppress
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import numpy as np
from tifffile import PHOTOMETRIC, TiffFile, TiffPage, TiffPageSeries

from lib.files import pillow
from lib.files.gdal import (
    NODATA_TAG,
    merge_band_masks,
    orientation_of,
    read_by_gdal,
    read_converted,
    read_georeference,
    read_pages,
)
from lib.files.palettes import is_lookup_table, log_lookup_table
from lib.files.reading import Bands, StoredImage, check_bands, is_tiff, named_errors, warn_of_unused_bands
from lib.pipeline.preprocessing.in_memory import opacity_of
from lib.pipeline.preprocessing.pil_images import turn
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# A program that reads files of strangers sets it, beside Pillow's own limit for other formats.
max_pixels = math.inf

_MAX_EXAMINED_PIXELS = 2**24  # A larger file is not decoded to find out what its palette means.


def read(
    path: Path, bands: Bands | None = None, *, whole: bool = False, window: Region | None = None
) -> StoredImage:
    """Read the gray values or colors of a TIFF file, or all of its bands if `whole`.

    The orientation tag is applied, unless the file is georeferenced. Pages of one size count as bands, such
    as the channels of a microscope. GDAL reads files with a georeference, nodata or a mask, and Pillow those
    that it turns into colors, such as palettes. If the file `has_windows`, `window` selects rows and columns.
    """
    with TiffFile(path) as tiff:
        page, series = tiff.pages.first, tiff.series[0]
        nodata = page.tags.valueof(NODATA_TAG)
        check_size(_shape_of(tiff))
        pictures = [each for each in tiff.series if not (each.keyframe.is_mask or each.keyframe.is_reduced)]
        if tiff.is_ome:  # Its series include the other images of its set.
            pictures = [
                each for each in pictures if any(getattr(part, "parent", None) is tiff for part in each)
            ]
        n_pages = sum(each.size // each.keyframe.size for each in pictures)
        kind = page.shape, page.dtype
        alike = [each for each in pictures if (each.keyframe.shape, each.keyframe.dtype) == kind]
        n_alike = sum(each.size // each.keyframe.size for each in alike)
        has_pages_as_bands = n_alike > 1 == page.samplesperpixel and not _has_rows_as_pages(series)
        if n_pages > (n_alike if has_pages_as_bands else 1) and not _has_rows_as_pages(series):
            read = f"the {n_alike} pages of the same size and type as" if has_pages_as_bands else "only"
            text = "%s has %d pages; reading %s the first page, and likewise in other such files"
            log_once(logger, "several pages", text, path, n_pages, read)
        is_default = bands is None and not whole
        stack = alike if has_pages_as_bands and not is_default else []
        has_table = has_lookup_table(page)
        if has_table:
            log_lookup_table(path)
        chosen = bands or ((1,) if has_table and page.samplesperpixel == 1 else None)
        is_palette = page.photometric == PHOTOMETRIC.PALETTE and not has_table
        as_stored = whole and not is_palette

        stored = None if stack else read_by_gdal(path, chosen, page.tags, whole=as_stored, window=window)
        if stored is None:
            if window is None:
                pixels = _read_bands(page, stack or [series], is_stack=bool(stack))
            elif _is_plain(page):
                pixels, bands = _read_window(path, page, stack, bands, window)
            else:
                return read_converted(path, bands, window)
            if pixels is None:
                return _mask_nodata(_read_by_pillow(path, page, bands), page)  # which is upright
            if (whole or stack) and nodata is not None:  # without GDAL
                pixels = np.ma.MaskedArray(pixels, pixels.astype(np.float32) == np.float32(nodata))
            stored = describe_pixels(page, pixels)
            if bands is not None:
                stored = stored.with_bands(bands)
            elif not whole:
                stored = choose_default_bands(page, stored)
            stored = stored._replace(pixels=turn(stored.pixels, orientation_of(page.tags)))
            stored = stored if whole or stack else _mask_nodata(stored, page)
        if is_default:
            warn_of_unused_bands(path, n_alike if has_pages_as_bands else page.samplesperpixel, stored)
        white = None if is_palette else _white_of(page)
        is_lossy = any(word in repr(page.compression) for word in ("JPEG", "JP2000", "WEBP"))
        return stored._replace(white=white, is_inverted=_is_inverted(page), is_lossy=is_lossy)


def is_time_series(path: Path) -> bool:
    """Return True for a TIFF file with a time axis, or with an unnamed axis of more pages than colors."""
    if path.suffix.lower() in (".tif", ".tiff"):
        with suppress(Exception), TiffFile(path) as tiff:  # Damage is reported when the file is read.
            series = tiff.series[0]
            is_long = series.axes[0] in "QI" and series.shape[0] > 4 and not _has_rows_as_pages(series)
            return is_long or "T" in series.axes
    return False


def describe_pixels(page: TiffPage, pixels: np.ndarray) -> StoredImage:
    """Return all bands (H, W, C) with what the tags of their page say about them."""
    return StoredImage(
        pixels,
        _white_of(page),
        is_inverted=_is_inverted(page),
        has_colors=page.photometric == PHOTOMETRIC.RGB,
        alpha_band=_find_alpha_band(page),
    )


def choose_default_bands(page: TiffPage, stored: StoredImage) -> StoredImage:
    """Choose gray or the colors of a page, followed by its alpha channel if there is one."""
    stored = stored.with_default_bands()
    if 1 in page.extrasamples:  # The colors are premultiplied.
        colors = np.minimum(stored.pixels[..., :-1], stored.pixels[..., -1:])
        stored.pixels[..., :-1] = colors / np.maximum(opacity_of(stored.pixels), 1e-9)
    return stored


def check_size(shape: tuple[int, int]) -> None:
    """Raise `InputError` if an image (H, W) that Pillow does not open has more than `max_pixels`."""
    if (n_pixels := math.prod(shape)) > max_pixels:
        raise InputError(f"has {n_pixels / 1e6:.1f} megapixels; at most {max_pixels / 1e6:.1f} are accepted")


def has_windows(path: Path) -> bool:
    """Return True if parts of a file can be read on their own, which needs an upright TIFF and rasterio."""
    if not is_tiff(path) or find_spec("rasterio") is None:
        return False
    with named_errors(path, "image"), TiffFile(path) as tiff:
        series = tiff.series[0]
        is_unusual = series.is_truncated or series.is_multifile or _has_rows_as_pages(series)
        if is_unusual or read_header(path)[1] not in (None, 1):
            return False
        if _is_plain(tiff.pages.first):
            return True
        with suppress(InputError):  # GDAL lacks some codecs, and converts CIELAB in another way than Pillow.
            read_converted(path, None, np.s_[0:1, 0:1])
            return tiff.pages.first.photometric != PHOTOMETRIC.CIELAB
    return False


def read_header(path: Path) -> tuple[tuple[int, int], int | None]:
    """Read the height and width in pixels of a TIFF file as it is stored, and how `read` turns it."""
    with TiffFile(path) as tiff:
        orientation = orientation_of(tiff.pages.first.tags)
        if orientation not in (None, 1) and read_georeference(path).is_georeferenced:
            orientation = None
        return _shape_of(tiff), orientation


def _shape_of(tiff: TiffFile) -> tuple[int, int]:
    """Return the height and width of the picture."""
    if _has_rows_as_pages(tiff.series[0]):
        return tiff.series[0].shape[-3], tiff.series[0].shape[-2]
    return tiff.pages.first.imagelength, tiff.pages.first.imagewidth


def _has_rows_as_pages(series: TiffPageSeries) -> bool:
    """Return True for an array (H, W, bands) with a page (W, bands) for each row, as tifffile saves it."""
    *further, height, width, n_bands = (1, 1, *series.shape)
    is_unnamed = series.axes.endswith(("QYX", "IYX"))
    return is_unnamed and math.prod(further) == 1 and 2 * n_bands < min(height, width)


def _is_plain(page: TiffPage) -> bool:
    """Return False for what must be converted to colors: palettes, CMYK, YCbCr, and single bits."""
    has_values = page.photometric in (PHOTOMETRIC.RGB, PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)
    has_layout = page.dtype is not None and page.bitspersample > 1 and page.axes in ("YX", "YXS", "SYX")
    return has_layout and (has_values or has_lookup_table(page))


def has_lookup_table(page: TiffPage) -> bool:
    """Return True if a page has intensities, and a palette that is only for display."""

    def read_indices() -> np.ndarray | None:
        with suppress(ValueError):  # The codec may be missing.
            return page.asarray() if page.size <= _MAX_EXAMINED_PIXELS and page.axes == "YX" else None
        return None

    if page.photometric != PHOTOMETRIC.PALETTE or page.colormap is None:
        return False
    palette = page.colormap.T >> (8 if page.colormap.max() > 255 else 0)
    return is_lookup_table(palette, read_indices, is_microscopy=page.parent.is_imagej or page.parent.is_ome)


def _read_window(
    path: Path, first: TiffPage, stack: list[TiffPageSeries], bands: Bands | None, window: Region
) -> tuple[np.ndarray, Bands | None]:
    """Read a window of the first page, or of the needed pages of a stack; also return `bands` among these."""
    pages = [page for series in stack for page in series if page is not None] or [first]
    if stack and bands is not None:
        check_bands(bands, len(pages))
        pages, bands = [pages[band - 1] for band in bands], tuple(range(1, len(bands) + 1))
    with suppress(OSError):  # GDAL can read a part of a large strip, but lacks the codecs of slide scanners.
        return read_pages(path, [page.index for page in pages], window), bands
    return np.concatenate([_decode_window(page.aspage(), window) for page in pages], axis=2), bands


def _decode_window(page: TiffPage, window: Region) -> np.ndarray:
    """Decode the tiles or strips of a page that overlap a window with tifffile; return (h, w, C)."""
    n_planes, _, height, width, n_samples = page.shaped
    sides = np.array((page.tilelength, page.tilewidth) if page.is_tiled else (page.rowsperstrip, width))
    start, stop = np.transpose([(each.start, each.stop) for each in window])
    first, end, grid = start // sides, -(-stop // sides), -(-np.array((height, width)) // sides)
    pixels = np.zeros((*(end - first) * sides, n_planes, n_samples), page.dtype)
    for plane, *cell in product(range(n_planes), *map(range, first, end, strict=True)):
        idx = int(np.ravel_multi_index((plane, *cell), (n_planes, *grid)))
        page.parent.filehandle.seek(page.dataoffsets[idx])
        content = page.parent.filehandle.read(page.databytecounts[idx])
        block, *_ = page.decode(content or None, idx, jpegtables=page.jpegtables)
        if block is not None:  # Scanners omit empty tiles.
            top, left = (cell - first) * sides
            pixels[top : top + block.shape[1], left : left + block.shape[2], plane] = block[0]
    rows, cols = map(slice, start - first * sides, stop - first * sides, strict=True)
    return pixels[rows, cols].reshape(*stop - start, -1)


def _mask_nodata(stored: StoredImage, page: TiffPage) -> StoredImage:
    """Mask the pixels of an upright image that hold the nodata value of their page, as GDAL does."""
    if (nodata := page.tags.valueof(NODATA_TAG)) is None:
        return stored
    pixels = np.array(stored.pixels)
    values = pixels[..., :-1] if stored.has_opacity else pixels
    if page.photometric == PHOTOMETRIC.PALETTE and not has_lookup_table(page):
        values = turn(page.asarray()[..., None], orientation_of(page.tags))
    with np.errstate(over="ignore"):
        is_empty = values.astype(np.float32) == np.float32(nodata)
    is_masked = merge_band_masks(values, is_empty, is_color=float(nodata) == 0)
    return stored._replace(pixels=np.ma.MaskedArray(pixels, np.broadcast_to(is_masked, pixels.shape)))


def _read_by_pillow(path: Path, page: TiffPage, bands: Bands | None) -> StoredImage:
    try:
        stored = pillow.read(path, bands)
    except OSError:
        page.asarray()  # If a codec is missing, the error of tifffile names it and its package.
        raise
    if page.photometric == 0 and page.bitspersample == 8:  # Pillow has inverted the values.
        return stored._replace(pixels=255 - stored.pixels, is_inverted=_is_inverted(page))
    return stored


def _read_bands(page: TiffPage, series: list[TiffPageSeries], *, is_stack: bool) -> np.ndarray | None:
    """Read all bands, (H, W, C), of the first page, or of all pages of `series`, with tifffile.

    Returns None for what Pillow converts.
    """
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


def _is_inverted(page: TiffPage) -> bool:
    """Return True if 0 is white. ImageJ stores an inverting lookup table so, which is only for display."""
    is_for_display = (page.parent.is_imagej or page.parent.is_ome) and page.bitspersample > 1
    return page.photometric == 0 and not is_for_display


def _white_of(page: TiffPage) -> int | None:
    """Return the largest value that fits the bits of a page, or None if they fill whole bytes."""
    n_bits, dtype = page.bitspersample, page.dtype
    return None if dtype is None or dtype.kind == "f" or n_bits == 8 * dtype.itemsize else 2**n_bits - 1


def _find_alpha_band(page: TiffPage) -> int | None:
    """Return the number of the alpha channel among the samples of a pixel, counted from 1, or None."""
    first = page.samplesperpixel - len(page.extrasamples) + 1
    return next((band for band, is_alpha in enumerate(page.extrasamples, first) if is_alpha), None)
