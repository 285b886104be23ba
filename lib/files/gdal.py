"""Read images that have a georeference, nodata or a mask.

GDAL reads them, through rasterio. `lib.files.tiff` and `lib.files.pillow` read other images.
"""

import logging
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from lib.files.reading import Bands, StoredImage, check_bands, must_choose, named_errors, to_channels
from lib.pipeline.preprocessing.pil_images import turn
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError, need
from lib.runtime.notices import log_once

if TYPE_CHECKING:
    from rasterio.io import DatasetReader
    from tifffile import TiffTags

logger = logging.getLogger(__name__)

VECTOR_SUFFIXES = (".geojson", ".gpkg", ".shp", ".kml", ".kmz", ".fgb")
HOW_TO_INSTALL = "pip install rasterio pyogrio"
NEEDS_PYOGRIO = f"GeoPackages need pyogrio: {HOW_TO_INSTALL}"

# GDAL's drivers by the first two bytes of a file; without a driver, a text could make GDAL open other files.
_DRIVERS = {
    **dict.fromkeys((b"II", b"MM"), "GTiff"),
    **dict.fromkeys((b"\0\0", b"\xff\x4f"), "JP2OpenJPEG"),
    b"\xff\xd8": "JPEG",
    b"\x89P": "PNG",
}

RPC_TAG = 50844  # the rational polynomial coefficients of a satellite
# TIFF tags: scale, tie points and matrix of the transform, keys, numbers and texts of the CRS, and RPCs.
GEO_TAGS = (33550, 33922, 34264, 34735, 34736, 34737, RPC_TAG)
NODATA_TAG = 42113  # as GDAL writes it
ORIENTATION_TAG = 274


class Georeference(NamedTuple):
    """The coordinates of an image on the ground.

    The corner of pixels at column x and row y lies at (a * x + b * y + c, d * x + e * y + f), where
    `transform` is (a, b, c, d, e, f), as in rasterio.
    """

    crs: str | None = None  # coordinate reference system as WKT
    transform: tuple[float, ...] = (1.0, 0.0, 0.0, 0.0, 1.0, 0.0)

    @property
    def is_georeferenced(self) -> bool:
        """False if coordinates are pixels."""
        return self != PIXELS

    @property
    def pixel_area(self) -> float:
        """Area of a pixel, in the square of the units of the CRS."""
        a, b, _, d, e, _ = self.transform
        return abs(a * e - b * d)

    def to_ground(self, corners: np.ndarray) -> np.ndarray:
        """Return where corners of pixels (N, 2), column first, lie on the ground, (N, 2)."""
        matrix = np.reshape(self.transform, (2, 3))
        return corners @ matrix[:, :2].T + matrix[:, 2]


PIXELS = Georeference()  # of images without a georeference: x to the right, y down
IN_QGIS = Georeference(None, (1.0, 0.0, 0.0, 0.0, -1.0, 0.0))  # which shows them at y from 0 to -height


def is_geotiff(path: Path) -> bool:
    """Return True if an image has a georeference, and rasterio is there to read it."""
    return read_georeference(path).is_georeferenced


def read_by_gdal(
    path: Path, bands: Bands | None, tags: TiffTags, *, whole: bool, window: Region | None = None
) -> StoredImage | None:
    """Read a TIFF file with a georeference, nodata or a mask; None for others, and without rasterio."""
    if find_spec("rasterio") is None:
        if any(tag in tags for tag in GEO_TAGS):
            text = "%s has a georeference, which is only copied to TIFF outputs; to use it: %s"
            log_once(logger, "no rasterio", text, path, HOW_TO_INSTALL)
        return None
    try:
        file = import_rasterio().open(path, driver="GTiff")
    except OSError as error:
        if "missing codec" in str(error):
            text = "GDAL lacks the codec of %s, so such georeferences are only copied; use Deflate"
            log_once(logger, "missing codec", text, path)
        return None
    with file:
        is_georeferenced = georeference_of(file).is_georeferenced
        flags = [{flag.name for flag in of_band} for of_band in file.mask_flag_enums]
        # Opacity alone is laid on white, as in other formats.
        if not is_georeferenced and not any(of_band.isdisjoint({"all_valid", "alpha"}) for of_band in flags):
            return None
        stored = _read_all(file, window) if whole else read_colors(file, bands, window)
        orientation = None if is_georeferenced else orientation_of(tags)
        return stored._replace(pixels=turn(stored.pixels, orientation))


def orientation_of(tags: TiffTags) -> int | None:
    """Return how a TIFF page is turned. A georeference describes the stored pixels, so they stay."""
    return None if any(code in tags for code in GEO_TAGS) else tags.valueof(ORIENTATION_TAG)


def read_pages(path: Path, pages: Sequence[int], window: Region) -> np.ndarray:
    """Read a window of all bands of some pages of a TIFF file, counted from 0, as stored, (h, w, C)."""
    parts = []
    for page in pages:
        with import_rasterio().open(f"GTIFF_DIR:{page + 1}:{path}", driver="GTiff") as file:
            parts.append(file.read(window=_to_window(window)))
    return np.moveaxis(np.concatenate(parts), 0, -1)


def read_converted(path: Path, bands: Bands | None, window: Region) -> StoredImage:
    """Read a window of a TIFF file whose values must be converted to colors, such as a palette or YCbCr."""
    with open_raster(path) as file:
        return read_colors(file, bands, window)


def read_georeference(path: Path) -> Georeference:
    """Read where an image lies; `PIXELS` if it has no readable georeference, and without rasterio."""
    if find_spec("rasterio") is None:
        return PIXELS
    try:
        with open_raster(path) as file:
            return georeference_of(file)
    except InputError:  # GDAL does not know all formats of Pillow
        return PIXELS


def read_control_points(path: Path) -> dict[str, Any]:
    """Return the control points and the RPCs of an image as keywords of `rasterio.open`, if it has any."""
    with suppress(InputError), open_raster(path) as file:  # GDAL may be missing, or not know the format.
        (gcps, crs), rpcs = file.gcps, file.rpcs
        if gcps or rpcs:
            return {"gcps": gcps, "crs": crs, "rpcs": rpcs}
    return {}


def check_same_grid(image: Path, mask: Path) -> None:
    """Raise `InputError` if an image and its mask, depth or labels are georeferenced to different grids."""
    if not all(read_georeference(path).is_georeferenced for path in (mask, image)):  # most masks have none
        return
    from rasterio.warp import transform

    with open_raster(image) as first, open_raster(mask) as second:
        # The first and the last corner of each, (x, y).
        here, there = (file.xy([0, file.height], [0, file.width], offset="ul") for file in (first, second))
        if first.crs and second.crs:  # which may be one CRS in other words
            there = transform(second.crs, first.crs, *there)
        shift = np.abs(np.subtract(here, there)).max() / georeference_of(first).pixel_area ** 0.5
    if shift > 0.5:  # pixels, which rounding explains
        raise InputError(
            f"{mask} is offset from {image} by {shift:.1f} pixels; warp it to the grid of the image"
        )


def resample_to_image(image: Path, values: np.ndarray, file: Path) -> np.ndarray | None:
    """Resample the values (h, w, C) of a georeferenced `file` with another pixel size to an image.

    The edges of two such grids rarely coincide, so they may differ by less than one pixel of the file.
    Returns None if the grids differ by more, or if they need no resampling other than a resize.
    """
    if not all(read_georeference(path).is_georeferenced for path in (file, image)):
        return None
    from rasterio.transform import rowcol
    from rasterio.warp import transform

    with open_raster(image) as first, open_raster(file) as second:
        corners = first.xy([0, first.height], [0, first.width], offset="ul")
        if first.crs and second.crs:
            corners = transform(first.crs, second.crs, *corners)
        # The first and the last corner of the image, as (row, column) in the file.
        start, stop = np.transpose(rowcol(second.transform, *corners, op=lambda position: position))
        steps, shape = (stop - start) / first.shape, first.shape
    overhang = np.abs([start, stop - values.shape[:2]]).max()
    if not 0.01 < overhang < 1 or np.allclose(steps, 1, atol=0.05):
        return None
    for axis in (0, 1):
        centers = start[axis] + steps[axis] * (np.arange(shape[axis]) + 0.5)
        values = values.take(centers.astype(int), axis=axis, mode="clip")
    return values


def import_rasterio() -> ModuleType:
    rasterio = need("rasterio", f"GeoTIFF files and GeoPackages need rasterio: {HOW_TO_INSTALL}")
    # At each call, as filters may be reset. We handle files without a georeference, and opacity and nodata.
    for category in (rasterio.errors.NotGeoreferencedWarning, rasterio.errors.NodataShadowWarning):
        warnings.filterwarnings("ignore", category=category)
    return rasterio


@contextmanager
def open_raster(path: Path) -> Iterator[DatasetReader]:
    """Open an image with GDAL; errors in the block name it."""
    rasterio = import_rasterio()
    with named_errors(path, "image"):
        with open(path, "rb") as content:
            driver = _DRIVERS.get(content.read(2))
        if driver is None:
            raise InputError("is not a TIFF, JPEG 2000, JPEG or PNG file")
        with rasterio.open(path, driver=driver) as file:
            yield file


def georeference_of(file: DatasetReader) -> Georeference:
    if file.gcps[0]:
        text = "%s has only ground control points, so polygons and areas are in pixels; gdalwarp converts it"
        log_once(logger, "control points", text, file.name)
    return Georeference(file.crs.to_wkt() if file.crs else None, tuple(file.transform)[:6])


def _roles(file: DatasetReader) -> tuple[list[int], list[int], int | None]:
    """Return the bands of data; red, green and blue, if the file names all three; and opacity."""
    by_name = {color.name: band for band, color in enumerate(file.colorinterp, start=1)}
    opacity = by_name.get("alpha")
    colors = [by_name[name] for name in ("red", "green", "blue") if name in by_name]
    return [band for band in file.indexes if band != opacity], colors if len(colors) == 3 else [], opacity


def merge_band_masks(values: np.ndarray, is_empty: np.ndarray, *, is_color: bool) -> np.ndarray:
    """Return the pixels without data, (H, W, 1), given those of each band of `values`, (H, W, C).

    Where only some bands hold nodata, that value is clipped in place, so that it does not widen their range.
    It stays if it `is_color`, as 0 is in pure red.
    """
    is_masked = is_empty.all(axis=2, keepdims=True) | ~np.isfinite(values).all(axis=2, keepdims=True)
    if values.dtype != np.uint8 and not is_color:
        for band, is_missing in zip(np.moveaxis(values, 2, 0), np.moveaxis(is_empty, 2, 0), strict=True):
            is_gap = is_missing & ~is_masked[..., 0]
            if is_gap.any():
                known = band[~is_missing]
                band[is_gap] = band[is_gap].clip(known.min(), known.max()) if known.size else 0
    return is_masked


def read_colors(file: DatasetReader, bands: Bands | None, window: Region | None = None) -> StoredImage:
    """Read gray values or colors with their alpha channel, masked where there is no data."""
    check_bands(bands, file.count)
    data, colors, opacity = _roles(file)
    chosen = to_channels(bands) if bands else colors or data
    if len(chosen) not in (1, 3):
        raise must_choose(file.count)
    part = _to_window(window)
    values = np.moveaxis(file.read(chosen, window=part), 0, -1)
    is_empty = ~np.isfinite(values)  # (H, W, C); this also covers nodata and transparent pixels
    if opacity not in chosen:
        is_empty |= np.moveaxis(file.read_masks(chosen, window=part), 0, -1) == 0
        if opacity:  # GDAL ignores it beside nodata
            is_empty |= file.read(opacity, window=part)[..., None] == 0
    is_color = file.nodata == 0 and not (bands and list(chosen) != colors)
    is_masked = merge_band_masks(values, is_empty, is_color=is_color)
    if bands is None and file.colorinterp[0].name == "palette":
        palette = np.zeros((2**16, 3), dtype=np.uint8)
        for index, color in file.colormap(1).items():
            palette[index] = color[:3]
        values = palette[values[..., 0]]
    elif bands is None and opacity:
        values = np.concatenate([values, file.read(opacity, window=part)[..., None]], axis=2)
    pixels = np.ma.MaskedArray(values, np.broadcast_to(is_masked, values.shape))
    has_opacity = bands is None and opacity is not None
    return StoredImage(pixels, has_opacity=has_opacity, has_colors=list(chosen) == colors, alpha_band=opacity)


def _read_all(file: DatasetReader, window: Region | None) -> StoredImage:
    """Read all bands. Red, green and blue are one color, which is nodata only where all three are."""
    part, (_, colors, alpha_band) = _to_window(window), _roles(file)
    is_empty, is_color = file.read_masks(window=part) == 0, np.isin(file.indexes, colors)
    is_empty &= all(flag.name != "alpha" for flag in file.mask_flag_enums[0])  # That band may be data.
    is_empty[is_color] = is_empty[is_color].all(axis=0)
    pixels = np.moveaxis(np.ma.MaskedArray(file.read(window=part), is_empty), 0, -1)
    return StoredImage(pixels, has_colors=colors == [1, 2, 3], alpha_band=alpha_band)


def _to_window(region: Region | None) -> tuple[tuple[int, int], ...] | None:
    return None if region is None else tuple((each.start, each.stop) for each in region)
