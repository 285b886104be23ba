"""Read the polygons of GIS software and of QuPath."""

import json
import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import shapely

from lib.datasets.class_fields import NO_FIELD, OBJECT, Key, Objects, choose_classes, to_key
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

    def read(self, size: tuple[int, int], image: Path | None, class_field: str | None = NO_FIELD) -> Objects:
        """Rasterize the polygons, with 0 outside all of them; see `_number_features` and `_find_frames`."""
        rasterio = import_rasterio()
        from rasterio.features import rasterize

        georeference = IN_QGIS if image is None else read_place(image)
        is_georeferenced = image is not None and read_georeference(image).has_place
        labels = np.zeros(size, np.int32)
        with named_errors(self.file, self.kind):
            changed = self.file.stat().st_mtime_ns
            tree, numbers, classes, frames = _read_polygons(self.file, changed, georeference.crs, class_field)
            for each in [georeference, PIXELS] if is_georeferenced else [PIXELS, georeference]:
                corners = each.place(np.array([[0, 0], [0, size[0]], [size[1], 0], size[::-1]]))
                found = tree.query(shapely.box(*corners.min(axis=0), *corners.max(axis=0)))
                polygons = tree.geometries[found]
                largest_first = np.lexsort([found, -shapely.area(polygons)])
                numbered = [(polygons[idx], numbers[found[idx]]) for idx in largest_first]
                transform = rasterio.Affine(*each.transform)
                if numbered:
                    rasterize(numbered, out=labels, transform=transform)
                if labels.any():
                    if frames:
                        is_framed = rasterize(frames, size, transform=transform, dtype=np.uint8) > 0
                        labels = np.ma.MaskedArray(labels, ~is_framed & (labels == 0))
                    return Objects(labels, classes)
        log_once(
            logger,
            self.file,
            "%s has no polygon inside %s, and other images may be affected; check the coordinate systems",
            self.file,
            image,
        )
        return Objects(labels, classes)


class _Layer(NamedTuple):
    tree: shapely.STRtree  # of the polygons
    numbers: np.ndarray  # the label of each polygon
    classes: dict[int, Key]  # of each label
    frames: list[shapely.Geometry]  # If there are any, the background outside them is void.


@lru_cache(maxsize=4)
def _read_polygons(file: Path, _changed: int, crs: str | None, class_field: str | None) -> _Layer:
    """Read the polygons of the first layer that has some, in a CRS.

    `_changed` is the modification time of the file, which invalidates the cache.
    """
    from rasterio.warp import transform

    pyogrio = need("pyogrio", f"{VectorFile.kind}s need pyogrio: {HOW_TO_INSTALL}")
    source = _wrap_feature_list(file)
    layers = dict(pyogrio.list_layers(source))  # Layers of the type "Unknown" may hold any shapes.
    names = [name for kind in ("Polygon", "Unknown") for name in layers if kind in str(layers[name])]
    if len(names) > 1:
        text = "%s has the layers %s; using the first one with polygons; export another one to use it"
        log_once(logger, ("layers", file), text, file, ", ".join(names))
    for name in names:
        meta, feature_ids, shapes, columns = pyogrio.raw.read(source, layer=name, return_fids=True)
        if len(layers) == 1 and len(shapes) == 0:  # QuPath exports this for an image without annotations.
            return _Layer(shapely.STRtree([]), feature_ids, {0: 0}, [])
        polygons, file_crs = shapely.from_wkb(shapes), meta["crs"]
        is_polygon = (shapely.get_dimensions(polygons) == 2) & ~shapely.is_empty(polygons)
        polygons = polygons[is_polygon]
        if polygons.size:
            # GeoJSON without a CRS should have degrees, but may have pixels, or the CRS of the image.
            has_degrees = (np.abs(shapely.total_bounds(polygons)) <= (180, 90, 180, 90)).all()
            if crs and file_crs and (has_degrees or "4326" not in file_crs):
                points = transform(file_crs, crs, *shapely.get_coordinates(polygons).T)
                shapely.set_coordinates(polygons, np.column_stack(points))
            fields = {
                key: _to_list(values[is_polygon]) for key, values in zip(meta["fields"], columns, strict=True)
            }
            numbers = _number_features(file, feature_ids)[is_polygon]
            chosen = choose_classes(fields, class_field, file)
            classes = {number: chosen.get(idx, OBJECT) for idx, number in enumerate(numbers.tolist())}
            frames, is_object = _find_frames(file, polygons, fields)
            return _Layer(shapely.STRtree(polygons[is_object]), numbers[is_object], {0: 0} | classes, frames)
    raise InputError("has no polygon layer")


def _to_list(values: np.ndarray) -> list[Any]:
    """Return the values of a field. GDAL turns nested properties into JSON text, which is parsed again."""
    with suppress(ValueError):
        return [
            json.loads(each) if isinstance(each, str) and each[:1] == "{" else each
            for each in values.tolist()
        ]
    return values.tolist()


def _find_frames(
    file: Path, polygons: np.ndarray, fields: dict[str, list[Any]]
) -> tuple[list[shapely.Geometry], np.ndarray]:
    """Return the annotations in which QuPath has detected cells, and which polygons are objects.

    Such a frame is an object only if it has a class. The names of QuPath's helper classes end in an asterisk.
    """
    kinds = fields.get("objectType") or fields.get("object_type") or len(polygons) * [""]
    is_cell = np.array([kind in ("cell", "detection") for kind in kinds])
    is_object = np.ones(len(kinds), bool)
    others, centers = np.flatnonzero(~is_cell), shapely.STRtree(shapely.centroid(polygons[is_cell]))
    frames = others[np.unique(centers.query(polygons[others], predicate="contains")[0])]
    for idx in frames:
        name = to_key(fields["classification"][idx]) if "classification" in fields else None
        is_object[idx] = name is not None and not str(name).endswith("*")
        text = "%s has an annotation that encloses its cells; the pixels outside such annotations are void"
        log_once(logger, "frames", text, file, level=logging.INFO)
    return list(polygons[frames]), is_object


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
        text = "the number of an object is its feature ID in %s plus 1"
        log_once(logger, "feature IDs", text, file, level=logging.INFO)
        return feature_ids + 1
    return feature_ids
