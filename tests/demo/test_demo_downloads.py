"""The downloads of the demo page, and the commands that reproduce them."""

import json
import shlex
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from matplotlib import colormaps
from PIL import Image
from skimage import data

import demo_app
import segment as segment_script
from demo.clicks import CUT_OUT, FOCUS, NOT_THIS, Click, Marks, View
from demo.commands import NO_COMMAND, build_command
from demo.downloads import (
    COCO,
    CUTOUT,
    FORMATS,
    LABELME,
    MASK,
    OBJECTS,
    OVERLAY,
    SUPERPIXELS,
    Output,
    write_objects,
)
from demo.drawing import draw_objects
from demo.objects import cut_out
from demo.page import present
from demo.segmenting import SHOT_CHANGE, RecentSuperpixels, looks_like_a_frame, segment
from demo.settings import SecondFile, Settings
from lib.datasets.folder import FolderDataset
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels
from ssn_superpixels import shipped_weights

CATS = np.full((60, 90), -1, np.int32)
CATS[15:45, 15:45], CATS[15:45, 45:75] = 0, 1
IMAGE_RGB = np.array([(200, 60, 40), (40, 60, 200), (90, 110, 90)], np.uint8)[CATS]
REGIONS = Superpixels(CATS + 1, IMAGE_RGB, 3)
WHOLE = View(0, 0, 60, 90)
IMAGE_NAMES = [
    *("a.jpg", "a.png", "A.PNG", "camping!.jpg", "Screenshot 2026-01-05 at 10.30.15.png", "frame.0001.png"),
    *("frame.0001.jpg", "10:30:15.png", "what?.jpg", "gas_mask.png", "mask.jpg", "猫 [1].webp", "~a.png"),
]


@pytest.mark.parametrize("kind", OBJECTS)
@pytest.mark.parametrize("image_name", IMAGE_NAMES)
def test_training_reads_touching_objects_of_one_category(kind, image_name, tmp_path):
    file = write_objects(REGIONS, CATS, ["cat 1", "cat 2"], image_name, kind, folder=tmp_path)
    Image.fromarray(IMAGE_RGB).save(file.with_name(image_name))
    dataset = FolderDataset(file.parent)
    assert [each.name for each in dataset.image_files] == [image_name]
    np.testing.assert_array_equal(dataset[0].annotations, [CATS + 1])


def test_a_mask_numbers_the_objects_that_have_pixels_and_has_the_colors_of_the_page(tmp_path):
    objects = np.where(CATS < 0, -1, CATS + 1)
    mask = Image.open(write_objects(REGIONS, objects, ["eye", "face", "cat"], "a.jpg", MASK, folder=tmp_path))
    np.testing.assert_array_equal(mask, CATS + 1)
    marks = Marks(clicks=tuple(Click(0, 0, CUT_OUT, name, WHOLE, None) for name in ("eye", "face", "cat")))
    page = draw_objects(IMAGE_RGB, objects, marks, WHOLE)
    for x in (15, 45):  # The outline of an object is opaque.
        assert mask.convert("RGB").getpixel((x, 30)) == page.getpixel((round(x * 1000 / 90) + 1, 330))


def test_categories(tmp_path):
    file = write_objects(
        REGIONS, 2 * CATS.clip(0), ["cat 1", "hidden", "dog"], "a.jpg", COCO, folder=tmp_path
    )
    content = json.loads(file.read_text())
    names = {category["id"]: category["name"] for category in content["categories"]}
    found = [(names[each["category_id"]], each["area"]) for each in content["annotations"]]
    assert found == [("cat", 4500), ("dog", 900)]
    with pytest.raises(InputError, match="Choose another name"):
        write_objects(REGIONS, CATS, ["superpixel 1", "cat"], "a.jpg", COCO, folder=tmp_path)


def test_labelme_tells_objects_of_one_category_apart(tmp_path):
    file = write_objects(REGIONS, CATS, ["object 1", "object 2"], "a.jpg", LABELME, folder=tmp_path)
    shapes = json.loads(file.read_text())["shapes"]
    assert [(each["label"], each["group_id"]) for each in shapes] == [("object", 0), ("object", 1)]


def test_the_cutout_is_transparent_outside_the_objects(tmp_path):
    cutout = np.asarray(Image.open(write_objects(REGIONS, CATS, "ab", "a.jpg", CUTOUT, folder=tmp_path)))
    np.testing.assert_array_equal(cutout[..., 3], 255 * (CATS >= 0))
    np.testing.assert_array_equal(cutout[CATS >= 0, :3], IMAGE_RGB[CATS >= 0])


@pytest.fixture
def uploads(tmp_path, monkeypatch):
    """A working directory with an image, its depth map with holes, and the next frame."""
    monkeypatch.chdir(tmp_path)
    noisy = IMAGE_RGB + np.random.default_rng(0).integers(0, 20, IMAGE_RGB.shape, np.uint8)
    Image.fromarray(noisy).save("my cats.png")
    Image.fromarray(np.roll(noisy, 2, axis=1)).save("next.png")
    depth = np.where(np.arange(60)[:, None] < 25, 900, 2000 * (CATS != 1))
    Image.fromarray(depth.astype(np.uint16)).save("depth.png")


@pytest.mark.slow
@pytest.mark.usefixtures("uploads")
@pytest.mark.parametrize(
    ("kind", "level", "second"),
    [
        *((kind, 20, None) for kind in FORMATS),
        (OVERLAY, 7, None),
        ("Superpixels: COCO", 7, None),
        *((kind, 20, SecondFile("depth.png", False, 0)) for kind in (OVERLAY, CUTOUT)),
        *((kind, 20, SecondFile("next.png", True)) for kind in (OVERLAY, CUTOUT)),
    ],
)
def test_the_command_writes_the_download(kind, level, second, tmp_path):
    weights = str(shipped_weights("composite" if second and second.is_next_frame else "base"))
    settings = Settings("my cats.png", second, weights, 20, 1.5, 3, focus=((60, 30),))
    clicks = (
        Click(60, 30, FOCUS, "-cat: 1", WHOLE, settings),
        Click(30, 30, CUT_OUT, "-cat: 1", WHOLE, settings),
        Click(60, 30, CUT_OUT, "Bob's dog", View(10, 40, 45, 50), settings),
        Click(72, 42, NOT_THIS, "Bob's dog", WHOLE, settings),
    )
    marks = Marks("my cats.png", clicks)
    output = Output(kind, level, "boundaries", "red", 2, Path(weights).name)
    segment_view = partial(segment, device="cpu")
    regions = segment_view(settings) if level == 20 else segment_view(settings).at(level)
    objects = None if kind in SUPERPIXELS else cut_out(marks, CATS.shape, segment_view)
    _, download = present(regions, objects, marks, output, "my cats.png", tmp_path)
    typed = {path: path for path in ("my cats.png", "depth.png", "next.png", weights)}
    _, script, *argv = shlex.split(build_command(settings, marks, output, download.name, typed))
    {"demo_app.py": demo_app, "segment.py": segment_script}[Path(script).name].main([*argv, "--device=cpu"])
    assert Path(download.name).read_bytes() == download.read_bytes()


@pytest.mark.usefixtures("uploads")
def test_the_command_has_the_settings_of_the_objects():
    earlier = Settings("my cats.png", None, "base", 20, 1.0, None, focus=())
    current = earlier._replace(n_spixels=50, focus=((60, 30),))
    clicks = Click(30, 30, CUT_OUT, "a", WHOLE, earlier), Click(60, 30, CUT_OUT, "b", WHOLE, current)
    output = Output(COCO, 50, "boundaries", "red", None, "base")
    typed = {"my cats.png": "a.png", "base": "base"}
    first, both = (build_command(current, Marks(clicks=clicks[:n]), output, "a.json", typed) for n in (1, 2))
    assert "--nspix 20 --base_model_weights base --click positive:30,30:a --format" in first
    assert both == NO_COMMAND


@pytest.mark.usefixtures("uploads")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--click positive:3,4", "must be given together"),
        ("--out a.png", "needs an object"),
        ("--out a.jpg --click positive:3,4", "must end in .png"),
        ("--out next.png --click positive:3,4", "the same file"),
        ("--out a.png --click 3,4", "expected KIND:X,Y"),
        ("--out a.png --click positive:3,80", r"\(x, y\) = \(3, 80\) outside the image"),
        ("--out a.png --click positive:3,4@0,0,61,10", "lie inside the image"),
    ],
)
def test_invalid_export_options(options, message):
    with pytest.raises(InputError, match=message):
        demo_app.main(["--image=next.png", *options.split()])


def test_a_next_frame_of_another_shot_gives_the_rgb_result(tmp_path):
    first, second = str(tmp_path / "first.png"), str(tmp_path / "second.png")
    Image.fromarray(data.astronaut()[:384:3, ::3][:, :160]).save(first)
    Image.fromarray(data.coffee()[:384:3, :480:3]).save(second)
    segment_once, rgb = RecentSuperpixels("cpu", tmp_path), Settings(first, None, "fast", 30, 1, None, ())
    regions, warnings = segment_once(rgb._replace(second=SecondFile(second, True), weights="fast_flow"))
    assert warnings == [SHOT_CHANGE]
    np.testing.assert_array_equal(regions.labels, segment_once(rgb)[0].labels)


def test_false_colors_are_depth_unless_the_image_has_them_too(tmp_path):
    image, depth = str(tmp_path / "image.png"), str(tmp_path / "depth.png")
    Image.fromarray(data.astronaut()).save(image)
    Image.fromarray(colormaps["viridis"](np.indices((90, 120)).sum(axis=0) / 208, bytes=True)).save(depth)
    assert [looks_like_a_frame(depth, image), looks_like_a_frame(depth, depth)] == [False, True]


@pytest.mark.usefixtures("uploads")
def test_a_second_file_is_recognized():
    np.save("depth.npy", CATS.astype(np.float32))
    assert [looks_like_a_frame(name) for name in ("next.png", "depth.png", "depth.npy")] == [
        True,
        False,
        False,
    ]
