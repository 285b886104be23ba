"""What an option or a file states about the ground truth overrides every guess."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from skimage.data import astronaut, grass, horse
from skimage.segmentation import find_boundaries

from demo.downloads import CUTOUT, write_objects
from helpers import make_quadrants
from lib.apps.classification.classes import find_classes
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.label_maps import is_edge_map, read_label_map
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels

IMAGE = astronaut()[100:140, 200:290]
CODES, NAMES = (7, 2, 7), ("crowd", "person", "crowd")  # of three squares


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(path, content):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, np.ndarray):
        Image.fromarray(content).save(path)
    else:
        Path(path).write_text(content if isinstance(content, str) else json.dumps(content))


def square(idx):
    return [[5 + 30 * idx + x, y] for x, y in ((0, 10), (20, 10), (20, 30), (0, 30), (0, 10))]


def paint(values, dtype=np.uint8):
    mask = np.zeros((40, 90, *np.shape(values[0])), dtype)
    for idx, value in enumerate(values):
        mask[10:30, 5 + 30 * idx : 25 + 30 * idx] = value
    return mask


def geojson(properties):
    pytest.importorskip("pyogrio")
    pytest.importorskip("rasterio")
    features = [
        {"type": "Feature", "properties": each, "geometry": {"type": "Polygon", "coordinates": [square(idx)]}}
        for idx, each in enumerate(properties)
    ]
    return {"type": "FeatureCollection", "features": features}


def write_numbered_classes(kind):
    polygons = [(code, square(idx)) for idx, code in enumerate(CODES)]
    if kind == "YOLO":
        lines = [" ".join(map(str, [code, *np.divide(xy, (90, 40)).ravel()])) for code, xy in polygons]
        save("data/a.txt", "\n".join(lines))
    elif kind == "COCO":
        shapes = [
            {"image_id": 1, "category_id": n, "segmentation": [np.ravel(xy).tolist()]} for n, xy in polygons
        ]
        categories = [{"id": 7, "name": "crowd"}, {"id": 2, "name": "person"}]
        images = [{"id": 1, "file_name": "a.jpg"}]
        save("data/coco.json", {"images": images, "annotations": shapes, "categories": categories})
    elif kind == "labelme":
        shapes = [{"label": str(code), "points": xy} for code, xy in polygons]
        save("data/a.json", {"shapes": shapes, "imagePath": "a.jpg"})
    elif kind == "text field":
        save("data/a.geojson", geojson([{"class": str(code)} for code in CODES]))
    elif kind == "code and name":
        save("data/a.geojson", geojson([{"code": c, "class": n} for c, n in zip(CODES, NAMES, strict=True)]))
    else:
        save("data/a.png", paint([(7, 7, 7), (200, 30, 30), (7, 7, 7)]))


@pytest.mark.parametrize("kind", ["YOLO", "COCO", "labelme", "text field", "code and name", "RGB"])
@pytest.mark.parametrize("ignore_label", [7, 9])
def test_ignore_label_acts_on_numbered_classes_or_warns(kind, ignore_label, caplog):
    save("data/a.jpg", IMAGE)
    write_numbered_classes(kind)
    labels = FolderDataset(Path("data"), ignore_label=ignore_label)[0].annotations[0]
    assert (labels[20, 15::30] == VOID).tolist() == [code == ignore_label for code in CODES]
    assert ("matches no class" in caplog.text) == (ignore_label == 9)


def class_names(root="data", **options):
    return list(find_classes(FolderDataset(Path(root)), **options).names)


@pytest.mark.parametrize("values", [(255, 65535), (3, 771)])
def test_label_maps_classes_keeps_distinct_values(values):
    for value in values:
        save(f"data/images/{value}.png", IMAGE)
        save(f"data/masks/{value}.png", paint(3 * [value], np.uint16))
    assert len(class_names(label_maps="classes")) == 3
    assert len(class_names()) == 2


@pytest.mark.parametrize("other", [{"object_type": "cell"}, {"id": "tile"}, {"classification": "manual"}])
def test_fields_like_those_of_qupath_do_not_hide_the_classes(other):
    save("data/a.jpg", IMAGE)
    save("data/a.geojson", geojson([{"class": name} | other for name in NAMES]))
    assert class_names() == ["background", "crowd", "person"]


@pytest.mark.parametrize("above", ["SegmentationClassifier", "SegmentationClass", "train", "depth"])
def test_folders_above_the_dataset_decide_nothing(above):
    for name in ("train/left/a.png", "train/depth/a.png", "train/left/b.png"):
        save(f"{above}/data/{name}", IMAGE)
    for name in ("train/masks/a.png", "val/masks/b.png"):
        save(f"{above}/data/{name}", paint([1, 100, 255]))
    dataset = FolderDataset(Path(above, "data"))
    assert dataset.image_names == ["train/left/a"]
    assert np.unique(dataset[0].annotations[0]).tolist() == [0, 1, 100, 255]


def test_a_list_of_classes_above_the_dataset_is_not_used():
    save("data/a.jpg", IMAGE)
    write_numbered_classes("YOLO")
    save("classes.txt", "cat\ndog\n")
    assert class_names() == ["background", "class 2", "class 7"]


@pytest.mark.parametrize(("size", "image_shape"), [((46, 38), (480, 854)), ((50, 30), (90, 160))])
@pytest.mark.parametrize("period", [2, 4])
def test_a_small_textured_object_is_not_an_edge_map(size, image_shape, period):
    image = np.array(Image.fromarray(grass()).resize(image_shape[::-1])) // 8 + 100
    mask = np.zeros(image_shape, bool)
    mask[20 : 20 + size[1], 30 : 30 + size[0]] = Image.fromarray(~horse()).resize(size)
    spots = np.kron(np.random.default_rng(0).integers(0, 2, image_shape), np.ones((period, period)))
    image[mask] = (30 + 170 * spots[: image_shape[0], : image_shape[1]])[mask]
    assert not is_edge_map(mask.astype(np.int32), np.dstack(3 * [image]))


def test_doubtful_masks_get_a_warning_if_they_are_named(caplog):
    image, labels = make_quadrants()
    colors = np.random.default_rng(0).integers(0, 255, image.shape, np.uint8)
    for root, mask, message in (
        ("edges", find_boundaries(labels).astype(np.uint8), "boundary map"),
        ("colors", colors, "many colors"),
    ):
        save(f"{root}/images/a.png", image)
        save(f"{root}/masks/a.png", mask)
        with pytest.raises(InputError, match=f"{message}.*`label_sources`"):
            FolderDataset(Path(root))[0]
        assert FolderDataset(Path(root), label_sources=["masks"])[0].annotations[0].any()
        assert message in caplog.text


@pytest.mark.parametrize("image", [IMAGE, np.dstack(3 * [IMAGE[..., 0]]), IMAGE // 128 * 128])
def test_a_cut_out_of_the_demo_is_one_object(image, tmp_path):
    mask = paint([1]).astype(np.int32)
    file = write_objects(Superpixels(mask, image, 2), mask - 1, ["cat"], "a.jpg", CUTOUT, folder=tmp_path)
    np.testing.assert_array_equal(read_label_map(file.rename("a.png")), mask)


def test_a_cut_out_is_told_from_colored_labels_on_a_transparent_background():
    alpha = paint([255, 255])
    save("photo.png", np.dstack([IMAGE, alpha]))
    save("labels.png", np.dstack([paint([(200, 0, 9), (0, 200, 9)]), alpha]))
    np.testing.assert_array_equal(read_label_map(Path("photo.png")), alpha > 0)
    assert len(np.unique(read_label_map(Path("labels.png")))) == 3


@pytest.mark.parametrize("colors", [[180, 180], [255, 90], [(255, 0, 0), (0, 255, 0)]])
def test_classes_in_a_jpeg_file_are_rejected_even_if_it_is_named(colors):
    mask = np.zeros((96, 128, 3), np.uint8)
    mask[8:72, 8:56], mask[16:32, 80:96] = colors
    save("data/images/a.png", mask)
    save("data/masks/a.jpg", mask)
    with pytest.raises(InputError, match=r"lossy format.*save label maps as PNG"):
        FolderDataset(Path("data"), label_sources=["data/masks"])[0]
