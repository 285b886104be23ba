"""Read the bands of a GeoTIFF file, and write label maps for GIS software."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.gdal import (
    PIXELS,
    Georeference,
    _read,
    _roles,
    georeference_of,
    import_rasterio,
    open_raster,
    read_colors,
)
from lib.files.marks import mark_of
from lib.files.reading import Bands
from lib.runtime.defaults import Region


class GeoImage(NamedTuple):
    """Bands of an image, and its place."""

    pixels: np.ndarray  # (H, W, C), as stored; a masked array, which leaves out pixels without data
    georeference: Georeference


def read_geotiff(path: Path, *, bands: Bands | None = None) -> GeoImage:
    """Read bands of a TIFF file and their place, for example for `Segmenter`, which leaves masked pixels out.

    A pixel is masked if all bands that are read hold nodata, if one is not finite, or if the opacity or the
    mask of the file is 0. Pixels are as stored, (H, W, 1 or 3): an EXIF orientation is ignored, as the
    georeference does not know it.

    `bands` are those of `read_image`; a chosen band of opacity is data, and masks nothing. By default, they
    are the bands that the file names red, green and blue, the only band, or all of three. Raises `InputError`
    if the file cannot be read or lacks a band, or must name more than three, or rasterio is missing.
    """
    with open_raster(path) as file:
        picture = read_colors(file, bands)
        pixels = picture.pixels[..., :-1] if picture.has_opacity else picture.pixels
        return GeoImage(pixels, georeference_of(file))


def read_each_band(path: Path, window: Region | None = None) -> Iterator[tuple[int, np.ma.MaskedArray]]:
    """Yield the number from 1, and the values (H, W), of each band of a TIFF file but opacity.

    A band is masked where it holds nodata or is not finite, and where the opacity or the mask of the file is
    0. Bands named red, green and blue are one colour, which is nodata where all three are. `window`
    selects rows and columns. Raises `InputError` if the file cannot be read, or rasterio is missing.
    """
    with open_raster(path) as file:
        data, colors, _ = _roles(file)
        values, is_empty = _read(file, data, window)
    if colors:
        is_color = np.isin(data, colors)
        is_nodata = is_empty[..., is_color].all(axis=2, keepdims=True)
        is_empty[..., is_color] = is_nodata | ~np.isfinite(values[..., is_color])
    yield from zip(data, np.moveaxis(np.ma.MaskedArray(values, is_empty), -1, 0), strict=True)


def to_label_geotiff(
    labels: np.ndarray, georeference: Georeference = PIXELS, *, description: str = ""
) -> bytes:
    """Return a label map (H, W) as a GeoTIFF file, compressed by deflate.

    Labels have the smallest type of unsigned integers that holds them and nodata, its largest number, which
    replaces -1. `description` is stored in the tag ImageDescription. Raises `InputError` if rasterio is
    missing.
    """
    rasterio = import_rasterio()
    dtype = choose_label_type(int(labels.max()) + 1)
    nodata = np.iinfo(dtype).max
    profile = {"driver": "GTiff", "count": 1, "dtype": dtype.name, "nodata": nodata, "compress": "deflate"}
    place = {"crs": georeference.crs, "transform": rasterio.Affine(*georeference.transform)}
    height, width = labels.shape
    with rasterio.MemoryFile() as memory:
        with memory.open(**profile, **place, height=height, width=width, bigtiff="if_safer") as file:
            file.update_tags(TIFFTAG_SOFTWARE=mark_of(labels), TIFFTAG_IMAGEDESCRIPTION=description)
            file.write(np.where(labels < 0, nodata, labels.astype(dtype)), 1)
        return memory.read()


def choose_label_type(n_labels: int) -> np.dtype:
    """Return the smallest unsigned type that holds the labels, and nodata as its largest number."""
    return np.min_scalar_type(n_labels)
