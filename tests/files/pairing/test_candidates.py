"""Which file belongs to which photo, for labels, masks, objects and extra channels alike."""

import json
import os
import shlex
from shutil import make_archive

import numpy as np
import pytest
from PIL import Image

import inference_base_model
from lib.cli.inference import parse_inference_args
from lib.datasets.channels import find_channels
from lib.datasets.folder import FolderDataset
from lib.files.geotiff import write_label_geotiff
from lib.files.ground_truth.labels import find_labels
from lib.files.marks import mark_of, read_mark
from lib.jobs.planning import plan_jobs
from lib.runtime.errors import InputError


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that writes photos, .jpg, and label maps below the current folder."""
    monkeypatch.chdir(tmp_path)

    def write_pictures(*names):
        for number, name in enumerate(names, start=1):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            pixels = np.full((20, 31), number, np.uint8)
            Image.fromarray(pixels).convert("RGB" if name.endswith(".jpg") else "L").save(name)
        return [(tmp_path / name).relative_to(tmp_path) for name in names if name.endswith(".jpg")]

    return write_pictures


def plan(*argv):
    """Plan the images of a command line."""
    jobs, *_ = plan_jobs(parse_inference_args(inference_base_model.build_parser(), argv))
    return jobs


def files_of(labels):
    return {str(photo): [os.path.relpath(label.file) for label in found] for photo, found in labels.items()}


def test_paths_may_be_relative_or_absolute(write, tmp_path, monkeypatch):
    day, night = write("shots/day/0.jpg", "shots/night/0.jpg", "masks/day/0.png", "masks/night/0.png")
    for source in ("masks", str(tmp_path / "masks"), "masks/{name}.png"):
        found = files_of(find_labels([day, tmp_path / night], [source]))
        assert [*found.values()] == [["masks/day/0.png"], ["masks/night/0.png"]]
    monkeypatch.chdir("shots/day")
    (labels,) = FolderDataset(".", label_sources=["../../masks"]).label_files
    assert [os.path.relpath(file, tmp_path) for file in labels] == ["masks/day/0.png"]


def test_two_sites_with_photos_of_equal_names(write):
    photos = write("south/0.jpg", "south_masks/0.png", "north_masks/0.png")
    sources = ["north_masks", "south_masks"]
    assert files_of(find_labels(photos, sources)) == {"south/0.jpg": ["south_masks/0.png"]}


def test_objects_of_another_photo(write, tmp_path):
    photos = write("a.jpg", "b.jpg", "masks/a.png")
    outline = {"image_id": 1, "segmentation": [[2, 2, 9, 2, 9, 9]]}
    images = [{"id": idx, "file_name": photo.name} for idx, photo in enumerate(photos, start=1)]
    (tmp_path / "coco.json").write_text(json.dumps({"images": images, "annotations": [outline]}))
    for source in ("coco.json", "masks"):
        assert [*find_labels(photos[:1], [source])] == photos[:1]
        assert find_labels(photos[1:], [source]) == {}
        with pytest.raises(
            InputError, match=r"`within` 1 of 1 images have no objects, such as b\.jpg; expected .*"
        ):
            plan("b.jpg", f"--within={source}")
        assert [len(job.within) for job in plan("a.jpg", "b.jpg", f"--within={source}")] == [1, 0]


def test_masks_in_two_formats(write):
    photos = write("photos/a.jpg", "photos/trip/b.jpg", "masks/a.png", "masks/trip/b.bmp")
    masks = find_channels(photos, ["masks"])
    assert [str(mask) for each in masks for mask in each.files] == ["masks/a.png", "masks/trip/b.bmp"]


def test_what_people_drew_is_not_overwritten(write, tmp_path):
    write("a.jpg", "b.jpg", "a.png", "masks/a.png")
    make_archive("masks", "zip", "masks")
    shape = {"label": "cat", "points": [[2, 2], [9, 2], [9, 9]], "shape_type": "polygon"}
    (tmp_path / "a.json").write_text(json.dumps({"shapes": [shape], "imagePath": "a.jpg"}))
    for argv, message in (
        ("a.jpg --out=a.png --within=a.png", "are the same file, a.png"),
        ("a.jpg --out=a.png --focus=a.png", "are the same file, a.png"),
        ("a.jpg --within=masks.zip --save_annotations=masks.zip", "are the same file, masks.zip"),
        ("a.jpg b.jpg --save_annotations=a.json", "a.json would be overwritten"),
        ("a.jpg --save_annotations=a.json", "a.json would be overwritten"),
        ("--video=masks --within=masks --out=o.mp4 --save_lifetimes=masks/a.png --temporal", "masks/a.png"),
    ):
        with pytest.raises(InputError, match=message):
            inference_base_model.main([*argv.split(), "--base_model_weights=none", "--nspix=6"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "outputs",
    [
        "--out=labels --overlay=label_colors",
        "--save_labels=photos/{name}.npy",
        "--save_labels=masks/{name}.png",
        "--save_labels=labels/{name}.tif",
        "--save_annotations=photos --annotation_format=labelme",
        "--save_annotations=labels/all.json",
        "--save_annotations=photos/{name}.zip",
        "--out=photos/{name}_mask.bmp",
    ],
)
def test_superpixels_are_neither_labels_nor_photos(write, outputs):
    write("photos/a.jpg", "photos/b.jpg")
    argv = ["photos", "--base_model_weights=none", "--nspix=6", "--out=photos/overlays"]
    inference_base_model.main([*argv, *outputs.split()])
    with pytest.raises(InputError, match="2 images have no labels"):
        FolderDataset("photos")
    assert inference_base_model.main(argv[:-1]).n_done == 2
    write("labels/a.png")  # drawn by somebody
    assert FolderDataset("photos").image_names == ["a"]


@pytest.mark.parametrize("suffix", ["png", "tif", "npy"])
def test_edited_label_maps_are_labels(write, suffix):
    """Also where the program that has edited them keeps the mark of superpixels."""
    write("photos/a.jpg")
    argv = ["photos", "--base_model_weights=none", "--nspix=6", f"--save_labels=labels/{{name}}.{suffix}"]
    inference_base_model.main(argv)
    with pytest.raises(InputError, match="1 of 1 images have no labels"):
        FolderDataset("photos", label_sources=["labels"])
    if suffix == "npy":
        np.load("labels/a.npy", mmap_mode="r+")[:, 10:] = 7
    else:
        with Image.open(f"labels/a.{suffix}") as labels:
            edited, exif = np.array(labels), labels.getexif().tobytes()
        Image.fromarray(edited).save(f"labels/a.{suffix}", exif=exif)
        with pytest.raises(InputError, match="1 of 1 images have no labels"):
            FolderDataset("photos", label_sources=["labels"])
        edited[:, 10:] = 7
        Image.fromarray(edited).save(f"labels/a.{suffix}", exif=exif)
    (image,) = FolderDataset("photos", label_sources=["labels"])
    assert (image.annotations[0][:, 10:] == 7).all()


def test_the_mark_of_a_large_geotiff_file(tmp_path):
    """GDAL puts it behind the offsets of all strips."""
    pytest.importorskip("rasterio", reason="needs rasterio")
    labels = np.random.default_rng(0).integers(-1, 900, (800, 900)).astype(np.int32)
    write_label_geotiff(tmp_path / "a.tif", labels)
    assert read_mark(tmp_path / "a.tif") == mark_of(labels)


def test_superpixels_that_people_named_are_objects(write, tmp_path):
    write("a.jpg")
    argv = ["a.jpg", "--base_model_weights=none", "--nspix=6", "--save_annotations=a.json"]
    inference_base_model.main([*argv, "--annotation_format=labelme"])
    content = json.loads((tmp_path / "a.json").read_text())
    content["shapes"][0]["label"] = "horse"
    (tmp_path / "a.json").write_text(json.dumps(content))
    ((labels,),) = (image.annotations for image in FolderDataset(tmp_path))
    assert np.unique(labels).tolist() == [0, 1]


def test_masks_of_an_object_and_its_part(write):
    """Of a photo a_1, which is missing, is only what ends like the others."""
    (photo,) = write("photos/a.jpg", "masks/a_mask.png", "masks/a_tail.png", "masks/a_1_mask.png")
    assert files_of(find_labels([photo], ["masks"])) == {str(photo): ["masks/a_mask.png", "masks/a_tail.png"]}


def test_folders_that_only_divide_many_files(write):
    photos = write("photos/0.jpg", "photos/1.jpg", "photos/2.jpg")
    write(*(f"masks/0/0000{number}_{part}.png" for number in range(3) for part in ("hair", "skin")))
    found = files_of(find_labels(photos, ["masks"]))
    assert [*found.values()] == [
        [f"masks/0/0000{n}_{part}.png" for part in ("hair", "skin")] for n in range(3)
    ]


def test_two_sources_in_a_place_that_is_named(write):
    photos = write("a.jpg", "data/masks/a.png", "data/labels/a.png")
    with pytest.raises(
        InputError,
        match=r"`label_sources` 'data/labels/\{name\}\.png', or .* 'data/masks/\{name\}\.png'$",
    ):
        find_labels(photos, ["data"])


def test_images_stay_in_the_order_of_their_names(write):
    write("photos/a.jpg", "photos/b.jpg", "masks/1/b.png", "masks/2/a.png")
    assert FolderDataset("photos", label_sources=["masks"]).image_names == ["a", "b"]


@pytest.mark.parametrize(("frame", "object_"), [("{:05}", "{:03}"), ("{}", "{:03}"), ("{}", "{}")])
def test_one_folder_of_masks_per_object(write, frame, object_):
    """SAM 2 writes this layout."""
    frames = write(*(f"clip/{frame.format(idx)}.jpg" for idx in range(4)))
    masks = [[f"masks/{object_.format(n)}/{each.stem}.png" for n in (1, 2, 7)] for each in frames]
    write(*np.ravel(masks))
    found = files_of(find_labels(frames, ["masks"]))
    assert [found[str(each)] for each in frames] == masks
    if frame != object_:
        assert [*files_of(find_labels(frames[1:2], ["masks"])).values()] == masks[1:2]


def test_one_folder_of_masks_per_numbered_image(write):
    """SAM's automatic mask generator writes this layout."""
    images = write(*(f"images/{idx}.jpg" for idx in range(3)))
    masks = [[f"masks/{idx}/{n}.png" for n in range(4)] for idx in range(2)]
    write(*np.ravel(masks))
    assert [*files_of(find_labels(images, ["masks"])).values()] == masks


def test_advice_for_the_layout_of_drive_selects_all_images(write):
    for number in ("01", "02"):
        masks = [f"DRIVE/{rank}_manual/{number}_manual{rank[0]}.png" for rank in ("1st", "2nd")]
        write(f"DRIVE/images/{number}_{'test' if number == '01' else 'training'}.jpg", *masks)
    with pytest.raises(InputError, match="choose: ") as caught:
        FolderDataset("DRIVE")
    _, pattern = shlex.split(str(caught.value).partition("choose: ")[2].partition(", or ")[0])
    assert len(FolderDataset("DRIVE", label_sources=[pattern])) == 2
