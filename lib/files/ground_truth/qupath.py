"""Tell the frames and the ignored areas of QuPath from its objects."""

from functools import lru_cache
from typing import NamedTuple

import numpy as np
import shapely

from lib.files.ground_truth.class_fields import qupath_type, to_key
from lib.files.ground_truth.vector_files import Layer

_MIN_INSIDE = 0.9  # fraction of an annotation that lies in its frame, and of a rectangle in its bounding box


class Roles(NamedTuple):
    """The labels of a vector file that are not objects."""

    frames: list[int]  # They are background, unless an object covers them.
    ignored: list[int]
    is_framed: bool  # True if the pixels outside all polygons are not annotated


@lru_cache(maxsize=4)
def find_roles(layer: Layer, class_field: str) -> Roles:
    """Find the frames: TMA cores, the class Region*, and annotations without a class around other objects.

    A class that ends in an asterisk never gives objects. An annotation with another class is an object, but
    it also limits the annotated area if cells were detected in it.
    """
    numbers, polygons = list(layer.shapes), layer.tree.geometries
    kinds = np.array([qupath_type(shape) for shape in layer.shapes.values()], str)
    names, stated = _list_classes(layer, class_field), _list_classes(layer, "classification")
    if not any(kinds):  # The file is not from QuPath.
        return Roles([], [], is_framed=False)

    is_ignored = (kinds != "") & np.char.endswith(stated, "*")
    is_frame = (kinds == "tma") | ((kinds == "annotation") & (stated == "Region*"))
    is_detected = np.isin(kinds, ("cell", "detection", "tile"))
    centers, marks = shapely.STRtree(shapely.centroid(polygons)), shapely.STRtree(layer.other_geometries)
    has_detections = False
    for idx in np.flatnonzero(~is_detected & ~is_frame):
        polygon = shapely.make_valid(polygons[idx])
        inside = centers.query(polygon, predicate="contains")
        has_detections |= bool(is_detected[inside].any())
        if names[idx] and not is_ignored[idx]:
            continue
        drawn = inside[_are_enclosed(polygons[inside], polygon)]
        n_enclosed = len(drawn) + len(marks.query(polygon, predicate="contains"))
        # A freehand outline around a single shape without a class may be a cell around its nucleus.
        is_rectangle = polygon.area >= _MIN_INSIDE * polygon.envelope.area
        min_enclosed = 1 if is_rectangle else 2
        is_frame[idx] = is_detected[inside].any() or any(names[drawn]) or n_enclosed >= min_enclosed

    frames = np.compress(is_frame, numbers).tolist()
    ignored = np.compress(is_ignored & ~is_frame, numbers).tolist()
    return Roles(frames, ignored, has_detections or bool(frames))


def _list_classes(layer: Layer, field: str) -> np.ndarray:
    """Return the class that a field gives each polygon, or an empty text."""
    return np.array([str(to_key(shape.fields.get(field)) or "") for shape in layer.shapes.values()], str)


def _are_enclosed(polygons: np.ndarray, frame: shapely.Geometry) -> np.ndarray:
    """Return True for each polygon that is smaller than a frame, and lies almost entirely in it."""
    areas = shapely.area(polygons)
    overlaps = shapely.area(shapely.intersection(shapely.make_valid(polygons), frame))
    return (areas < _MIN_INSIDE * frame.area) & (overlaps >= _MIN_INSIDE * areas)
