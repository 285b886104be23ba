"""The rule that protects all outputs, for each format that segment.py writes."""

import json
import re
import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest
import tifffile
from PIL import Image, ImageCms
from skimage.data import astronaut

import segment
from helpers import write_video
from lib.files.marks import SOFTWARE, read_mark
from lib.files.protection import Output, check_outputs, replace_together
from lib.runtime.errors import InputError
from lib.segmenter import Segmenter

IMAGE = astronaut()[100:148, 200:264]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.fromarray(IMAGE).save("a.png")


@pytest.fixture
def small_tiles(monkeypatch):
    monkeypatch.setattr("lib.inference.image_files._is_tiled", lambda *_: True)


def run(*argv):
    segment.main(["--base_model_weights=none", "--device=cpu", *argv])


def edit(file):
    """Change some content, and keep the metadata as editors do."""
    match file.suffix:
        case ".png":
            with Image.open(file) as image:
                image.putpixel((0, 0), 3)
                image.save(file, exif=image.getexif())
        case ".tif":
            with tifffile.TiffFile(file) as tiff:
                pixels, software = tiff.asarray(), tiff.pages.first.software
            tifffile.imwrite(file, pixels[::-1], software=software)
        case ".npy":
            np.load(file, mmap_mode="r+")[0, 0] = 3
        case ".h5":
            with h5py.File(file, "r+") as opened:
                opened["labels"][..., 0, 0] = 3
        case ".npz" | ".zip":
            with zipfile.ZipFile(file, "a") as archive:
                archive.writestr("notes.txt", "checked")
        case ".gpkg":
            with closing(sqlite3.connect(file)) as database, database:
                database.execute("DELETE FROM superpixels WHERE label = 0")
        case ".svg":
            file.write_text(file.read_text().replace('data-label="1"', 'data-label="cat"'))
        case _:
            content = json.loads(file.read_text())
            next(content[key] for key in ("features", "annotations", "shapes") if key in content).pop()
            file.write_text(json.dumps(content))


def remove_seal(file):
    """Make a file like one of version 1.23."""
    if file.suffix == ".gpkg":
        with closing(sqlite3.connect(file)) as database, database:
            database.execute("UPDATE gpkg_contents SET description = ''")
    else:
        file.write_bytes(re.sub(rb"(?<=superpixels) seal \w{8}", 14 * b" ", file.read_bytes()))


@pytest.mark.parametrize(
    "option",
    [
        *(f"labels=out.{suffix}" for suffix in ("png", "npy", "tif", "h5")),
        *(f"outlines=out.{suffix}" for suffix in ("geojson", "svg", "gpkg")),
        *("annotations=out.json", "annotations=out.zip", "features=out.npz"),
        "annotations=labelme.json",
    ],
)
def test_only_unedited_results_are_replaced(option, monkeypatch):
    file, argv = Path(option.partition("=")[2]), ["a.png", f"--save_{option}"]
    if file.stem == "labelme":
        argv.append("--annotation_format=labelme")
    if file.suffix == ".npz":
        argv.append("--base_model_weights=fast")
    if file.suffix == ".gpkg":
        pytest.importorskip("pyogrio")
    run(*argv, "--nspix=6")
    first = file.read_bytes()
    run(*argv, "--nspix=9")
    assert file.read_bytes() != first
    remove_seal(file)
    run(*argv, "--nspix=6")

    edit(file)
    monkeypatch.setattr(Segmenter, "prepare", None)
    for content in (file.read_bytes(), b"somebody's notes"):
        file.write_bytes(content)
        with pytest.raises(InputError, match=f"{file} would be overwritten"):
            run(*argv, "--nspix=6")
        assert file.read_bytes() == content


@pytest.mark.parametrize(
    ("name", "options"), [("out.tif", ["a.png", "--spixel_size=16"]), ("out.h5", ["a.mp4", "--nspix=6"])]
)
@pytest.mark.usefixtures("small_tiles")
def test_the_labels_of_tiles_and_of_videos_are_protected(name, options):
    write_video(pytest.importorskip("av"), Path("a.mp4"), [IMAGE, IMAGE], shape=IMAGE.shape[:2])
    argv = [*options, f"--save_labels={name}"]
    run(*argv)
    run(*argv)
    remove_seal(Path(name))
    run(*argv)
    edit(Path(name))
    with pytest.raises(InputError, match=f"{name} would be overwritten"):
        run(*argv)


def test_the_default_overlay_and_the_figure_of_a_video_are_replaced_by_a_second_run():
    write_video(pytest.importorskip("av"), Path("a.mp4"), [IMAGE, IMAGE], shape=IMAGE.shape[:2])
    for _ in range(2):
        run("a.mp4", "--nspix=6", "--temporal", "--save_lifetimes=tracks.png")
    Path("results.mp4").write_bytes(Path("a.mp4").read_bytes())
    with pytest.raises(InputError, match=r"results\.mp4 would be overwritten"):
        run("a.mp4", "--nspix=6")


def test_an_overlay_replaces_a_foreign_file_only_at_the_named_path():
    Path("masks").mkdir()
    for name in ("results.png", "masks/a.png"):
        Image.new("L", (64, 48)).save(name)
    for options in ([], ["--out=masks"]):
        with pytest.raises(InputError, match="would be overwritten"):
            run("a.png", "--nspix=6", *options)
    run("a.png", "--nspix=6", "--out=results.png")
    assert read_mark(Path("results.png")) == SOFTWARE


def test_an_input_is_recognized_behind_a_link():
    Path("link").symlink_to(".", target_is_directory=True)
    with pytest.raises(InputError, match="an input"):
        check_outputs([Output(Path("link/a.png"), "out", lambda _: True)], [Path("a.png")])


def test_a_file_that_fails_does_not_keep_the_others_from_appearing():
    with replace_together([]) as stage:
        with pytest.raises(InputError), stage(Path("first.txt")):
            raise InputError("rejected")
        with stage(Path("second.txt")) as to:
            to.write_text("complete")
    assert sorted(file.name for file in Path().iterdir()) == ["a.png", "second.txt"]


@pytest.mark.parametrize("suffix", ["png", "jpg", "webp", "tif", "tiled.tif"])
def test_an_overlay_keeps_the_icc_profile_and_its_mark(suffix, request):
    if suffix == "tiled.tif":
        request.getfixturevalue("small_tiles")
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    profile += np.random.default_rng(0).bytes(4000)  # like the tables of a real profile
    Image.fromarray(IMAGE).save("a.jpg", icc_profile=profile)
    run("a.jpg", "--spixel_size=16", f"--out=out.{suffix}")
    assert Image.open(f"out.{suffix}").info["icc_profile"] == profile
    assert read_mark(Path(f"out.{suffix}")) == SOFTWARE


def test_the_profile_of_a_gray_image_does_not_describe_its_overlay():
    Image.fromarray(IMAGE[..., 0]).save("a.jpg", icc_profile=bytes(16) + b"GRAY" + bytes(108))
    run("a.jpg", "--nspix=6")
    assert "icc_profile" not in Image.open("results.png").info
