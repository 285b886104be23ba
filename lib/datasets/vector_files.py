"""Read the polygons of GIS software and of QuPath."""

import logging
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np
import shapely

from lib.files.gdal import HOW_TO_INSTALL, IN_QGIS, PIXELS, import_rasterio, read_georeference
from lib.files.images import read_place
from lib.files.reading import named_errors
from lib.runtime.errors import InputError, need
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

VECTOR_SUFFIXES = (".geojson", ".gpkg", ".shp", ".kml", ".kmz", ".fgb")


@dataclass(frozen=True)
class VectorFile:
    """A GIS file with polygons, in map coordinates if the image is georeferenced, or else in pixels."""

    file: Path

    kind = "vector file"

    def read(self, size: tuple[int, int], image: Path | None) -> np.ndarray:
        """Return a label map, (H, W) int32, with 0 outside all polygons; see `_number_features`."""
        rasterio = import_rasterio()
        from rasterio.features import rasterize

        georeference = IN_QGIS if image is None else read_place(image)
        is_georeferenced = image is not None and read_georeference(image).has_place
        labels = np.zeros(size, np.int32)
        with named_errors(self.file, self.kind):
            tree, numbers = _read_polygons(self.file, self.file.stat().st_mtime_ns, georeference.crs)
            for each in [georeference, PIXELS] if is_georeferenced else [PIXELS, georeference]:
                corners = each.place(np.array([[0, 0], [0, size[0]], [size[1], 0], size[::-1]]))
                found = tree.query(shapely.box(*corners.min(axis=0), *corners.max(axis=0)))
                polygons = tree.geometries[found]
                largest_first = np.lexsort([found, -shapely.area(polygons)])
                numbered = [(polygons[idx], numbers[found[idx]]) for idx in largest_first]
                if numbered:
                    rasterize(numbered, out=labels, transform=rasterio.Affine(*each.transform))
                if labels.any():
                    return labels
        log_once(
            logger,
            self.file,
            "%s has no polygon inside %s, and other images may be affected; check the coordinate systems",
            self.file,
            image,
        )
        return labels


@lru_cache(maxsize=4)
def _read_polygons(file: Path, _changed: int, crs: str | None) -> tuple[shapely.STRtree, np.ndarray]:
    """Read the polygons of the first layer that has some, in a CRS, and their object numbers.

    `_changed` is the modification time of the file, which invalidates the cache.
    """
    from rasterio.warp import transform

    pyogrio = need("pyogrio", f"{VectorFile.kind}s need pyogrio: {HOW_TO_INSTALL}")
    source = _wrap_feature_list(file)
    layers = dict(pyogrio.list_layers(source))  # Layers of the type "Unknown" may hold any shapes.
    names = [name for kind in ("Polygon", "Unknown") for name in layers if kind in str(layers[name])]
    if len(names) > 1:
        text = "%s has the layers %s; using the first one with polygons"
        log_once(logger, ("layers", file), text, file, ", ".join(names))
    for name in names:
        meta, feature_ids, shapes, _ = pyogrio.raw.read(source, layer=name, columns=[], return_fids=True)
        if len(layers) == 1 and len(shapes) == 0:  # QuPath exports this for an image without annotations.
            return shapely.STRtree([]), feature_ids
        polygons, file_crs = shapely.from_wkb(shapes), meta["crs"]
        is_polygon = (shapely.get_dimensions(polygons) == 2) & ~shapely.is_empty(polygons)
        polygons = polygons[is_polygon]
        if polygons.size:
            # GeoJSON without a CRS should have degrees, but may have pixels, or the CRS of the image.
            has_degrees = (np.abs(shapely.total_bounds(polygons)) <= (180, 90, 180, 90)).all()
            if crs and file_crs and (has_degrees or "4326" not in file_crs):
                points = transform(file_crs, crs, *shapely.get_coordinates(polygons).T)
                shapely.set_coordinates(polygons, np.column_stack(points))
            return shapely.STRtree(polygons), _number_features(file, feature_ids)[is_polygon]
    raise InputError("has no polygon layer")


def _wrap_feature_list(file: Path) -> Path | bytes:
    """Return a source that GDAL can read. QuPath may export a plain list, which is not valid GeoJSON."""
    with file.open("rb") as opened:
        if file.suffix.lower() != ".geojson" or opened.read(1) != b"[":
            return file
    return b'{"type": "FeatureCollection", "name": "features", "features": ' + file.read_bytes() + b"}"


def _number_features(file: Path, feature_ids: np.ndarray) -> np.ndarray:
    """Return the object number of each feature: the ID that GIS software shows, if a label map can hold it.

    The label 0 is taken by the background, so IDs that start at 0, as in a shapefile, are increased by 1.
    """
    if feature_ids.min() < 0 or feature_ids.max() >= np.iinfo(np.int32).max:
        logger.info("objects are numbered from 1 in the order of the features in %s", file)
        return np.arange(1, len(feature_ids) + 1)
    if feature_ids.min() == 0:
        logger.info("the number of an object is its feature ID in %s plus 1", file)
        return feature_ids + 1
    return feature_ids
