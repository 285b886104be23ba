"""Read the bands of a GeoTIFF file, and write label maps for GIS software."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.gdal import (
    PIXELS,
    Georeference,
    georeference_of,
    import_rasterio,
    open_raster,
    read_colors,
)
from lib.files.images import read_header
from lib.files.marks import mark_of
from lib.files.reading import Bands, turn
from lib.files.values import read_bands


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


def to_label_geotiff(
    labels: np.ndarray,
    georeference: Georeference = PIXELS,
    *,
    description: str = "",
    palette: Mapping[int, Sequence[int]] | None = None,
) -> bytes:
    """Return a label map (H, W) as a GeoTIFF file, compressed by deflate.

    Labels have the smallest type of unsigned integers that holds them and nodata, its largest number, which
    replaces -1. `description` is stored in the tag ImageDescription. With a `palette` of the RGB color of
    each possible label, nodata is the largest other number. Raises `InputError` if rasterio is missing.
    """
    rasterio = import_rasterio()
    dtype = choose_label_type(max(*palette, len(palette)) if palette else int(labels.max()) + 1)
    nodata = next(value for value in range(np.iinfo(dtype).max, -1, -1) if value not in (palette or ()))
    profile = {"driver": "GTiff", "count": 1, "dtype": dtype.name, "nodata": nodata, "compress": "deflate"}
    place = {"crs": georeference.crs, "transform": rasterio.Affine(*georeference.transform)}
    height, width = labels.shape
    with rasterio.MemoryFile() as memory:
        with memory.open(**profile, **place, height=height, width=width, bigtiff="if_safer") as file:
            file.update_tags(TIFFTAG_SOFTWARE=mark_of(labels), TIFFTAG_IMAGEDESCRIPTION=description)
            if palette and dtype.itemsize <= 2:
                file.write_colormap(1, palette)
            file.write(np.where(labels < 0, nodata, labels.astype(dtype)), 1)
        return memory.read()


def choose_label_type(n_labels: int) -> np.dtype:
    """Return the smallest unsigned type that holds the labels, and nodata as its largest number."""
    return np.min_scalar_type(n_labels)
