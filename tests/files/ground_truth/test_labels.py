"""Where labels of own images are found, as people and tools lay them out, and where the program asks."""

import json
import shlex
import zipfile
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lib.datasets.folder import FolderDataset
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

HEIGHT, WIDTH = 20, 60


def write(path, number):
    """Write a photo, if the number is 0, or labels with one object, which is 5 * number pixels wide."""
    path.parent.mkdir(parents=True, exist_ok=True)
    labels = np.zeros((HEIGHT, WIDTH), np.uint8)
    labels[:, : 5 * number] = 1
    corners = [[0, 0], [5 * number, 0], [5 * number, HEIGHT], [0, HEIGHT]]
    if number == 0:
        Image.fromarray(np.random.default_rng(0).integers(0, 256, (HEIGHT, WIDTH, 3), np.uint8)).save(path)
    elif path.suffix == ".npy":
        np.save(path, labels)
    elif path.suffix == ".txt":
        path.write_text(f"0 {' '.join(str(each) for each in np.ravel(np.divide(corners, (WIDTH, HEIGHT))))}")
    elif path.suffix == ".json" and "coco" in path.name:
        image = {"id": 1, "file_name": path.name.partition(".")[0] + ".jpg"}
        annotation = {"image_id": 1, "segmentation": [np.ravel(corners).tolist()]}
        path.write_text(json.dumps({"images": [image], "annotations": [annotation]}))
    elif path.suffix == ".json":
        shape = {"label": "leaf", "points": corners, "shape_type": "polygon"}
        path.write_text(json.dumps({"shapes": [shape], "imagePath": "2.jpg"}))  # the name of an earlier photo
    else:
        Image.fromarray(labels * np.uint8(255 if path.suffix == ".jpg" else 1)).save(path)


def parse(text):
    """Return the numbers in "a.jpg a.png=2" by name; photos have 0."""
    return {name: int(number or 0) for name, _, number in (each.partition("=") for each in text.split())}


def read(root, **options):
    """Return the numbers that were written, by name of the image."""
    images = list(FolderDataset(root, **options))
    return {image.name: np.count_nonzero(image.annotations[0][0]) / 5 for image in images}


LAYOUTS = {  # files, where a.png=2 has the labels of number 2; the numbers of the photos; what is logged
    "renamed photos": ("1.jpg 2.jpg 1.json=1 2.json=2", "1=1 2=2", "2 labelme files next to the images"),
    "own output": ("a.jpg a.json=1 labels/a.npy=2", "a=1", "1 labelme file next to the images"),
    "one name in two folders": (
        "day/0.jpg day/0.png=1 night/0.jpg night/0.png=2",
        "day/0=1 night/0=2",
        "2 label maps next to",
    ),
    "labels of another photo": (
        "images/cat.jpg images/dog.jpg masks/cat_2_mask.png=1 masks/dog_mask.png=2",
        "dog=2",
        "1 label map in masks",
    ),
    "gas mask": ("gas.png gas_mask.png gas.0.png=1 gas_mask.0.png=2", "gas=1 gas_mask=2", "2 label maps"),
    "labelme2voc": (
        "JPEGImages/a.jpg SegmentationClass/a.png=1 SegmentationObject/a.npy=2 "
        "SegmentationObjectPNG/a.png=2 SegmentationObjectVisualization/a.jpg",
        "a=2",
        "in SegmentationObject",
    ),
    "labelled folder": ("raw/a.jpg labeled/b.jpg labeled/b.txt=1", "b=1", "1 YOLO file next to the images"),
    "dataset of segmentation": (
        "leaf-segmentation/images/a.jpg leaf-segmentation/masks/a.png=1",
        "a=1",
        "1 label map in masks",
    ),
    "Label Studio": ("wall.jpg 8f3d2c1a-wall.coco.json=1", "wall=1", "1 COCO file next to the images"),
    "kinds in names": (
        "images/img_1.jpg images/img_2.jpg masks/mask_1.png=1 masks/mask_2.png=2",
        "img_1=1 img_2=2",
        "2 label maps in masks",
    ),
    "kinds in names beside": (
        "image1.jpg image2.jpg label1.png=1 label2.png=2",
        "image1=1 image2=2",
        "2 label maps next to the images",
    ),
    "deleted photo": (
        "day/1.jpg night/1.jpg night/2.jpg masks/day/1.png=1 masks/day/2.png=2 masks/night/1.png=3",
        "day/1=1 night/1=3",
        "2 label maps in masks",
    ),
    "dates": (
        "2024-01-02/1.jpg 2024-01-02/1.png=1 2024-02-01/1.jpg 2024-02-01/1.png=2",
        "2024-01-02/1=1 2024-02-01/1=2",
        "2 label maps next to the images",
    ),
    "other alphabets": (
        "猫/1.jpg 猫/1.png=1 狗/1.jpg 狗/1.png=2",
        "猫/1=1 狗/1=2",
        "2 label maps next to the images",
    ),
    "CellPose": ("1_img.png 1_masks.png=1", "1_img=1", "1 label map next to the images"),
    "gt": ("img/a.png gt/a.png=1", "a=1", "1 label map in gt"),
    "parts in folders": (
        "images/train/a.jpg images/val/a.jpg labels/train/a.png=1 labels/val/a.png=2",
        "images/train/a=1 images/val/a=2",
        "2 label maps in labels",
    ),
    "folders in parts": (
        "train/images/a.jpg val/images/a.jpg train/masks/a.png=1 val/masks/a.png=2",
        "train/images/a=1 val/images/a=2",
        "2 label maps in masks",
    ),
    "numbers": ("images/a.jpg masks/a.2.png=1 masks/a.10.png=2", "a=1", "2 label maps in masks"),
    "endings": (
        "images/a.jpg images/a_1.jpg masks/a_mask.gif=1 masks/a_1_mask.gif=2",
        "a=1 a_1=2",
        "2 label maps in masks",
    ),
    "endings beside": ("a.png b.png a_mask.png=1 b_mask.png=2", "a=1 b=2", "2 label maps next to"),
    "accents of macOS": ("images/caf\xe9.jpg masks/cafe\u0301.png=1", "caf\xe9=1", "1 label map in masks"),
    "accents beside": (
        "cafe\u0301.jpg cafe\u0301.json=1",
        "cafe\u0301=1",
        "1 labelme file next to the images",
    ),
    "TIFF files": ("a.jpg b.jpg masks/a.tif=1 masks/b.tif=2", "a=1 b=2", "2 label maps in masks"),
    "CamVid": ("701_full/a_1.png Labeled_full/a_1_L.png=1", "a_1=1", "1 label map in Labeled_full"),
    "sample": (
        "sample.jpg data/images/a.jpg data/depth/a.png data/ground_truth/a-seg.bmp=1",
        "a=1",
        "1 label map in ground_truth",
    ),
    "screenshots": (
        "At_10.30.15.png At_10.30.15.0.png=1 frame.0.png frame.0.json=2 a.png a.0.png=3",
        "At_10.30.15=1 frame.0=2 a=3",
        "2 label maps next to",
    ),
    "numbered images with a folder of masks": (
        "a.png frame.0001.png masks/a.png=1 masks/frame.0001.png=2",
        "a=1 frame.0001=2",
        "2 label maps in masks",
    ),
    "masks in JPEG files": ("images/a.jpg masks/a.jpg=1", "a=1", "1 label map in masks"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("files", "expected", "source"), LAYOUTS.values(), ids=LAYOUTS)
def test_layouts(tmp_path, caplog, files, expected, source):
    caplog.set_level("INFO")
    for file, number in parse(files).items():
        write(tmp_path / "data" / file, number)
    assert read(tmp_path / "data") == parse(expected)
    (line,) = [message for message in caplog.messages if message.startswith("labels: ")]
    assert source in line


@pytest.mark.parametrize(
    ("files", "sources"),
    [
        (["images/full_size/a.png", "depth/a.png", "masks/a.png"], []),
        (["image_2/a.png", "semantic_rgb/a.png", "instance/a.png", "semantic/a.png"], ["semantic"]),
        (["image_left/a.png", "depth/a.png", "labels/a.png"], []),
        (["photos/a.png", "parts/a.png"], ["parts/{name}.png"]),
        (["a.png", "a_parts.png"], ["{name}_parts.png"]),
    ],
    ids=["depth", "KITTI", "left", "other folder", "other ending"],
)
def test_photos_are_told_from_other_pictures(tmp_path, files, sources):
    """The first file is the photo, the last one has its labels."""
    for number, file in enumerate(files):
        write(tmp_path / file, number)
    (image,) = (dataset := FolderDataset(tmp_path, label_sources=sources))
    assert dataset.image_files == [tmp_path / files[0]]
    assert (image.annotations[0] == 1).sum() == 5 * (len(files) - 1) * HEIGHT


def test_the_path_in_a_file_of_many_images_counts(tmp_path):
    """Also where the name of the file, or of a folder above, has words of the folders."""
    photos = [Path(each) for each in ("i.jpg", "1/i.jpg", "2/i.jpg", "2/1/i.jpg")]
    for photo in photos:
        write(tmp_path / "photos" / photo, 0)
    for number, photo in enumerate(photos, start=1):
        outline = [0, 0, 5 * number, 0, 5 * number, HEIGHT, 0, HEIGHT]
        for source in (photo, Path("photos") / photo):
            entry = {"id": 1, "file_name": source.as_posix()}
            content = {"images": [entry], "annotations": [{"image_id": 1, "segmentation": [outline]}]}
            (tmp_path / "coco_v2.json").write_text(json.dumps(content))
            (image,) = FolderDataset(
                tmp_path / "photos", label_sources=[str(tmp_path / "coco_v2.json")]
            ).image_files
            assert image == tmp_path / "photos" / photo


@pytest.mark.parametrize(
    ("files", "choices"),
    [
        ("a.jpg masks/a.png=1 labels/a.png=2", {"masks/{name}.png": "a=1", "labels/{name}.png": "a=2"}),
        ("a.jpg a.json=1 a.png=2", {"{name}.json": "a=1", "{name}.png": "a=2"}),
        ("a.jpg a.png=1 a.npy=2", {"{name}.png": "a=1", "{name}.npy": "a=2"}),
        (
            "a.jpg b.jpg a.json=1 labels/a.npy=2 labels/b.npy=2",
            {"{name}.json": "a=1", "labels/{name}.npy": "a=2 b=2"},
        ),
        (
            "img/x/a_1_img.png img/x/b_1_img.png m/x/a_1_mask.png=1 m/x/b_1_mask.png=2 gt/x/a_1.png=3",
            {"m/{name}_mask.png": "a_1_img=1 b_1_img=2", "gt/{name}.png": "a_1_img=3"},
        ),
    ],
    ids=["two folders", "two kinds", "two formats", "some photos in two", "endings"],
)
def test_the_choice_of_several_labels_is_ready_to_copy(tmp_path, monkeypatch, files, choices):
    monkeypatch.chdir(tmp_path)
    for file, number in parse(files).items():
        write(tmp_path / file, number)
    with pytest.raises(InputError, match="several files match a") as error:
        read(tmp_path)
    _, _, choose = str(error.value).partition("choose: ")
    sources = [shlex.split(each)[1] for each in choose.split(", or ")]
    assert {source: read(tmp_path, label_sources=[source]) for source in sources} == {
        source: parse(numbers) for source, numbers in choices.items()
    }


def test_two_photos_of_one_name_end_the_run(tmp_path):
    for file, number in parse("visible/a.png thermal/a.png labels/a.png=1").items():
        write(tmp_path / file, number)
    with pytest.raises(InputError, match=r"thermal/a\.png and visible/a\.png have the same name"):
        read(tmp_path)


@pytest.mark.parametrize(
    "source",
    [
        "masks",
        "masks/{name}",
        "masks/{name}_mask.png",
        "data/{name}.json",
        "{name}.json",
        "maps",
        "masks.zip",
    ],
)
def test_labels_that_are_named(tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    for name, number in (("a", 1), ("b_1", 2)):
        write(tmp_path / f"data/{name}.jpg", 0)
        write(tmp_path / f"data/{name}.json", number)
        write(tmp_path / f"data/labels/{name}.png", 9)
        write(tmp_path / f"data/maps/{name}.png", number)
        write(tmp_path / f"masks/{name}_mask.png", number)
    with zipfile.ZipFile("masks.zip", "w") as archive:
        for name in ("a", "b_1"):
            entry = zipfile.ZipInfo(f"{name}.png")
            entry.filename = f"masks\\{name}.png"  # as PowerShell writes it
            archive.writestr(entry, (tmp_path / f"masks/{name}_mask.png").read_bytes())
    assert read("data", label_sources=[source]) == {"a": 1, "b_1": 2}


def test_classes_and_instances_of_a_photo_are_a_choice(tmp_path, monkeypatch):
    """As in Cityscapes, whose photos have an ending of their own."""
    monkeypatch.chdir(tmp_path)
    for number in range(2):
        name = f"bonn_{number:06}_000019"
        write(tmp_path / f"leftImg8bit/val/bonn/{name}_leftImg8bit.png", 0)
        (tmp_path / "gtFine/val/bonn").mkdir(parents=True, exist_ok=True)
        for width, kind in ((2, "instanceIds"), (3, "labelIds")):
            labels = np.ones((HEIGHT, WIDTH), np.uint8)
            labels[:, : 5 * width] = 9
            Image.fromarray(labels).save(f"gtFine/val/bonn/{name}_gtFine_{kind}.png")
    with pytest.raises(InputError, match="choose: ") as error:
        FolderDataset("leftImg8bit", label_sources=["gtFine"])
    for number, kind in ((2, "instanceIds"), (3, "labelIds")):
        source = f"gtFine/{{name}}_gtFine_{kind}.png"
        assert f"`label_sources` '{source}'" in str(error.value)
        images = [*FolderDataset("leftImg8bit", label_sources=[source])]
        assert [(image.annotations[0] == 9).sum() for image in images] == 2 * [5 * number * HEIGHT]


def test_parts_of_a_photo_in_several_files(tmp_path):
    write(tmp_path / "photos/a.jpg", 0)
    for source in ("parts/a_car.png", "cars/a.png"):
        write(tmp_path / source, 2)
    for source in ("parts/a_tree.png", "trees/a.png"):
        write(tmp_path / source, 5)
    for sources in (["parts"], ["cars", "trees"]):
        (image,) = FolderDataset(
            tmp_path / "photos", label_sources=[str(tmp_path / each) for each in sources]
        )
        row = image.annotations[0][0]
        assert len(np.unique(row[:10])) == len(np.unique(row[10:25])) == 1
        assert np.unique(row).tolist() == [0, 1, 2]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("mask", r"no file or folder of labels \S+/mask; did you mean \S+/masks"),
        ("masks/{name}.png", r"1 images have no labels, such as .*a\.jpg; expected .*masks/a\.png \(or list"),
        ("export.json", r"expected an entry for a\.jpg in .*export\.json"),
    ],
)
def test_sources_without_labels(tmp_path, source, message):
    write(tmp_path / "data/a.jpg", 0)
    write(tmp_path / "masks/a_mask.png", 1)
    (tmp_path / "export.json").write_text('[{"data": {"image": "a.jpg"}, "annotations": []}]')
    with pytest.raises(InputError, match=message):
        read(tmp_path / "data", label_sources=[str(tmp_path / source)])


def test_vessels_and_field_of_view_are_a_choice(tmp_path):
    for idx in (21, 22):
        files = f"images/{idx}_training.tif 1st_manual/{idx}_manual1.gif=1 mask/{idx}_training_mask.gif=2"
        for file, number in parse(files).items():
            write(tmp_path / file, number)
    with pytest.raises(InputError, match=r"choose: .*1st_manual.*, or .*mask"):
        read(tmp_path)


def test_names_in_a_zip_file_of_macos(tmp_path):
    """They are UTF-8, but lack the flag that says so."""
    write(tmp_path / "images/T\xfcr.jpg", 0)
    write(tmp_path / "mask.png", 2)
    archive = tmp_path / "masks.zip"
    with zipfile.ZipFile(archive, "w") as file:
        file.write(tmp_path / "mask.png", "Tu__r.png")
    archive.write_bytes(archive.read_bytes().replace(b"Tu__r", "Tu\u0308r".encode()))
    assert read(tmp_path / "images", label_sources=[str(archive)]) == {"T\xfcr": 2}


@pytest.mark.parametrize("source", ["notes/a.json", "notes", "notes/{name}.json"])
def test_json_syntax_error_is_reported_with_its_line(tmp_path, source):
    write(tmp_path / "images/a.jpg", 0)
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/a.json").write_text('{\n"shapes": []\n"imagePath": "a.jpg"}')
    with pytest.raises(InputError, match=r"a\.json .*JSON syntax error: .* line 3"):
        read(tmp_path / "images", label_sources=[str(tmp_path / source)])


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.uint32, np.uint64, np.int8])
def test_the_ignored_label_of_an_array_is_void_in_any_dtype(tmp_path, dtype):
    write(tmp_path / "a.jpg", 0)
    labels = np.tile(np.arange(WIDTH) // 20, (HEIGHT, 1))
    np.save(tmp_path / "a.npy", labels.astype(dtype))
    (image,) = FolderDataset(tmp_path, ignore_label=2)
    np.testing.assert_array_equal(image.annotations[0], np.where(labels == 2, VOID, labels))
