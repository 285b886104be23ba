"""Functions for GeoTIFF and GeoPackage files that only programs for earlier versions call."""

import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.gdal import PIXELS, Georeference, georeference_of, open_raster, read_colors
from lib.files.images import read_header
from lib.files.reading import Bands, turn
from lib.files.values import read_bands
from lib.outputs.geopackage import describe_superpixels, write_polygons
from lib.superpixels import Superpixels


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


def read_each_band(path: Path) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the items of `read_bands`, in the stored orientation like the pixels of `read_geotiff`."""
    orientation = read_header(Path(path))[1] or 1
    for band, values in read_bands(path).items():
        yield band, turn(values, {6: 8, 8: 6}.get(orientation, orientation))  # The others undo themselves.


def to_polygon_layer(
    superpixels: Superpixels,
    bands: Iterable[tuple[int, np.ndarray]],
    georeference: Georeference = PIXELS,
    *,
    tolerance: float = 0,
    project: Path | None = None,
) -> bytes:
    """Return the result of `describe_superpixels` as a GeoPackage; see `write_polygons` for `project`."""
    polygons = describe_superpixels(superpixels, bands, georeference, tolerance=tolerance)
    with tempfile.TemporaryDirectory() as folder:
        write_polygons(file := Path(folder, "layer.gpkg"), [polygons], georeference.crs, project)
        return file.read_bytes()
