"""Write the label map, the overlay and the polygons of an image in tiles, a few rows at a time."""

import math
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import tifffile
from dask import delayed

from lib.apps.large_images.grid import TileLabels, assemble, overlapping, relative_to, widen
from lib.apps.large_images.scheduling import Scheduler
from lib.datasets.sources import Sources, read_inputs
from lib.files.gdal import NODATA_TAG
from lib.files.geotiff import choose_label_type, read_geo_tags
from lib.files.images import read_upright_georeference
from lib.files.seals import BLANK_SEAL
from lib.outputs.drawing import boundary_width, draw_mean_colors
from lib.outputs.geopackage import Polygons, describe_superpixels, write_polygons
from lib.outputs.writing import OutputStyle, describe_model, find_profile
from lib.pipeline.preprocessing.raw_image import Contrast
from lib.pipeline.preprocessing.scaling import show_image
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.runtime.defaults import Region
from lib.segmentation.result import Superpixels

_BLOCK = 256  # side of the tiles of a TIFF file, in pixels
_ICC_TAG = 34675
_STRIP_PIXELS = 2**23  # are drawn and compressed in one task
_MAX_CLASSIC_BYTES = 2**32 - 2**26  # Larger files are BigTIFF, which fewer programs open.


@dataclass(frozen=True)
class TiledResult:
    """The superpixels of an image file in tiles, with what is needed to write them."""

    file: Path
    shape: tuple[int, int]
    tiles: Sequence[TileLabels]  # with consecutive labels
    sources: Sources
    contrast: tuple[Contrast, ...]

    @property
    def n_spixels(self) -> int:
        return sum(tile.n_spixels for tile in self.tiles)

    def plan_showing(self, region: Region) -> Callable[[], np.ndarray]:
        """Return a function that reads a region of the image as overlays show it."""
        return partial(_show, self.sources.crop(region), self.contrast)

    def strips(self) -> list[Region]:
        """Divide the image into strips that consist of whole rows of TIFF tiles."""
        height, width = self.shape
        n_rows = _BLOCK * max(1, _STRIP_PIXELS // (_BLOCK * width))
        return [(slice(top, min(top + n_rows, height)), slice(0, width)) for top in range(0, height, n_rows)]


def write_tiled_labels(result: TiledResult, model_name: str, scheduler: Scheduler, to: Path) -> None:
    """Write a label TIFF with the data type, the nodata value and the georeference of `write_outputs`."""
    dtype, tags = np.dtype(np.int32), read_geo_tags(result.file)
    if tags:
        dtype = choose_label_type(result.n_spixels)
        tags.append((NODATA_TAG, "s", 0, str(np.iinfo(dtype).max)))
    tasks = [
        delayed(_encode_labels)(strip, overlapping(strip, result.tiles), dtype) for strip in result.strips()
    ]
    strips = scheduler.stream(tasks, "writing labels")
    _write_tiff(to, strips, result.shape, dtype, extratags=tags, description=describe_model(model_name))


def write_tiled_overlay(
    result: TiledResult, style: OutputStyle, spixel_size: float, scheduler: Scheduler, to: Path
) -> None:
    """Write the overlay as a tiled TIFF file, with the georeference of the image."""
    width = style.width or boundary_width(np.array([spixel_size**2]))
    tasks = []
    for strip in result.strips():
        region = widen(strip, width + 1, result.shape)  # Boundaries and their shades reach this far.
        drawing = style._replace(width=width), result.plan_showing(region), overlapping(region, result.tiles)
        tasks.append(delayed(_encode_overlay)(strip, region, *drawing))
    strips, tags = scheduler.stream(tasks, "writing the overlay"), read_geo_tags(result.file)
    if profile := find_profile(result.file, result.sources.reader):
        tags.append((_ICC_TAG, tifffile.DATATYPE.UNDEFINED, len(profile), profile))
    _write_tiff(to, strips, (*result.shape, 3), np.dtype(np.uint8), extratags=tags, photometric="rgb")


def write_tiled_polygons(result: TiledResult, project: Path | None, scheduler: Scheduler, to: Path) -> None:
    """Write a GeoPackage of the superpixels. Each tile traces and measures its own superpixels."""
    georeference, tasks = read_upright_georeference(result.file), []
    for tile in filter(lambda tile: tile.n_spixels, result.tiles):
        region = widen(tile.window, 1, result.shape)  # The neighbors decide where an outline has corners.
        around = overlapping(region, result.tiles)
        tasks.append(
            delayed(_trace_tile)(tile, region, around, result.sources.crop(region), result.file.absolute())
        )
    write_polygons(to, scheduler.stream(tasks, "writing polygons"), georeference.crs, project)


def _show(sources: Sources, contrast: tuple[Contrast, ...]) -> np.ndarray:
    inputs = read_inputs(sources)
    return show_image(replace(inputs.image, contrast=contrast), inputs.value_range)


def _encode_labels(strip: Region, tiles: Sequence[TileLabels], dtype: np.dtype) -> list[bytes]:
    return _compress_blocks(assemble(strip, tiles).astype(dtype))  # Unsigned types turn -1 into nodata.


def _encode_overlay(
    strip: Region,
    region: Region,
    style: OutputStyle,
    show: Callable[[], np.ndarray],
    tiles: Sequence[TileLabels],
) -> list[bytes]:
    labels, numbers, colors = _assemble_without_gaps(region, tiles)
    overlay = show()
    if len(numbers) and style.overlay == "mean_colors":
        overlay = draw_mean_colors(overlay, labels, colors)
    elif len(numbers):
        overlay = style.draw(Superpixels(labels, overlay, len(numbers)), track_ids=numbers)
    return _compress_blocks(overlay[relative_to(strip, region)])


def _trace_tile(
    tile: TileLabels, region: Region, around: Sequence[TileLabels], sources: Sources, image: Path
) -> Polygons:
    labels, numbers, _ = _assemble_without_gaps(region, around)
    regions = Superpixels(labels, np.zeros((*labels.shape, 3), np.uint8), len(numbers))
    bands = read_inputs(sources, with_bands=True).bands.items()
    corner = region[1].start, region[0].start
    georeference, spacing = read_upright_georeference(image), sources.reader.pixel_spacing
    shapes, fields = describe_superpixels(
        regions, bands, georeference, corner=corner, image=image, spacing=spacing
    )
    is_own = (numbers >= tile.first) & (numbers < tile.first + tile.n_spixels)
    fields["label"] = numbers
    return Polygons(shapes[is_own], {name: values[is_own] for name, values in fields.items()})


def _assemble_without_gaps(region: Region, tiles: Sequence[TileLabels]) -> tuple[np.ndarray, ...]:
    """Return a label map of a region that is counted from 0, with the true label and the color of each."""
    firsts = np.cumsum([0, *(tile.n_spixels for tile in tiles)]).tolist()
    labels = assemble(
        region, (replace(tile, first=first) for tile, first in zip(tiles, firsts, strict=False))
    )
    numbers = np.array([tile.first + idx for tile in tiles for idx in range(tile.n_spixels)], np.int32)
    colors = np.concatenate([np.empty((0, 3)), *(tile.colors for tile in tiles)])
    occurs = np.bincount(labels.ravel() - OUTSIDE, minlength=len(numbers) + 1)[1:] > 0
    compact = np.cumsum(occurs, dtype=np.int32) - 1
    return look_up(compact, labels), numbers[occurs], colors[occurs]


def _compress_blocks(pixels: np.ndarray) -> list[bytes]:
    """Divide pixels (h, W, ...) into the tiles of a TIFF file, row by row, and compress them with deflate."""
    height, width = pixels.shape[:2]
    padded = np.zeros((height + -height % _BLOCK, width + -width % _BLOCK, *pixels.shape[2:]), pixels.dtype)
    padded[:height, :width] = pixels
    return [
        zlib.compress(padded[top : top + _BLOCK, left : left + _BLOCK].tobytes(), 1)
        for top in range(0, height, _BLOCK)
        for left in range(0, width, _BLOCK)
    ]


def _write_tiff(
    to: Path, strips: Iterable[list[bytes]], shape: tuple[int, ...], dtype: np.dtype, **tags: Any
) -> None:
    """Write compressed tiles with tifffile, which reports a full disk as an error, unlike GDAL."""
    tifffile.imwrite(
        to,
        chain.from_iterable(strips),
        shape=shape,
        dtype=dtype,
        tile=(_BLOCK, _BLOCK),
        compression="zlib",
        bigtiff=math.prod(shape) * dtype.itemsize > _MAX_CLASSIC_BYTES,
        software=BLANK_SEAL,
        metadata=None,
        **tags,
    )
