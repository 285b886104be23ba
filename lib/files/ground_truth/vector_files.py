"""Read the polygons of GIS software and of QuPath."""

import json
import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
import shapely

from lib.files.gdal import HOW_TO_INSTALL, IN_QGIS, PIXELS, Georeference, import_rasterio, read_georeference
from lib.files.ground_truth.stored_labels import Shape, StoredLabels
from lib.files.images import read_image_shape, read_upright_georeference
from lib.files.reading import named_errors
from lib.files.text import read_json
from lib.runtime.errors import InputError, need
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class Layer:
    """The polygons of a vector file, and its features that have no area."""

    tree: shapely.STRtree
    numbers: np.ndarray  # the label of each polygon
    shapes: dict[int, Shape]  # by label, in the same order
    skipped: list[Shape]  # the points and lines of all layers
    other_geometries: np.ndarray  # the points and lines of this layer


@dataclass(frozen=True)
class VectorFile:
    """A GIS file with polygons, in map coordinates if the image is georeferenced, or else in pixels."""

    file: Path

    kind = "vector file"

    def read_layer(self, image: Path | None) -> Layer:
        """Read the features, in the coordinate system of an image."""
        import_rasterio()
        crs = (IN_QGIS if image is None else read_upright_georeference(image)).crs
        with named_errors(self.file, self.kind):
            return _read_layer(self.file, self.file.stat().st_mtime_ns, crs)

    def read(self, size: tuple[int, int], image: Path | None, below: Collection[int] = ()) -> StoredLabels:
        """Rasterize the polygons, with 0 outside them. Smaller ones are on top, except for those `below`."""
        rasterio = import_rasterio()
        from rasterio.features import rasterize

        georeference = IN_QGIS if image is None else read_upright_georeference(image)
        is_georeferenced = image is not None and read_georeference(image).is_georeferenced
        labels, layer = np.zeros(size, np.int32), self.read_layer(image)
        with named_errors(self.file, self.kind):
            for each in [georeference, PIXELS] if is_georeferenced else [PIXELS, georeference]:
                found = layer.tree.query(_footprint(each, size))
                polygons, numbers = layer.tree.geometries[found], layer.numbers[found]
                order = np.lexsort([found, -shapely.area(polygons), ~np.isin(numbers, list(below))])
                if numbered := [(polygons[idx], numbers[idx]) for idx in order]:
                    rasterize(numbered, out=labels, transform=rasterio.Affine(*each.transform))
                if labels.any():
                    return StoredLabels(labels, layer.shapes)
        return StoredLabels(labels, layer.shapes)

    def misses(self, image: Path) -> bool:
        """Return True if the file has polygons, and all of them lie outside an image."""
        tree, size = self.read_layer(image).tree, read_image_shape(image)
        footprints = [_footprint(each, size) for each in (read_upright_georeference(image), PIXELS)]
        return len(tree) > 0 and not tree.query(footprints, predicate="intersects").size


def reject_misplaced(labels: Mapping[Path, Sequence[Any]]) -> None:
    """Raise an InputError for a vector file among the labels of images that misses all of its images.

    One file may be shared by many images, so it need not have a polygon in each.
    """
    users = defaultdict(list)
    for image, own in labels.items():
        for label in own:
            if isinstance(label, VectorFile) and image.is_file():  # Video files have no georeference.
                users[label].append(image)
    for label, images in users.items():
        if all(map(label.misses, images)):
            raise InputError(f"{label.file} has no polygon inside {images[0]}; check the coordinate systems")


def _footprint(georeference: Georeference, size: tuple[int, int]) -> shapely.Polygon:
    """Return the bounding box of an image (H, W) in the coordinates of a georeference."""
    corners = georeference.to_ground(np.array([[0, 0], [0, size[0]], [size[1], 0], size[::-1]]))
    return shapely.box(*corners.min(axis=0), *corners.max(axis=0))


@lru_cache(maxsize=4)
def _read_layer(file: Path, _changed: int, crs: str | None) -> Layer:
    """Read the polygons of the only layer that has some, in a CRS.

    `_changed` is the modification time of the file, which invalidates the cache.
    """
    from rasterio.warp import transform

    pyogrio = need("pyogrio", f"{VectorFile.kind}s need pyogrio: {HOW_TO_INSTALL}")
    source = _to_geojson(file) if file.suffix.lower() == ".geojson" else file
    skipped: list[Shape] = []
    layer = Layer(shapely.STRtree([]), np.arange(0), {}, skipped, np.empty(0, object))
    layers = [(idx, name, kind) for idx, (name, kind) in enumerate(pyogrio.list_layers(source)) if kind]
    first_name = ""
    # Layers of the type "Unknown" may hold any shapes, so they come after those of polygons.
    for idx, name, _ in sorted(layers, key=lambda each: "Polygon" not in each[2]):
        meta, feature_ids, encoded, columns = pyogrio.raw.read(source, layer=idx, return_fids=True)
        geometries, file_crs = shapely.from_wkb(encoded), meta["crs"]
        fields = {key: values.tolist() for key, values in zip(meta["fields"], columns, strict=True)}
        rows = range(len(geometries))
        shapes = [Shape("", {key: _parse(values[row]) for key, values in fields.items()}) for row in rows]
        dimensions = np.where(shapely.is_empty(geometries), -1, shapely.get_dimensions(geometries))
        is_polygon, is_other = dimensions == 2, np.isin(dimensions, (0, 1))
        skipped += compress(shapes, is_other)
        if is_polygon.any() and layer.shapes:
            text = f"has several layers with polygons, such as {first_name} and {name}"
            raise InputError(f"{text}; export the layer that you need, or merge them into one")
        if is_polygon.any():
            first_name = name
            # GeoJSON without a CRS should have degrees, but may have pixels, or the CRS of the image.
            has_degrees = (np.abs(shapely.total_bounds(geometries)) <= (180, 90, 180, 90)).all()
            if crs and file_crs and (has_degrees or "4326" not in file_crs):
                points = transform(file_crs, crs, *shapely.get_coordinates(geometries).T)
                shapely.set_coordinates(geometries, np.column_stack(points))
            numbers = _number_features(file, feature_ids)[is_polygon]
            by_number = dict(zip(numbers.tolist(), compress(shapes, is_polygon), strict=True))
            layer = Layer(
                shapely.STRtree(geometries[is_polygon]), numbers, by_number, skipped, geometries[is_other]
            )
    return layer


def _parse(value: Any) -> Any:
    """Return the value of a field. GDAL turns nested properties into JSON text, which is parsed again."""
    with suppress(ValueError):
        return json.loads(value) if isinstance(value, str) and value.startswith(("{", "[")) else value
    return value


def _to_geojson(file: Path) -> bytes:
    """Return a source that GDAL can read. QuPath may export a plain list, and may nest its objects."""
    content = read_json(file)
    if isinstance(content, list):
        content = {"type": "FeatureCollection", "features": content}
    elif content.get("type") == "Feature":
        content = {"type": "FeatureCollection", "features": [content], "crs": content.get("crs")}
    if "features" in content:
        content["features"] = list(_flatten(content["features"]))
    return json.dumps(content).encode()


def _flatten(features: list[Any]) -> Iterator[Any]:
    for feature in features:
        children = (feature.get("properties") or {}).pop("childObjects", [])
        yield feature
        yield from _flatten(children)


def _number_features(file: Path, feature_ids: np.ndarray) -> np.ndarray:
    """Return the object number of each feature: the ID that GIS software shows, if a label map can hold it.

    The label 0 is taken by the background, so IDs that start at 0, as in a shapefile, are increased by 1.
    """
    is_unique = len(np.unique(feature_ids)) == len(feature_ids)
    if not is_unique or feature_ids.min() < 0 or feature_ids.max() >= np.iinfo(np.int32).max:
        logger.info("objects are numbered from 1 in the order of the features in %s", file)
        return np.arange(1, len(feature_ids) + 1)
    if feature_ids.min() == 0:
        text = "the number of an object is its feature ID in %s plus 1"
        log_once(logger, "feature IDs", text, file, level=logging.INFO)
        return feature_ids + 1
    return feature_ids
