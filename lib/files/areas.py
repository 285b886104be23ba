"""Find the area of a pixel, from the georeference of an image or the calibration of a microscope."""

import logging
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import numpy as np
from PIL import Image
from tifffile import TiffFile

from lib.files.gdal import Georeference, is_geotiff
from lib.files.images import read_place
from lib.files.reading import is_tiff, named_errors
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# Inches are missing, because ImageJ takes them from the resolution of a printer.
_MICROMETERS = {"pm": 1e-6, "\u00c5": 1e-4, "nm": 1e-3, "mm": 1e3, "cm": 1e4, "m": 1e6}
_MICROMETERS |= dict.fromkeys(("um", "\u00b5m", "\u03bcm", r"\u00B5m", "micron", "microns", "micrometer"), 1)
# Converters turn these dots per inch into micrometers.
_PRINTED_SIDES = 25_400 / np.array([72, 96, 150, 300])
_GEOCENTRIC = "EPSG:4978"  # Cartesian coordinates in meters, which no projection distorts
_N_SAMPLES = 96  # rows and columns at which the area on the ground is computed


class PixelAreas(NamedTuple):
    """The area of the pixels of an image or a region."""

    in_crs: float = 1.0
    unit: str = "pixels"  # of `in_crs`
    column: str | None = None  # "area_m2" or "area_um2", if the physical area is known
    physical: np.ndarray | float = 1.0  # (H, W) on the ground, where it depends on the position

    def measure(self, labels: np.ndarray, n_labels: int) -> dict[str, np.ndarray]:
        """Return the columns with the areas of the labels from 0 in a map (H, W). The label -1 is skipped."""
        indices = labels.ravel() + 1
        sizes = np.bincount(indices, minlength=n_labels + 1)[1:]
        columns = {
            "n_pixels": sizes,
            "area": sizes * self.in_crs,
            "area_unit": np.full(n_labels, self.unit, object),
        }
        if self.column:
            weights = np.broadcast_to(self.physical, labels.shape).ravel()
            columns[self.column] = np.bincount(indices, weights, n_labels + 1)[1:]
        return columns


def read_pixel_areas(image: Path, shape: tuple[int, ...], corner: tuple[int, int] = (0, 0)) -> PixelAreas:
    """Return the areas of the pixels (H, W) of an image file, from the pixel `corner` (x, y) on."""
    if not is_geotiff(image):
        area = _read_calibration(image) if is_tiff(image) else None
        return PixelAreas() if area is None else PixelAreas(column="area_um2", physical=area)
    from rasterio._err import CPLE_BaseError  # rasterio raises the errors of PROJ under this name only.
    from rasterio.crs import CRS

    place = read_place(image)
    if place.crs is None:
        text = "%s has no CRS, so its area on the ground is unknown; assign one in your GIS"
        log_once(logger, "no CRS", text, image)
        return PixelAreas(place.pixel_area, "square map units")
    crs = CRS.from_wkt(place.crs)
    areas = PixelAreas(place.pixel_area, "square degrees" if crs.is_geographic else "square CRS units")
    try:
        return areas._replace(column="area_m2", physical=_measure_ground(place, shape, corner))
    except CPLE_BaseError:
        if not (crs.is_geographic or crs.is_projected):  # a local survey
            return areas._replace(column="area_m2", physical=place.pixel_area * crs.units_factor[1] ** 2)
        log_once(logger, "no ground", "%s is not entirely on the Earth, so it gets no area_m2", image)
        return areas


def _measure_ground(place: Georeference, shape: tuple[int, ...], corner: tuple[int, int]) -> np.ndarray:
    """Return the area of each pixel on the ellipsoid, (H, W) in square meters."""
    from rasterio.warp import transform

    rows, cols = (np.linspace(0, length, min(length, _N_SAMPLES) + 1) for length in shape)
    x, y = place.place(np.dstack(np.meshgrid(cols, rows)).reshape(-1, 2) + corner).T
    points = np.transpose(transform(place.crs, _GEOCENTRIC, x, y, np.zeros_like(x))).reshape(len(rows), -1, 3)
    diagonals = points[1:, 1:] - points[:-1, :-1], points[1:, :-1] - points[:-1, 1:]
    areas = np.linalg.norm(np.cross(*diagonals), axis=2) / (2 * rows[1] * cols[1])
    return np.asarray(
        Image.fromarray(areas.astype(np.float32)).resize((shape[1], shape[0]), Image.Resampling.BILINEAR)
    )


def _read_calibration(image: Path) -> float | None:
    """Return the square micrometers per pixel that an OME, ImageJ or Aperio file states, or None."""
    sides = [0.0, 0.0]
    incomplete = suppress(KeyError, ValueError, ZeroDivisionError, ElementTree.ParseError)
    with named_errors(image, "image"), TiffFile(image) as tiff, incomplete:
        page = tiff.pages.first
        if tiff.ome_metadata:
            pixels, *_ = ElementTree.fromstring(tiff.ome_metadata).iterfind(".//{*}Pixels")
            names = "PhysicalSizeX", "PhysicalSizeY"
            sides = [
                float(pixels.attrib[name]) * _MICROMETERS[pixels.get(f"{name}Unit", "um")] for name in names
            ]
        elif about := tiff.imagej_metadata:
            units = about["unit"], about.get("yunit", about["unit"])
            sides = [_MICROMETERS[unit] / count for unit, count in zip(units, page.resolution, strict=True)]
        elif found := re.match(r"(?s)Aperio.*\|\s*MPP\s*=\s*([\d.,]+)", page.description):
            sides = 2 * [float(found[1].replace(",", "."))]
    is_calibrated = min(sides) > 0 and not np.isclose(sides[0], _PRINTED_SIDES, rtol=1e-3).any()
    return sides[0] * sides[1] if is_calibrated else None
