"""The classes are those that the user annotated, whatever tool has saved them."""

import json
import logging
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from skimage.measure import label

from helpers import import_rasterio, write_geotiff
from lib.apps.classification.classes import find_classes
from lib.datasets.folder import FolderDataset
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

HEIGHT, WIDTH = 48, 64
NAMES = ["background", "forest", "road", "water"]
COLORS = np.uint8([(0, 0, 0), (0, 200, 0), (200, 90, 0), (0, 0, 200)])
BOXES = [("water", 4, 4), ("forest", 24, 6), ("road", 44, 4), ("water", 24, 28)]  # class, left, top
SHAPES = [(name, [[x, y], [x + 16, y], [x + 16, y + 14], [x, y + 14]]) for name, x, y in BOXES]
CLASSES = np.zeros((HEIGHT, WIDTH), np.uint8)
for _name, _x, _y in BOXES:
    CLASSES[_y : _y + 14, _x : _x + 16] = NAMES.index(_name)


@pytest.fixture(autouse=True)
def in_tmp_path(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    save("images/a.tif", COLORS[CLASSES])


def save(path, content):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, np.ndarray):
        Image.fromarray(content).save(path)
    else:
        Path(path).write_text(content if isinstance(content, str) else json.dumps(content))


def read_classes(labels=(), **options):
    return find_classes(FolderDataset(Path(), label_sources=labels), **options)


def feature(points, **properties):
    geometry = {"type": "Polygon", "coordinates": [[*points, points[0]]]}
    return {"type": "Feature", "geometry": geometry, "properties": properties}


def save_features(features):
    save("images/a.geojson", {"type": "FeatureCollection", "features": features})


def write_labelme(shapes=SHAPES):
    shapes = [{"label": name, "points": points} for name, points in shapes]
    save("images/a.json", {"imagePath": "a.tif", "shapes": shapes})


def write_coco():
    annotations = [
        {"image_id": 1, "category_id": 9 - NAMES.index(name), "segmentation": [np.ravel(points).tolist()]}
        for name, points in SHAPES
    ]
    categories = [{"id": 9 - idx, "name": name} for idx, name in enumerate(NAMES)]
    images = [{"id": 1, "file_name": "a.tif"}]
    save("coco.json", {"images": images, "annotations": annotations, "categories": categories})


def write_yolo(listing, text):
    rows = [[3 - NAMES.index(name), *np.divide(points, (WIDTH, HEIGHT)).ravel()] for name, points in SHAPES]
    save("labels/a.txt", "\n".join(" ".join(map(str, row)) for row in rows))
    save(listing, text)


def write_cvat():
    shapes = [(name, ";".join(f"{x},{y}" for x, y in points)) for name, points in SHAPES]
    polygons = "".join(f'<polygon label="{name}" points="{points}"/>' for name, points in shapes)
    save("annotations.xml", f'<annotations><image name="a.tif">{polygons}</image></annotations>')


def write_colors(folder, listing, line):
    save(f"{folder}/a.png", COLORS[CLASSES])
    save(listing, "\n".join(line.format(name, *color) for name, color in zip(NAMES, COLORS, strict=True)))


def write_cvat_objects():
    write_colors("SegmentationClass", "labelmap.txt", "{0}:{1},{2},{3}::")
    save("SegmentationObject/a.png", np.uint8(label(CLASSES)))


def write_via():
    box = {"name": "rect", "width": 16, "height": 14}
    regions = [
        {"shape_attributes": box | {"x": x, "y": y}, "region_attributes": {"kind": name}}
        for name, x, y in BOXES
    ]
    save("via.json", {"a.tif1": {"filename": "a.tif", "regions": regions}})


def write_supervisely():
    objects = [
        {"classTitle": name, "geometryType": "polygon", "points": {"exterior": points, "interior": []}}
        for name, points in SHAPES
    ]
    save("ann/a.tif.json", {"objects": objects, "size": {"height": HEIGHT, "width": WIDTH}})


def write_v7():
    shapes = [{"name": name, "bounding_box": {"x": x, "y": y, "w": 16, "h": 14}} for name, x, y in BOXES]
    save("images/a.json", {"item": {"name": "a.tif"}, "annotations": shapes})


def write_qupath():
    Path("images/a.tif").rename("images/a.ome.tif")
    save_features(
        [feature(points, objectType="annotation", classification={"name": name}) for name, points in SHAPES]
    )


def write_folders():
    for idx, name in enumerate(NAMES[1:], start=1):
        save(f"masks/{name}/a.png", np.equal(CLASSES, idx))


def write_layer(suffix):
    import pyogrio
    import shapely

    grid = import_rasterio().Affine(0.001, 0, 9, 0, -0.001, 48)
    write_geotiff("images/a.tif", COLORS[CLASSES], crs="EPSG:4326", transform=grid)
    polygons = shapely.to_wkb(
        [shapely.Polygon([grid @ tuple(each) for each in points]) for _, points in SHAPES]
    )
    names, path = np.array([name for name, _ in SHAPES], object), f"cover{suffix}"
    driver = "KML" if suffix == ".kml" else None
    pyogrio.raw.write(
        path, polygons, [names], ["Name"], geometry_type="Polygon", crs="EPSG:4326", driver=driver
    )
    return [path]


FORMATS = {
    "labelme": [write_labelme],
    "COCO": [write_coco],
    "YOLO with a list": [write_yolo, "data.yaml", "names: [water, road, forest]"],
    "YOLO with a mapping": [write_yolo, "data.yaml", "names:\n  2: forest\n  0: water\n  1: road"],
    "YOLO with classes.txt": [write_yolo, "labels/classes.txt", "water\nroad\nforest\n"],
    "CVAT": [write_cvat],
    "CVAT masks": [write_colors, "SegmentationClass", "labelmap.txt", "{0}:{1},{2},{3}::"],
    "CVAT masks with objects": [write_cvat_objects],
    "CamVid": [write_colors, "defaultannot", "label_colors.txt", "{1} {2} {3} {0}"],
    "VIA": [write_via],
    "Supervisely": [write_supervisely],
    "V7": [write_v7],
    "QuPath": [write_qupath],
    "folders": [write_folders],
    **{suffix: [write_layer, suffix] for suffix in (".gpkg", ".shp", ".kml", ".fgb", ".geojson")},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_every_format_gives_the_same_classes(name):
    write, *arguments = FORMATS[name]
    if write in (write_layer, write_qupath):
        pytest.importorskip("pyogrio")
    classes = read_classes(write(*arguments) or ())
    assert (classes.names, classes.values) == (NAMES, [0, 1, 2, 3])
    truth = classes.read(0)
    np.testing.assert_array_equal(truth.classes, CLASSES)
    assert len(np.unique(truth.objects[CLASSES > 0])) == len(BOXES)


def test_an_ambiguous_file_lists_its_fields():
    pytest.importorskip("pyogrio")
    save_features(
        [feature(points, cover=name, owner="AB"[idx % 2]) for idx, (name, points) in enumerate(SHAPES)]
    )
    for options in ({}, {"class_field": "crop"}):
        with pytest.raises(InputError, match=r"a\.geojson.*class_field.*cover, owner"):
            read_classes(["{name}.geojson"], **options)
    assert read_classes(["{name}.geojson"], class_field="owner").names == ["background", "A", "B"]


@pytest.mark.parametrize("field", ["object_type", "area_class", "landfill"])
def test_the_only_field_with_names_holds_the_classes(field):
    pytest.importorskip("pyogrio")
    save_features([feature(points, **{field: name}, area=224) for name, points in SHAPES])
    assert read_classes().names == NAMES


def test_unused_fields_are_named(caplog):
    pytest.importorskip("pyogrio")
    save_features([feature(points, zone=f"Z{idx}") for idx, (_, points) in enumerate(SHAPES)])
    assert read_classes().names == ["background", "object"]
    assert "`class_field` to one of zone" in caplog.text


@pytest.mark.parametrize("name", ["CVAT masks", "YOLO with a list"])
def test_files_without_fields_ignore_the_class_field(name):
    write, *arguments = FORMATS[name]
    write(*arguments)
    assert read_classes(class_field="none").names == NAMES


def test_an_annotation_around_cells_is_a_frame():
    pytest.importorskip("pyogrio")
    frame = feature([[0, 0], [WIDTH, 0], [WIDTH, 24], [0, 24]], objectType="annotation")
    cells = [feature(points, objectType="cell", classification={"name": name}) for name, points in SHAPES[:3]]
    save_features([frame, *cells])
    classes = read_classes()
    assert classes.names == NAMES
    np.testing.assert_array_equal(classes.read(0).classes[:24], CLASSES[:24])
    assert (classes.read(0).classes[24:] == VOID).all()


def test_spaces_do_not_matter_and_case_gives_a_warning(caplog):
    names = ["water", " water ", "Water", "Background"]
    write_labelme([(name, points) for name, (_, points) in zip(names, SHAPES, strict=True)])
    assert read_classes().names == ["background", "Water", "water"]
    assert "Water, water differ only in case" in caplog.text


@pytest.mark.parametrize("difference", ["palette", "binary", "gray"])
def test_a_class_is_the_same_in_differently_saved_masks(difference):
    save("images/b.tif", COLORS[CLASSES])
    first, second = (CLASSES > 0, np.uint16(65535) * (CLASSES > 0))
    if difference == "gray":
        first, second = 80 * CLASSES, np.uint16(257 * 80) * CLASSES
    save("masks/a.png", first)
    save("masks/b.png", second)
    if difference == "palette":
        for name, order in {"a": [0, 1, 2, 3], "b": [2, 3, 0, 1]}.items():
            mask = Image.fromarray(np.uint8(order)[CLASSES])
            mask.putpalette(COLORS[np.argsort(order)].tobytes())
            mask.save(f"masks/{name}.png")
    classes = read_classes()
    assert len(classes.names) == (2 if difference == "binary" else 4)
    np.testing.assert_array_equal(classes.read(0).classes, classes.read(1).classes)


def test_the_guess_is_logged_and_can_be_overridden(caplog):
    save("masks/a.png", CLASSES)
    with caplog.at_level(logging.INFO):
        assert read_classes().names == ["background", "class 1", "class 2", "class 3"]
    assert "seem to hold classes; `label_maps`" in caplog.text
    assert read_classes(label_maps="instances").names == ["background", "object"]
