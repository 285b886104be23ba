"""Read the shapes in the files of annotation tools, and the masks of SAM."""

import base64
import io
import json
import logging
import math
import re
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
from PIL import Image
from skimage.draw import ellipse, polygon

from lib.files.ground_truth.stored_labels import Shape, StoredLabels
from lib.files.reading import named_errors
from lib.files.text import read_json, read_lines, read_text
from lib.pipeline.regions.adjacency import measure_boundaries
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

DRAWN_SUFFIXES = (".json", ".xml", ".txt")

YOLO, _LABELME = "YOLO file", "labelme file"
SUPERPIXEL = "superpixel"  # Exported superpixels have this category until the user assigns another one.
# These categories of labelme stand for void pixels and for the background.
_LABELME_SPECIAL_LABELS = {"__ignore__": VOID, "_background_": 0}
_MASK_KEYS = {"counts", "rle", "dense_rle", "bitmap"}  # Shapes with one of these are slow to decode.

Size = tuple[int, int]  # height, width
Pixels = tuple[np.ndarray, ...]  # rows and columns


@dataclass(frozen=True)
class DrawnImage:
    """The shapes that an annotation file holds for one image."""

    file: Path
    kind: str  # The name of the file format, for the log.
    images: tuple[Path, ...]  # The possible paths of the image, starting with the most likely one.
    # Each entry is the key of an object and one of its shapes, in the format of the tool. The key is the
    # category, if the tool has one, and an identifier.
    shapes: Sequence[tuple[tuple[str, Hashable], Any]]
    size: tuple[Any, Any] = (None, None)  # The height and width of the annotated image, possibly as strings.
    # True if the shapes are annotated superpixels. Adjacent ones of the same category then form one object.
    of_superpixels: bool = False
    fields: Mapping[Hashable, Mapping[str, Any]] | None = None  # the attributes of VIA, by identifier
    skipped: Sequence[Shape] = ()  # the points, lines, boxes and unknown shapes in the whole file
    numbers: Mapping[Hashable, Any] | None = None  # the category IDs of COCO, by identifier
    boxes: Mapping[Hashable, Any] = field(default_factory=dict)  # bounding boxes as shapes, by identifier
    position: tuple[int, int] = 0, 1  # the index of this entry, and the number of entries in its file

    def describe(self, key: tuple[str, Hashable]) -> Shape:
        """Return the category and the attributes of an object."""
        group = key[1] if self.kind == _LABELME and not isinstance(key[1], tuple) else None
        return Shape(key[0], (self.fields or {}).get(key[1], {}), (self.numbers or {}).get(key[1]), group)

    def read(self, size: Size, image: Path | None) -> StoredLabels:
        """Rasterize the shapes to a label map, (H, W) int32, with objects from 1 and the background 0.

        Smaller shapes cover larger ones, unless the larger shape has a higher `z_order` in CVAT. The category
        `__ignore__` of labelme is masked, and damaged shapes are skipped. If an object without a usable shape
        has a bounding box, the background in that box is masked.

        If the image was resized after it was annotated, the map is resized to `size`. If the aspect ratios
        differ, the map keeps the size that the file states.
        """
        with named_errors(self.file, "annotation file"):
            height, width = (int(side) for side in (self.size if all(self.size) else size))
            labels, areas = np.zeros((height, width), np.int32), np.full((height, width), np.inf)
            numbers: dict[tuple[str, Hashable], int] = {}
            numbers |= {(category, None): number for category, number in _LABELME_SPECIAL_LABELS.items()}
            level = n_damaged = 0
            for key, shape in self.shapes:
                try:
                    pixels = _find_pixels(shape, (height, width))
                except Exception as error:  # Damaged shapes raise many kinds of errors.
                    n_damaged += 1
                    is_known = isinstance(error, InputError)
                    if n_damaged == len(self.shapes) and not is_known:
                        raise
                    reason = error if is_known else f"has a damaged object ({error})"
                    log_once(logger, self.file, "%s %s; such objects are skipped", self.file, reason)
                    continue
                if pixels is None:
                    continue
                if isinstance(shape, dict) and int(shape.get("z_order", level)) > level:
                    level = int(shape["z_order"])
                    areas.fill(np.inf)
                rows, columns = pixels
                is_inside = (rows >= 0) & (rows < height) & (columns >= 0) & (columns < width)
                number, n_pixels = numbers.setdefault(key, len(numbers) - 1), int(is_inside.sum())
                lay_on_top(labels, areas, (rows[is_inside], columns[is_inside]), number, n_pixels)
            for identifier in self.boxes.keys() - {identifier for _, identifier in numbers}:
                with suppress(InputError, TypeError, ValueError):  # The box is damaged too.
                    if box := _find_pixels(self.boxes[identifier], (height, width)):
                        labels[box] = np.where(labels[box] == 0, VOID, labels[box])
            categories = [category for category, _ in numbers]  # from the label -1
            if self.of_superpixels:
                labels = _join_touching(labels, categories)
        # The aspect ratios are equal up to rounding.
        if abs(height * size[1] - width * size[0]) <= max(height, width):
            labels = np.asarray(Image.fromarray(labels).resize(size[::-1], Image.Resampling.NEAREST))
        shapes = {number: self.describe(key) for key, number in numbers.items() if number > 0}
        return StoredLabels(np.ma.masked_equal(labels, VOID) if (labels == VOID).any() else labels, shapes)


def lay_on_top(labels: np.ndarray, areas: np.ndarray, pixels: Pixels, numbers: Any, sizes: Any) -> None:
    """Paint objects into `labels` in place, except at pixels that a smaller object already covers.

    `numbers` and `sizes` are the label and the area of the object at each of `pixels`. `areas` holds the area
    of the topmost object at every pixel, and is updated too.
    """
    is_top = areas[pixels] >= sizes
    top = pixels[0][is_top], pixels[1][is_top]
    labels[top], areas[top] = (np.broadcast_to(each, is_top.shape)[is_top] for each in (numbers, sizes))


def _join_touching(labels: np.ndarray, categories: Sequence[str]) -> np.ndarray:
    """Merge adjacent objects of the same category. `categories` starts with the category of label -1."""
    joined = np.arange(-1, len(categories) - 1, dtype=np.int32)
    for first, second in measure_boundaries(labels)[0] + 1:
        if categories[first] == categories[second] != SUPERPIXEL:
            joined[joined == joined[second]] = joined[first]
    return joined[labels + 1]


def read_annotations(file: Path, *, is_truth: bool = False) -> list[DrawnImage]:
    """Return the images that an annotation file lists. A file without any shape yields an empty list.

    With `is_truth`, superpixels that were exported to an annotation tool are skipped until they get a
    category. Only ground truth keeps its `boxes`.
    """
    with named_errors(file, "annotation file"):
        if file.suffix.lower() == ".txt":
            return [*_read_yolo(file, is_truth=is_truth)]
        if file.suffix.lower() == ".xml":
            text = read_text(file)
            images = list(_read_cvat(file, ElementTree.fromstring(text)))
        else:
            content = read_json(file)
            text, images = json.dumps(content), list(_read_json(file, content))
        return _keep_usable_shapes(images, text, is_truth=is_truth)


def _keep_usable_shapes(images: list[DrawnImage], text: str, *, is_truth: bool) -> list[DrawnImage]:
    """Drop the shapes without an area or a category from the images of a file, whose content is `text`."""
    # The list of categories keeps this name even after all superpixels are annotated.
    has_superpixels = re.search(f'[">]{SUPERPIXEL}["<]', text) is not None
    found: list[DrawnImage] = []
    skipped: list[Shape] = []
    for idx, image in enumerate(images):
        shapes = [each for each in image.shapes if not (is_truth and each[0][0] == SUPERPIXEL)]
        skipped += [image.describe(key) for key, shape in shapes if not _has_area(shape)]
        boxes = {key: image.boxes.get(key) or _box_of_line(shape) for (_, key), shape in shapes if is_truth}
        boxes = {key: box for key, box in boxes.items() if box}
        shapes = [(key, shape) for key, shape in shapes if shape is not None]
        image = replace(image, shapes=shapes, boxes=boxes, skipped=skipped)
        found.append(replace(image, of_superpixels=has_superpixels, position=(idx, len(images))))
    return found if any(image.shapes for image in found) else []


def _has_area(shape: Any) -> bool:
    """Return False for a point, a line, an unknown shape, and None, which stands for a bounding box."""
    if isinstance(shape, dict) and _MASK_KEYS.isdisjoint(shape):
        with suppress(Exception):  # A damaged shape is reported when it is rasterized.
            return _find_pixels(shape, (1, 1)) is not None
    return shape is not None


def _box_of_line(shape: Any) -> list | None:
    """Return the bounding box of a polyline, which may trace an object. A straight line only measures one."""
    with suppress(KeyError, TypeError, ValueError):  # The line is damaged.
        match shape:
            case {"shape_type": "linestrip"}:  # labelme
                points = shape["points"]
            case {"geometryType": "line"}:  # Supervisely
                points = shape["points"]["exterior"]
            case {"line": {"path": path}}:  # V7
                points = [(point["x"], point["y"]) for point in path]
            case {"name": "polyline"}:  # VIA
                points = list(zip(shape["all_points_x"], shape["all_points_y"], strict=True))
            case {"tag": "polyline", "points": str(text)}:  # CVAT
                points = [point.split(",") for point in text.split(";")]
            case _:
                return None
        if len(vertices := np.array(points, float)) > 2:
            return [_box(*vertices.min(axis=0), *vertices.max(axis=0)).ravel().tolist()]
    return None


def _read_json(file: Path, content: Any) -> Iterator[DrawnImage]:
    """Yield the images of a JSON file. The structure of the file identifies the tool that wrote it."""
    match content:
        case {"shapes": [*shapes], "imagePath": str(name)}:
            # If the image and its JSON file are renamed together, the file still holds the old name.
            image_paths = file, file.parent / name.replace("\\", "/")
            size = content.get("imageHeight"), content.get("imageWidth")
            objects = []
            for idx, shape in enumerate(shapes):
                category, group = shape.get("label") or "", shape.get("group_id")
                number = ("shape", idx) if group is None else group
                if category in _LABELME_SPECIAL_LABELS:
                    number = None
                objects.append(
                    ((category, number), {**shape, "shape_type": shape.get("shape_type") or "polygon"})
                )
            yield DrawnImage(file, _LABELME, image_paths, objects, size)
        case {"images": [*images], "annotations": [*annotations]}:
            yield from _read_coco(file, images, annotations, content.get("categories") or ())
        case {"videos": [*_], "annotations": [*_]}:
            raise InputError("has the format of YouTube-VIS; export one mask per frame, or a COCO file")
        case {"item": {"name": str(name)} as item, "annotations": [*shapes]} | {
            "image": {"filename": str(name)} as item,  # V7 wrote this before version 2 of its format.
            "annotations": [*shapes],
        }:
            image_paths, (slot, *_) = (file, file.parent / name), item.get("slots") or [item]
            painted = [shape["raster_layer"] for shape in shapes if "raster_layer" in shape]
            drawn = [shape for shape in shapes if "raster_layer" not in shape and "mask" not in shape]
            names = {shape.get("id"): shape.get("name") for shape in shapes}
            for layer in painted:  # One layer holds all objects that were painted with a brush.
                values = layer["mask_annotation_ids_mapping"]
                drawn += [layer | {"value": value, "name": names.get(key)} for key, value in values.items()]
            size = slot.get("height"), slot.get("width")
            yield DrawnImage(file, "V7 file", image_paths, _as_separate_objects(drawn, "name"), size)
        case (  # These are the formats of SA-1B and of SAM's amg.py.
            {"image": {"height": height, "width": width}, "annotations": [*masks]}
            | ([{"segmentation": {"size": [height, width]}, "area": _}, *_] as masks)
        ):
            objects = _as_separate_objects(mask["segmentation"] for mask in masks)
            yield DrawnImage(file, "SAM file", (file,), objects, (height, width))
        case {"objects": [*shapes], "size": {"height": height, "width": width}}:
            image_path = file.with_suffix("")  # The file is named like a.jpg.json.
            objects = _as_separate_objects(shapes, "classTitle")
            yield DrawnImage(file, "Supervisely file", (image_path,), objects, (height, width))
        case {"_via_img_metadata": dict(images)} | dict(images) if all(
            isinstance(each, dict) and "regions" in each for each in images.values()
        ):
            yield from _read_via(file, images.values())


def _as_separate_objects(shapes: Iterable[Any], category: str = "") -> list[tuple[tuple[str, Hashable], Any]]:
    """Return `DrawnImage.shapes` with one object per shape. `category` is the entry that holds its class."""
    return [((category and (shape.get(category) or ""), idx), shape) for idx, shape in enumerate(shapes)]


def _read_via(file: Path, images: Iterable[Any]) -> Iterator[DrawnImage]:
    for image in images:
        regions = image["regions"]  # Early versions of VIA store the regions in a dict.
        regions = list(regions.values() if isinstance(regions, dict) else regions)
        shapes = _as_separate_objects(region.get("shape_attributes") for region in regions)
        fields: Any = {idx: region.get("region_attributes") or {} for idx, region in enumerate(regions)}
        yield DrawnImage(file, "VIA file", (file / image["filename"],), shapes, fields=fields)


def _read_coco(
    file: Path, images: Iterable[Any], annotations: Iterable[Any], categories: Iterable[Any]
) -> Iterator[DrawnImage]:
    names = {str(each["id"]): each.get("name", f"class {each['id']}") for each in categories}
    shapes = defaultdict(list)  # The keys are image IDs as strings, because files use both types.
    numbers: dict[Hashable, Any] = {}
    boxes: dict[Hashable, Any] = {}
    for idx, annotation in enumerate(annotations):
        shape = annotation.get("segmentation")
        numbers[idx] = number = annotation.get("category_id")
        if isinstance(box := annotation.get("bbox"), list):
            boxes[idx] = {"bounding_box": dict(zip("xywh", box, strict=False))}
        if isinstance(shape, list):  # VIA writes one polygon without a list around it, and points as []
            polygons = [shape] if shape and not isinstance(shape[0], list) else shape
            shape = [corners for corners in polygons if len(corners) >= 6]
        name = names.get(str(number), "" if number is None else f"class {number}")
        shapes[str(annotation.get("image_id"))].append(((name, idx), shape or None))
    for image in images:
        name = image["file_name"] if "file_name" in image else image["coco_url"]  # LVIS has only URLs.
        image_path, size = file / name.replace("\\", "/"), (image.get("height"), image.get("width"))
        own = shapes[str(image["id"])]
        yield DrawnImage(file, "COCO file", (image_path,), own, size, numbers=numbers, boxes=boxes)


def _read_cvat(file: Path, root: ElementTree.Element) -> Iterator[DrawnImage]:
    if root.tag == "annotations" and root.find("track") is not None:
        raise InputError("contains video tracks; export them from CVAT in the format 'CVAT for images'")
    for image in root.iterfind("image[@name]"):
        shapes = [{"tag": shape.tag, **shape.attrib} for shape in image if shape.tag != "tag"]
        shapes.sort(key=lambda shape: int(shape.get("z_order", 0)))
        objects = [
            ((shape.get("label", ""), shape.get("group_id", idx)), shape) for idx, shape in enumerate(shapes)
        ]
        size, folder = (image.get("height"), image.get("width")), file / image.get("subset", "")
        yield DrawnImage(file, "CVAT file", (folder / image.attrib["name"],), objects, size)


def _read_yolo(file: Path, *, is_truth: bool) -> Iterator[DrawnImage]:
    """Read YOLO polygons. Each line holds a class, and vertices as fractions of the width and height."""
    lines, rows = read_lines(file), []
    for line in lines:
        with suppress(ValueError):  # The line is damaged, or the file is not a YOLO file.
            rows.append([float(word) for word in line.split()])
    # Lines of five numbers are boxes. Predictions may end in a confidence.
    shapes = [(row[0], row[1 : len(row) - (len(row) + 1) % 2]) for row in rows if len(row) >= 7]
    # Vertices may lie slightly outside the image. Values far outside [0, 1] are in another unit, such as
    # pixels.
    polygons = [
        (number, shape) for number, shape in shapes if 0 <= np.median(shape) <= 1 and np.ptp(shape) < 2
    ]
    if len(polygons) < len(shapes) or (polygons and len(rows) < len(lines)):
        text = "%s has lines that are not polygons in normalized coordinates; such lines are skipped"
        log_once(logger, "no polygons", text, file)
    if polygons:
        objects = [((f"class {number:g}", idx), shape) for idx, (number, shape) in enumerate(polygons)]
        skipped = [Shape(f"class {row[0]:g}") for row in rows if len(row) < 7]
        boxes: dict[Hashable, Any] = {}
        for x, y, width, height in (row[1:5] for row in rows if is_truth and len(row) in (5, 6)):
            corners = _box(x - width / 2, y - height / 2, x + width / 2, y + height / 2)
            boxes["box", len(boxes)] = corners.ravel().tolist()
        yield DrawnImage(file, YOLO, (file,), objects, skipped=skipped, boxes=boxes)


def _find_pixels(shape: Any, size: Size) -> Pixels | None:
    """Return the pixels of a shape, or None for points and lines. Its structure identifies the tool."""
    match shape:
        # labelme
        case {"shape_type": "polygon" | "oriented_rectangle" | "rotation"}:
            return _fill(shape["points"], size)
        case {"shape_type": "rectangle"}:
            return _fill(_box(*np.min(shape["points"], axis=0), *np.max(shape["points"], axis=0)), size)
        case {"shape_type": "circle"}:
            (x, y), on_circle, *_ = shape["points"]
            radius = math.dist([x, y], on_circle)
            return _fill_ellipse(x, y, radius, radius, size)
        case {"shape_type": "mask"}:
            return _find_in_png(base64.b64decode(shape["mask"]), shape["points"][0])
        # COCO, SAM and YOLO
        case {"size": [height, _]}:
            columns, rows = _find_runs(_decompress(shape["counts"]), height)
            return rows, columns
        case [[*_], *_]:
            parts = [_fill(np.reshape(corners, (-1, 2)), size) for corners in shape]
            rows, columns = (np.concatenate(each) for each in zip(*parts, strict=True))
            return rows, columns
        case [*fractions]:
            return _fill(np.reshape(fractions, (-1, 2)) * size[::-1], size)
        case str():
            raise InputError(f"has a shape that is text instead of coordinates, {shape[:20]!r}")
        # Supervisely and V7
        case {"geometryType": "polygon", "points": {"exterior": corners, "interior": [*holes]}}:
            return _fill_rings([corners, *holes], size)
        case {"geometryType": "rectangle", "points": {"exterior": [[x1, y1], [x2, y2]]}}:
            return _fill(_box(x1, y1, x2, y2), size)
        case {"geometryType": "bitmap", "bitmap": {"data": data, "origin": origin}}:
            return _find_in_png(zlib.decompress(base64.b64decode(data)), origin)
        case {"dense_rle": runs, "value": value}:
            is_inside = np.repeat(np.equal(runs[::2], value), runs[1::2])
            return np.divmod(np.flatnonzero(is_inside), size[1])
        case {"polygon": {"paths": paths}} | {"complex_polygon": {"path": paths}}:
            return _fill_rings([[(point["x"], point["y"]) for point in path] for path in paths], size)
        case {"polygon": {"path": path} as area}:
            paths = [path, *area.get("additional_paths", [])]
            return _find_pixels({"polygon": {"paths": paths}}, size)
        case {"ellipse": {"center": center, "radius": radius, "angle": angle}}:
            return _fill_ellipse(center["x"], center["y"], radius["x"], radius["y"], size, angle)
        case {"bounding_box": {"x": x, "y": y, "w": width, "h": height}}:
            return _fill(_box(x, y, x + width, y + height), size)
        # VIA
        case {"name": "polygon"}:
            return _fill(np.stack([shape["all_points_x"], shape["all_points_y"]], axis=1), size)
        case {"name": "rect"}:
            x, y = shape["x"], shape["y"]
            return _fill(_box(x, y, x + shape["width"], y + shape["height"]), size)
        case {"name": "circle", "cx": x, "cy": y, "r": radius}:
            return _fill_ellipse(x, y, radius, radius, size)
        case {"name": "ellipse", "cx": x, "cy": y, "rx": rx, "ry": ry}:
            return _fill_ellipse(x, y, rx, ry, size, shape.get("theta", 0))
        # CVAT
        case {"tag": "polygon"}:
            return _fill([point.split(",") for point in shape["points"].split(";")], size)
        case {"tag": "box"}:
            points = _box(*(shape[name] for name in ("xtl", "ytl", "xbr", "ybr")))
            angle = np.deg2rad(float(shape.get("rotation", 0)))
            turn = np.array([[np.cos(angle), np.sin(angle)], [-np.sin(angle), np.cos(angle)]])
            return _fill((points - points.mean(axis=0)) @ turn + points.mean(axis=0), size)
        case {"tag": "ellipse"}:
            x, y, rx, ry = (float(shape[name]) for name in ("cx", "cy", "rx", "ry"))
            angle = np.deg2rad(float(shape.get("rotation", 0)))
            return _fill_ellipse(x, y, rx, ry, size, angle)
        case {"tag": "mask"}:
            counts = [int(count) for count in shape["rle"].split(",")]
            rows, columns = _find_runs(counts, int(shape["width"]))
            return rows + int(shape["top"]), columns + int(shape["left"])
    return None


def _box(x1: float, y1: float, x2: float, y2: float) -> np.ndarray:
    return np.array([[x1, y1], [x2, y1], [x2, y2], [x1, y2]], float)


def _fill(points: Any, size: Size) -> Pixels:
    """Return the pixels whose centers are inside a polygon of (x, y) points; (0, 0) is the image corner."""
    points = np.array(points, float)
    if len(points) < 3 or not np.isfinite(points).all():
        raise InputError("has a polygon with too few vertices")
    x, y, *_ = points.T - 0.5
    return polygon(y, x, size)


def _fill_rings(rings: Iterable[Any], size: Size) -> Pixels:
    """Return the pixels inside an odd number of rings of (x, y) points, so that inner rings are holes."""
    filled = [np.ravel_multi_index(_fill(ring, size), size) for ring in rings]
    pixels, n_rings = np.unique(np.concatenate([np.arange(0), *filled]), return_counts=True)
    return np.divmod(pixels[n_rings % 2 == 1], size[1])


def _fill_ellipse(x: float, y: float, rx: float, ry: float, size: Size, angle: float = 0) -> Pixels:
    """Return the pixels of an ellipse with the radii `rx` and `ry`, rotated clockwise by radians."""
    return ellipse(y - 0.5, x - 0.5, ry, rx, size, rotation=-angle)


def _find_in_png(content: bytes, origin: Sequence[float]) -> Pixels:
    """Return the pixels of a PNG mask whose top left corner is at `origin`, (x, y), in the image."""
    mask = np.asarray(Image.open(io.BytesIO(content)))
    rows, columns = np.nonzero(mask if mask.ndim == 2 else mask[..., -1])  # The last channel is alpha.
    return rows + int(origin[1]), columns + int(origin[0])


def _find_runs(counts: Sequence[int] | np.ndarray, length: int) -> tuple[np.ndarray, np.ndarray]:
    """Decode a run-length encoding to the line of each object pixel, and its position in that line.

    `counts` alternates between the lengths of background runs and object runs. Each line has `length` pixels.
    """
    ends = np.cumsum(counts)
    runs = [np.arange(start, end) for start, end in zip(ends[::2], ends[1::2], strict=False)]
    return np.divmod(np.concatenate([np.arange(0), *runs]), length)


def _decompress(counts: str | list[int]) -> list[int]:
    """Decode the compressed run lengths of COCO; `lib.outputs.annotations` describes the format."""
    if isinstance(counts, list):
        return counts
    numbers: list[int] = []
    number = n_bits = 0
    for character in counts.encode():
        bits = character - 48
        number |= (bits & 31) << n_bits
        n_bits += 5
        if bits < 32:  # the last character of a number
            number -= (bits & 16) << n_bits - 4
            numbers.append(number + (numbers[-2] if len(numbers) > 2 else 0))
            number = n_bits = 0
    return numbers
