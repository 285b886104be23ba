"""Find the area of a pixel, from the georeference of an image or the calibration of a microscope."""

import logging
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from lib.files.calibration import read_calibration
from lib.files.gdal import Georeference, is_geotiff
from lib.files.images import read_upright_georeference
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# These are Cartesian coordinates in meters, which no projection distorts. They name no datum, because PROJ
# would then choose a datum shift for each point, and the jumps between the shifts would count as ground.
_GEOCENTRIC = "+proj=geocent +ellps=WGS84"
_MIN_GROUND_SPACING = 1000  # micrometers; from this `pixel_spacing` on, areas are in square meters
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


def read_pixel_areas(
    image: Path, shape: tuple[int, ...], corner: tuple[int, int] = (0, 0), *, spacing: float | None = None
) -> PixelAreas:
    """Return the areas of the pixels (H, W) of an image file, from the pixel `corner` (x, y) on.

    `spacing` is the side of a pixel in micrometers. It overrides the physical area that the file states.
    """
    areas, crs = PixelAreas(), None
    if is_georeferenced := is_geotiff(image):
        from rasterio._err import CPLE_BaseError  # rasterio raises the errors of PROJ under this name only.
        from rasterio.crs import CRS

        georeference = read_upright_georeference(image)
        crs = georeference.crs and CRS.from_wkt(georeference.crs)
        unit = "map units" if not crs else "degrees" if crs.is_geographic else "CRS units"
        areas = PixelAreas(georeference.pixel_area, f"square {unit}")
    if spacing is not None:
        column, side = ("area_um2", spacing) if spacing < _MIN_GROUND_SPACING else ("area_m2", spacing / 1e6)
        return areas._replace(column=column, physical=side**2)
    if not is_georeferenced:
        area = read_calibration(image) if image.is_file() else None
        return areas if area is None else areas._replace(column="area_um2", physical=area)
    if not crs:
        text = "%s has no CRS, so its area on the ground is unknown; assign one, or give `pixel_spacing`"
        log_once(logger, "no CRS", text, image)
        return areas
    try:
        return areas._replace(column="area_m2", physical=_measure_ground(georeference, shape, corner))
    except CPLE_BaseError:
        if not (crs.is_geographic or crs.is_projected):  # a local survey
            _, meters = crs.units_factor
            return areas._replace(column="area_m2", physical=georeference.pixel_area * meters**2)
        text = "%s is not entirely on the Earth, so it gets no area_m2 without `pixel_spacing`"
        log_once(logger, "no ground", text, image)
        return areas


def _measure_ground(
    georeference: Georeference, shape: tuple[int, ...], corner: tuple[int, int]
) -> np.ndarray:
    """Return the area of each pixel on the ellipsoid, (H, W) in square meters."""
    from rasterio.warp import transform

    rows, cols = (np.linspace(0, length, min(length, _N_SAMPLES) + 1) for length in shape)
    x, y = georeference.to_ground(np.dstack(np.meshgrid(cols, rows)).reshape(-1, 2) + corner).T
    geocentric = transform(georeference.crs, _GEOCENTRIC, x, y, np.zeros_like(x))
    points = np.transpose(geocentric).reshape(len(rows), -1, 3)
    diagonals = points[1:, 1:] - points[:-1, :-1], points[1:, :-1] - points[:-1, 1:]
    areas = np.linalg.norm(np.cross(*diagonals), axis=2) / (2 * rows[1] * cols[1])
    return np.asarray(
        Image.fromarray(areas.astype(np.float32)).resize((shape[1], shape[0]), Image.Resampling.BILINEAR)
    )
