"""Read the frames of a TIFF movie, with the values that its pages have as still images."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
from PIL import Image
from tifffile import PHOTOMETRIC, TiffFile, TiffFileError, TiffPage, TiffPageSeries

from lib.files.gdal import NODATA_TAG, ORIENTATION_TAG, read_pages
from lib.files.palettes import log_lookup_table
from lib.files.reading import StoredImage, named_errors
from lib.files.tiff import choose_default_bands, describe_pixels, has_lookup_table
from lib.files.units import to_seconds
from lib.pipeline.preprocessing.pil_images import pixels_of, turn
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_MAX_CHANNELS = 3
_MIN_WIDTH = 16  # pixels; a shorter last axis without a name is not the width of a frame


def read_timing(path: Path) -> tuple[int, np.ndarray | None]:
    """Return the number of frames, and their times in seconds if ImageJ or OME metadata states them.

    Raises `InputError` if the file is not a complete movie.
    """
    with named_errors(path, "TIFF stack"), TiffFile(path) as tiff:
        n_frames = sum(sizes.get("T", 1) for _, sizes in _find_parts(tiff))
        about = tiff.imagej_metadata or {}
        times = np.arange(n_frames) * to_seconds(about.get("finterval"), about.get("tunit", "s"))
        if tiff.ome_metadata:
            times = _read_ome_times(tiff.ome_metadata, n_frames)
    return n_frames, times if (np.diff(times) > 0).all() and np.isfinite(times).all() else None


def _read_ome_times(metadata: str, n_frames: int) -> np.ndarray:
    """Return the times of the planes, or else multiples of the interval; NaN if neither is stated."""
    stacks = ElementTree.fromstring(metadata).findall(".//{*}Pixels")
    if len(stacks) != 1:  # Nothing states the time between two stacks.
        return np.full(n_frames, np.nan)
    of_planes = {
        plane.get("TheT"): to_seconds(plane.get("DeltaT"), plane.get("DeltaTUnit", "s"))
        for plane in reversed(stacks[0].findall("{*}Plane"))  # The first channel counts.
    }
    times = np.array([of_planes.get(str(idx), np.nan) for idx in range(n_frames)])
    if (np.diff(times) > 0).all():
        return times - times[0]
    interval = to_seconds(stacks[0].get("TimeIncrement"), stacks[0].get("TimeIncrementUnit", "s"))
    return np.arange(n_frames) * interval


def read_frames(path: Path, *, as_stored: bool = False) -> Iterator[StoredImage]:
    """Yield the upright frames. Labels and depth are read `as_stored`, without palettes and inversion."""
    with named_errors(path, "TIFF stack"), TiffFile(path) as tiff, ExitStack() as stack:
        image = None
        for part, sizes in _find_parts(tiff):
            page = part.keyframe
            has_plain_colors = page.photometric == PHOTOMETRIC.RGB or page.samplesperpixel == 1
            if not (has_plain_colors or page.photometric in (PHOTOMETRIC.MINISBLACK, PHOTOMETRIC.MINISWHITE)):
                image = image or stack.enter_context(Image.open(path))  # Pillow converts CMYK and the like.
                for each in filter(None, part):
                    image.seek(each.index)
                    yield StoredImage(pixels_of(image), has_colors=True)
                continue
            axes = [*sizes, *(axis for axis in "TYXC" if axis not in sizes)]
            values = _decode(path, part).reshape([sizes.get(axis, 1) for axis in axes])
            for pixels in values.transpose([axes.index(axis) for axis in "TYXC"]):
                yield _to_frame(path, page, pixels, as_stored=as_stored)


def _find_parts(tiff: TiffFile) -> list[tuple[TiffPageSeries, dict[str, int]]]:
    """Return the arrays that hold the frames, in order, each with the result of `_name_axes`."""
    try:  # Iterating would never end if the pages of a damaged file form a loop, which `len` detects.
        pages = [tiff.pages[idx].aspage() for idx in range(len(tiff.pages))]
    except TiffFileError as error:  # Newer versions of tifffile end the list of pages instead.
        raise InputError(f"is truncated or damaged ({error})") from error
    width = max(page.imagewidth for page in pages)

    def is_frame(page: TiffPage) -> bool:
        is_thumbnail = page.is_subifd or (page.is_reduced and page.imagewidth < width)
        return not (is_thumbnail or page.is_mask)

    pages, series = list(filter(is_frame, pages)), [each for each in tiff.series if is_frame(each.keyframe)]
    largest = max(series, key=len)
    parts = [(each, _name_axes(each, largest, is_alone=len(series) == 1)) for each in series]
    n_described = sum(each.size // each.keyframe.size for each in series)
    tiff.filehandle.seek(tiff.pages.next_page_offset or 0)
    has_missing_page = any(tiff.filehandle.read(tiff.tiff.offsetsize))
    n_declared = (tiff.imagej_metadata or {}).get("images", 1)  # Large ImageJ files have only one page.
    if has_missing_page or n_described < n_declared:
        raise InputError("is truncated or damaged, so frames are missing")
    if len(parts) > 1 and "T" in parts[0][1] and (tiff.is_ome or "Z" in series[0].axes):
        text = "%s holds %d stacks, which are joined in time; if they are separate, save each in its own file"
        log_once(logger, "joined stacks", text, tiff.filename, len(parts))

    # tifffile groups pages by their format, and omits those that the metadata does not describe.
    if not tiff.is_ome and len(pages) >= n_described and all(_has_frame_per_page(*part) for part in parts):
        singles = [TiffPageSeries([page], page.shape, page.dtype, page.axes) for page in pages]
        return [(each, dict(zip(each.axes.replace("S", "C"), each.shape, strict=True))) for each in singles]
    if len(pages) > n_described:
        text = "%s has %d pages, but only the %d pages that its metadata describes are read"
        log_once(logger, f"pages of {tiff.filename}", text, tiff.filename, len(pages), n_described)
    return parts


def _has_frame_per_page(series: TiffPageSeries, sizes: dict[str, int]) -> bool:
    page = series.keyframe
    has_same_axes = "".join(sizes).removeprefix("T") == page.axes.replace("S", "C")
    return has_same_axes and series.size == sizes.get("T", 1) * page.size


def _name_axes(series: TiffPageSeries, largest: TiffPageSeries, *, is_alone: bool) -> dict[str, int]:
    """Return the lengths of the axes T, Y, X and C in their stored order, omitting T and C of length 1.

    Unless the series `is_alone` in its file, it is read like the `largest` one, which has the most pages.
    """
    kept = [pair for pair in zip(series.axes, series.shape, strict=True) if pair[1] > 1 or pair[0] in "YX"]
    axes, shape = "".join(axis for axis, _ in kept), [size for _, size in kept]
    stated = axes
    if "T" in axes and "Z" in axes:
        raise InputError(f"has the axes {axes}, with both time and depth; save one slice or a projection")

    # If an array is saved without the names of its axes, tifffile makes them up from the shape.
    is_planar_array = axes == "SYX" and series.kind == "shaped"
    if axes in ("QYX", "QQYX") and shape[-1] < _MIN_WIDTH <= min(shape[-3:-1]):
        axes = "YXT" if axes == "QYX" and is_alone else axes.replace("QYX", "YXC")
    elif is_planar_array and (is_alone or "S" not in largest.axes):
        axes = "TYX"
    elif axes == "CYXS" or (axes == "CYX" and (is_alone or largest.sizes.get("channel", 1) > _MAX_CHANNELS)):
        axes = axes.replace("C", "T")
    if axes != stated:
        text = "%s has the axes %s, which are read as %s; if that is wrong, save it with a time axis"
        log_once(logger, "guessed axes", text, series.keyframe.parent.filename, stated, axes)

    names = [axis if axis in "YXC" else "T" for axis in axes.replace("S", "C")]
    sizes = dict(zip(names, shape, strict=True))
    if len(sizes) < len(names) or sizes.get("C", 1) > max(_MAX_CHANNELS, series.keyframe.samplesperpixel):
        advice = "save up to three channels over time, without depth, and name the axes, such as TCYX"
        raise InputError(f"has the axes {stated} of the lengths {tuple(shape)}; {advice}")
    return sizes


def _decode(path: Path, series: TiffPageSeries) -> np.ndarray:
    """Return the stored values in their stored order. GDAL decodes them if imagecodecs is missing."""
    page = series.keyframe
    try:
        return page.asarray() if series.size == page.size else series.asarray(out="memmap")
    except (ValueError, NotImplementedError, ImportError) as error:
        lacks_codec = isinstance(error, ImportError) or "imagecodecs" in str(error)
        if not lacks_codec or series.is_multifile or find_spec("rasterio") is None:
            raise
    window = np.s_[0 : page.imagelength, 0 : page.imagewidth]
    values = np.stack([read_pages(path, [each.index], window) for each in filter(None, series)])
    return np.moveaxis(values, 3, 1) if page.axes == "SYX" else values


def _to_frame(path: Path, page: TiffPage, pixels: np.ndarray, *, as_stored: bool) -> StoredImage:
    """Interpret the values (H, W, C) of a frame by the tags of its page."""
    pixels = np.array(pixels, np.uint8 if pixels.dtype == bool else pixels.dtype.newbyteorder("="), order="C")
    pixels, n_channels = turn(pixels, page.tags.valueof(ORIENTATION_TAG)), pixels.shape[2]
    if page.photometric == PHOTOMETRIC.PALETTE and page.colormap is not None and not as_stored:
        if n_channels == 1 and not has_lookup_table(page):
            return StoredImage((page.colormap.T >> 8).astype(np.uint8)[pixels[..., 0]], has_colors=True)
        log_lookup_table(path)
    if (nodata := page.tags.valueof(NODATA_TAG)) is not None:
        pixels = np.ma.MaskedArray(pixels, pixels.astype(np.float32) == np.float32(nodata))
    stored = describe_pixels(page, pixels)
    if n_channels == 2 and stored.alpha_band is None:
        stored = stored.with_bands((1, 2))
    elif n_channels > 1:
        stored = choose_default_bands(page, stored)
    return stored._replace(white=None, is_inverted=False) if as_stored else stored
