"""The rule that protects all outputs. tests/scripts/test_output_histories.py has each kind of file."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageCms
from skimage.data import astronaut

import segment
from lib.files.marks import SOFTWARE, read_mark
from lib.files.protection import Output, check_outputs, replace_together
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

IMAGE = astronaut()[100:148, 200:264]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.fromarray(IMAGE).save("a.png")


@pytest.fixture
def small_tiles(monkeypatch):
    monkeypatch.setattr("lib.jobs.image_files._is_tiled", lambda *_: True)


def run(*argv):
    segment.main(["--base_model_weights=none", "--device=cpu", *argv])


def test_a_file_that_is_edited_during_a_run_is_kept(monkeypatch, caplog):
    run("a.png", "--nspix=6")
    prepare = Segmenter.prepare

    def edit_and_prepare(*args, **options):
        Path("results.png").write_bytes(b"painted")
        return prepare(*args, **options)

    monkeypatch.setattr(Segmenter, "prepare", edit_and_prepare)
    run("a.png", "--nspix=6")
    assert Path("results.png").read_bytes() == b"painted"
    assert "results.png was edited during this run" in caplog.text


def test_a_layer_that_is_added_during_a_run_is_kept():
    pytest.importorskip("pyogrio")
    run("a.png", "--nspix=6", "--save_outlines=a.gpkg")
    with replace_together([Output(Path("a.gpkg"), "out")]) as stage, stage(Path("a.gpkg")) as to:
        shutil.copyfile("a.gpkg", to)
        with closing(sqlite3.connect("a.gpkg")) as database, database:
            database.execute("CREATE TABLE notes (text)")
    assert b"notes" in Path("a.gpkg").read_bytes()


def test_an_input_is_recognized_behind_a_link():
    Path("link").symlink_to(".", target_is_directory=True)
    with pytest.raises(InputError, match="an input"):
        check_outputs([Output(Path("link/a.png"), "out", overwrite=True)], [Path("a.png")])


def test_a_file_that_fails_does_not_keep_the_others_from_appearing():
    with replace_together([Output(Path(name), "out") for name in ("first.svg", "second.svg")]) as stage:
        with pytest.raises(InputError), stage(Path("first.svg")):
            raise InputError("rejected")
        with stage(Path("second.svg")) as to:
            to.write_text("complete")
    assert sorted(file.name for file in Path().iterdir()) == ["a.png", "second.svg"]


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
