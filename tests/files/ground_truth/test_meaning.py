"""Training and classification agree on what is a class, an object, a frame or void."""

import json
import os
import tempfile
from pathlib import Path

import numpy as np
import pytest
import tifffile
from hypothesis import given, settings, strategies as st
from PIL import Image

from lib.apps.classification.classes import find_classes
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.label_maps import read_label_map, voc_colors
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

SIZE = HEIGHT, WIDTH = 20, 40
LEFTS = (2, 10, 18, 26)  # of the squares, which are 4 pixels wide
SQUARES = np.zeros(SIZE, np.uint8)
for _number, _left in enumerate(LEFTS, start=1):
    SQUARES[4:8, _left : _left + 4] = _number


@pytest.fixture(autouse=True)
def in_tmp_path(monkeypatch, tmp_path, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def save(path, content=None, palette=None, encoding="utf-8"):
    """Save a text, JSON or a mask, or by default an image."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, str | list | dict):
        text = content if isinstance(content, str) else json.dumps(content, ensure_ascii=False)
        Path(path).write_bytes(text.encode(encoding))
        return
    image = Image.fromarray(np.zeros((*SIZE, 3), np.uint8) if content is None else np.uint8(content))
    if palette is not None:
        image.putpalette(np.uint8(palette).tobytes())
    image.save(path)


def ring(left, top=4, width=4, height=4):
    return [[left, top], [left + width, top], [left + width, top + height], [left, top + height], [left, top]]


def feature(points, kind="Polygon", members=(), **properties):
    pytest.importorskip("pyogrio")
    geometry = {"type": kind, "coordinates": [points] if kind == "Polygon" else points}
    return {"type": "Feature", **dict(members), "geometry": geometry, "properties": properties}


def qupath(points, name=None, kind="annotation", version=4, **properties):
    if name:
        *parents, last = name.split(": ")
        derived = {"names": [*parents, last]} if version > 3 else {"parentClass": {"name": "".join(parents)}}
        properties["classification"] = {"name": last} if not parents else derived
        if parents and version <= 3:
            derived["name"] = last
    if version == 2:
        return feature(points, members={"id": f"Path{kind.title()}Object"}, measurements=[], **properties)
    return feature(points, **{"objectType" if version > 3 else "object_type": kind}, **properties)


def yolo_line(number, left):
    return " ".join(map(str, [number, *np.divide(ring(left)[:4], (WIDTH, HEIGHT)).ravel()])) + "\n"


def interpret(root=".", ignore_label=None, **options):
    """Return the names of the classes and the first annotation, whose void classification must share."""
    dataset = FolderDataset(Path(root), ignore_label=ignore_label)
    classes, labels = find_classes(dataset, **options), dataset[0].annotations[0]
    np.testing.assert_array_equal(classes.read(0).classes == VOID, labels == VOID)
    return classes.names, labels


NAMES = ["pool", "road", "roof"]
FOLDERS = [
    ("images", "labels"),
    ("train", "train_labels"),
    ("val", "val_labels"),
    ("images/a/b", "labels/a/b"),
]


@pytest.mark.slow
@settings(max_examples=14, derandomize=True, deadline=None, database=None)
@given(
    order=st.permutations([0, 0, 1, 2, 2, 2]),
    files=st.lists(st.integers(0, 3), min_size=6, max_size=6),
    folders=st.permutations(FOLDERS),
    form=st.sampled_from(["fields", "yolo", "folders", "values"]),
)
def test_classes_do_not_depend_on_how_annotations_are_divided(order, files, folders, form):
    with tempfile.TemporaryDirectory(dir=os.getcwd()) as root:
        save(f"{root}/any.yaml", f"names: {NAMES}")
        expected = {}
        for file in set(files):
            shapes = [(kind, 1 + 6 * idx) for idx, kind in enumerate(order) if files[idx] == file]
            (images, labels), mask = folders[file], np.zeros(SIZE, np.uint8)
            for kind, left in shapes:
                mask[4:8, left : left + 4] = kind + 1
            expected[f"x{file}"] = mask
            save(f"{root}/{images}/x{file}.jpg")
            if form == "fields":
                features = [
                    feature(ring(left), class_id=kind + 7, name=NAMES[kind], surveyor="AB"[left % 4 // 2])
                    for kind, left in shapes
                ]
                save(f"{root}/{labels}/x{file}.geojson", features)
            elif form == "yolo":
                save(f"{root}/{labels}/x{file}.txt", "".join(yolo_line(*shape) for shape in shapes))
            elif form == "values":
                save(f"{root}/{labels}/x{file}.png", mask)
            for kind in {kind for kind, _ in shapes} if form == "folders" else ():
                save(f"{root}/{labels}/{NAMES[kind]}/x{file}.png", 255 * (mask == kind + 1))
        classes = find_classes(FolderDataset(Path(root)), label_maps="classes" if form == "values" else None)
        assert classes.names[1:] == (["class 1", "class 2", "class 3"] if form == "values" else NAMES)
        for idx, image in enumerate(classes.dataset.image_files):
            np.testing.assert_array_equal(classes.read(idx).classes, expected[image.stem])


@pytest.mark.parametrize(
    ("folders", "expected"),
    [
        ({"train": "train_labels", "val": "val_labels"}, ["class 255"]),
        ({"train": "trainannot", "val": "valannot"}, ["class 255"]),
        ({"north_images": "north_masks", "south_images": "south_masks"}, ["class 255"]),
        ({"train": "masks/train_roads", "val": "masks/val_roads"}, ["class 255"]),
        ({"images": "masks/test_tube", "images/b": "masks/flask"}, ["flask", "test_tube"]),
    ],
)
def test_only_folders_of_classes_become_classes(folders, expected):
    for idx, (images, masks) in enumerate(folders.items()):
        save(f"{images}/x{idx}.jpg")
        save(f"{masks}/x{idx}.png", 255 * (SQUARES == 1))
    assert interpret()[0][1:] == expected


def test_the_option_keeps_1_and_255_apart(caplog):
    for name, value in {"a": 1, "b": 255}.items():
        save(f"{name}.jpg")
        save(f"{name}.png", value * (SQUARES == 1))
    assert interpret()[0] == ["background", "class 255"]
    assert "ground truth: the classes are background, class 255; binary masks" in caplog.text
    assert interpret(label_maps="classes")[0] == ["background", "class 1", "class 255"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"type": "aa", "surveyor": "AB"}, {"type": "ab", "surveyor": "AA"}, ["a", "b"]),
        ({"cover": "ab", "site": "NN"}, {"cover": "ab", "site": "SS"}, ["a", "b"]),
        ({"code": [1, 1]}, {"code": [1, 2]}, ["class 1", "class 2"]),
        ({"nr": [1, 2], "tile": [5, 5]}, {"nr": [1, 2], "tile": [6, 6]}, ["object"]),
        ({"class": "ab"}, {"cover": "bc"}, ["a", "b", "c"]),
        ({"class": "ab", "owner": "AB"}, {"owner": "AB"}, ["a", "b", "object"]),
    ],
)
def test_the_class_field_is_chosen_from_all_files(first, second, expected):
    for name, fields in {"a": first, "b": second}.items():
        save(f"{name}.jpg")
        rows = [{key: values[idx] for key, values in fields.items()} for idx in range(2)]
        save(f"{name}.geojson", [feature(ring(left), **row) for left, row in zip(LEFTS, rows, strict=False)])
    assert interpret()[0][1:] == expected


@pytest.mark.parametrize(
    ("version", "frame", "kind", "is_nested"),
    [
        (2, {}, "cell", False),
        (3, {"name": "Region*"}, "annotation", False),
        (4, {}, "annotation", False),
        (4, {}, "tile", True),
        (4, {"kind": "tmaCore"}, "annotation", False),
    ],
)
def test_a_frame_is_a_frame_whatever_it_surrounds(version, frame, kind, is_nested):
    names = ["Stroma: Positive", "Tumor: Positive", "Ignore*"]
    inside = [qupath(ring(left), name, kind, version) for left, name in zip(LEFTS, names, strict=False)]
    around = qupath(
        ring(0, 0, 24, 12), version=version, **frame, **{"childObjects": inside} if is_nested else {}
    )
    save("a.jpg")
    save("a.geojson", [around] if is_nested else [around, *inside], encoding="utf-16")
    found, labels = interpret()
    assert found == ["background", *names[:2]]
    expected = np.full(SIZE, VOID)
    expected[:12, :24] = np.choose(SQUARES, [0, 1, 1, VOID, 0])[:12, :24]
    np.testing.assert_array_equal(labels.clip(max=1), expected)


def test_nested_objects_are_not_frames():
    save("a.jpg")
    cell = qupath([[8, 0], [16, 8], [8, 16], [0, 8], [8, 0]])
    tumor = qupath(ring(20, 0, 16, 16), "Tumor")
    save("a.geojson", [cell, qupath(ring(6, 6)), tumor, qupath(ring(24), "Necrosis")])
    assert np.unique(interpret()[1]).tolist() == [0, 1, 2, 3, 4]


def test_an_ignored_class_is_the_background_of_samples():
    save("a.jpg")
    save("a.geojson", [qupath(ring(2), "Tumor"), qupath(ring(10), "Ignore*")])
    names, labels = interpret(ignore_label=0)
    assert names == ["background", "Tumor"]
    np.testing.assert_array_equal(labels != VOID, np.isin(SQUARES, (1, 2)))


@pytest.mark.parametrize("form", ["geojson", "coco", "yolo"])
def test_shapes_without_an_area_are_counted(caplog, form):
    save("a.jpg")
    if form == "geojson":
        others = [feature([3, 3], "Point", name="class 1"), feature(ring(9), "LineString", name="class 1")]
        save("a.geojson", [feature(ring(2), name="roof"), *others])
    elif form == "coco":
        shapes = [{"segmentation": [np.ravel(ring(2)).tolist()]}, *2 * [{"bbox": [1, 1, 4, 4]}]]
        annotations = [shape | {"image_id": 1, "category_id": 1} for shape in shapes]
        save("coco.json", {"images": [{"id": 1, "file_name": "a.jpg"}], "annotations": annotations})
    else:
        save("a.txt", yolo_line(0, 2) + 2 * "1 0.5 0.5 0.1 0.1\n")
    FolderDataset(Path())
    assert ": class 1 (2); draw polygons" in caplog.text


@pytest.mark.parametrize(
    ("folders", "palette"),
    [
        (["masks"], voc_colors()),
        (["SegmentationClass/x"], None),
        (["SegmentationClass/x", "SegmentationObject/x"], voc_colors()),
    ],
)
def test_the_void_of_pascal_voc_and_labelme_is_void(caplog, folders, palette):
    save("class_names.txt", "_background_\ncat\ndog")
    for name, values in {"a": [0, 1, 2, 1, 255], "b": [0, 0, 0, 0, 255]}.items():
        classes = np.uint8(values)[SQUARES]
        save(f"JPEGImages/x/{name}.jpg")
        for folder, labels in zip(folders, (classes, SQUARES * (classes % 255 > 0)), strict=False):
            save(f"{folder}/{name}.png", labels, palette)
    assert interpret()[0] == ["background", "cat", "dog"]
    for image in FolderDataset(Path()):
        np.testing.assert_array_equal(image.annotations[0] == VOID, SQUARES == 4)
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize(("n_binary", "n_empty", "is_void"), [(5, 0, False), (1, 4, False), (0, 5, True)])
def test_one_dark_gray_does_not_make_the_objects_of_binary_masks_void(n_binary, n_empty, is_void):
    binary = 255 * (SQUARES == 1)
    masks = [binary + 38 * (SQUARES == 2), *n_binary * [binary], *n_empty * [0 * binary]]
    for idx, mask in enumerate(masks):
        save(f"images/{idx}.jpg")
        save(f"masks/{idx}.png", mask)
    labels = FolderDataset(Path())[0].annotations[0]
    np.testing.assert_array_equal(labels == VOID, is_void & (SQUARES == 1))


def test_255_is_the_object_of_a_binary_mask():
    save("JPEGImages/a.jpg")
    save("SegmentationClass/a.png", 255 * (SQUARES == 1), voc_colors())
    assert interpret()[0] == ["background", "class 255"]


@pytest.mark.parametrize("form", ["table.png", "table.gif", "table.tif", "two.png", "bit.tif", "byte.tif"])
def test_stored_values_decide_what_is_foreground(form):
    if form.startswith("table"):
        save(form, 255 * (SQUARES > 0), np.repeat(np.arange(255, -1, -1), 3))
    elif form == "two.png":
        save(form, SQUARES > 0, [255, 255, 255, 0, 0, 0])
    else:
        tifffile.imwrite(form, SQUARES > 0 if form == "bit.tif" else SQUARES, photometric="miniswhite")
    np.testing.assert_array_equal(read_label_map(Path(form)) > 0, SQUARES > 0)


@pytest.mark.parametrize("is_inverted", [True, False])
def test_the_log_asks_whether_a_mask_is_inverted(caplog, is_inverted):
    save("a.jpg")
    save("a.png", 255 * ((SQUARES > 0) != is_inverted))
    FolderDataset(Path())
    assert ("is the mask inverted?" in caplog.text) == is_inverted


def test_the_classifier_rejects_an_inverted_mask_unless_its_values_are_stated():
    save("a.jpg")
    save("a.png", 255 * (SQUARES == 0))
    with pytest.raises(InputError, match="is the mask inverted.*`label_maps` classes"):
        interpret()
    assert interpret(label_maps="classes")[0] == ["background", "class 255"]


def save_yolo():
    save("data/images/train/x/y/a.jpg")
    save("data/labels/train/x/y/a.txt", yolo_line(1, 2) + yolo_line(2, 10))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_lists_keep_their_empty_lines(encoding):
    save_yolo()
    save("data/classes.txt", "\r\nBlüte\r\n猫\r\n", encoding=encoding)
    assert interpret("data")[0][1:] == ["Blüte", "猫"]


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_list_in_another_encoding_is_rejected_by_name(encoding):
    save_yolo()
    save("data/classes.txt", "Größe\nKäfer\nBlüte", encoding=encoding)
    with pytest.raises(InputError, match=r"classes.txt is not UTF-8 text; save it as UTF-8"):
        interpret("data")


def test_a_yaml_file_may_have_any_name_and_refer_to_a_list():
    save_yolo()
    save("data/args.yaml", "epochs: 3")
    save("data/weeds.yml", "names: lists/my.names")
    save("data/lists/my.names", "soil\ncrop\nweed")
    assert interpret("data")[0][1:] == ["crop", "weed"]


@pytest.mark.parametrize(
    "lists",
    [
        {"classes.txt": "a\nb"},
        {"classes.txt": "a\n\nb"},
        {"data.yaml": "names: missing.names"},
        {"one.yaml": "names: [a, b, c]", "two.yaml": "names: [c, b, a]"},
    ],
)
def test_a_list_that_does_not_fit_is_an_error_only_where_names_matter(lists):
    save_yolo()
    for name, text in lists.items():
        save(f"data/{name}", text)
    dataset = FolderDataset(Path("data"))
    assert dataset[0].annotations[0].max() == 2
    with pytest.raises(InputError, match=next(iter(lists))):
        find_classes(dataset)


@pytest.mark.parametrize("text", ["background\nhorse\nrider", "_background_\nhorse"])
def test_an_unused_list_of_names_causes_a_warning(text, caplog):
    save("class_names.txt", text)
    save("images/a.jpg")
    save("masks/a.png", np.uint8([0, 1, 2, 1, 0])[SQUARES], voc_colors())
    assert "horse" not in interpret()[0]
    assert "class_names.txt is ignored" in caplog.text


def test_the_names_in_a_download_of_the_demo_are_read():
    save("class_names.txt", "_background_\nhorse\nrider\n")
    save("images/a.jpg")
    save("masks/a.png", np.uint8([0, 1, 2, 1, 0])[SQUARES], voc_colors())
    assert interpret()[0] == ["background", "horse", "rider"]
