"""Every kind of output has five histories: a rerun, an edit, a copy, a foreign file and --overwrite."""

import json
import os
import shutil
import sqlite3
import zipfile
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest
import tifffile
from PIL import Image

import choose_settings
import classify_superpixels
import demo_app
import export_model
import extract_frames
import propagate_masks
import segment
from demo import make_depth
from helpers import fails_with, write_frames, write_video
from lib.runtime.errors import InputError
from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoAnnotation

FRAMES, TRUTH = make_two_disks(2)
IMAGE = "../a.png --base_model_weights=none --nspix=6"
TILES = "../a.png --base_model_weights=none --spixel_size=16"
VIDEO = "../a.mp4 --base_model_weights=none --nspix=6 --temporal"
CLICK = "--image=../a.png --click=positive:30,30"


def save_annotation(argv):
    annotation = VideoAnnotation(Segmenter.from_checkpoint(), FRAMES)
    annotation.add_mask(0, TRUTH[0] == 1, 1)
    annotation.save(".", overwrite="--overwrite" in argv)


def make_scenes(argv):
    make_depth.main(Path(), overwrite="--overwrite" in argv)


def case(main, options, files, *marks, needs=None):
    return pytest.param(main, options.split(), files.split(), needs, marks=marks, id=f"{options}: {files}")


SLOW, RELEASE = pytest.mark.slow, (pytest.mark.slow, pytest.mark.release)
CASES = [
    *(case(segment.main, f"{IMAGE} --out=a.{s}", f"a.{s}") for s in ("png", "jpg", "webp", "tif", "bmp")),
    *(case(segment.main, f"{IMAGE} --save_labels=a.{s}", f"a.{s}") for s in ("png", "npy", "tif", "h5")),
    *(case(segment.main, f"{IMAGE} --save_outlines=a.{s}", f"a.{s}") for s in ("geojson", "svg")),
    case(segment.main, f"{IMAGE} --save_outlines=a.gpkg", "a.gpkg", needs="pyogrio"),
    *(case(segment.main, f"{IMAGE} --save_annotations=a.{s}", f"a.{s}") for s in ("json", "zip")),
    case(segment.main, f"{IMAGE} --save_annotations=a.json --annotation_format=labelme", "a.json"),
    case(segment.main, "../a.png --nspix=6 --save_features=a.npz", "a.npz"),
    case(segment.main, "../clip --nspix=6 --save_annotations=all.json", "results/1.png all.json"),
    case(segment.main, "../clip/0.png --nspix=6 --flow --save_flow=flow.png", "flow.png", SLOW),
    case(segment.main, f"{TILES} --out=a.tif --save_labels=b.tif", "a.tif b.tif", SLOW),
    case(segment.main, f"{VIDEO} --save_labels=a.h5 --save_lifetimes=a.png", "results.mp4 a.h5 a.png", SLOW),
    case(extract_frames.main, "../a.mp4", "videos/images/a/00001.png"),
    case(extract_frames.main, "../floats.tif", "videos/images/floats/00001.tif"),
    case(
        propagate_masks.main,
        "../clip --labels=../00000.png --out_dir=.",
        "masks/1.png overlay.mp4 objects.csv video.json",
        SLOW,
    ),
    case(save_annotation, "", "keyframes/00000.png annotation.json", SLOW),
    case(
        classify_superpixels.main,
        "../a.png --data_root=../data --save_outlines --out_dir=.",
        "overlays/a.png masks/a.png objects/a.png outlines/a.geojson classes.csv objects.csv",
        SLOW,
    ),
    case(export_model.main, "--weights=base --out=a.safetensors", "a.safetensors", needs="safetensors"),
    case(export_model.main, "--weights=base --out=a.pt2", "a.pt2", *RELEASE),
    case(export_model.main, "--weights=base --out=a.onnx", "a.onnx", *RELEASE, needs="onnxscript"),
    case(choose_settings.main, "--weights=base --data_root=../small --out=a.pth", "a.pth", *RELEASE),
    case(demo_app.main, f"{CLICK} --format=mask --out=a.png", "a.png", SLOW),
    case(demo_app.main, f"{CLICK} --format=labelme --out=a.json", "a.json", SLOW),
    case(demo_app.main, f"{CLICK} --format=labels --out=a.npy", "a.npy", SLOW),
    case(make_scenes, "", "test/photos/00.jpg test/photos/00.png test/depth/00.npy"),
]


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_frames(Path("clip"), FRAMES)
    write_video(pytest.importorskip("av"), Path("a.mp4"), FRAMES, shape=FRAMES.shape[1:3])
    tifffile.imwrite("floats.tif", np.float32(FRAMES[..., 0]), imagej=True, metadata={"axes": "TYX"})
    for folder, step in {"data": 1, "small": 4}.items():
        Path(folder).mkdir()
        Image.fromarray(FRAMES[1, ::step, ::step]).save(f"{folder}/b.jpg")
        Image.fromarray(np.uint8(TRUTH[1, ::step, ::step] > 0)).save(f"{folder}/b.png")
    Image.fromarray(FRAMES[0]).save("a.png")
    Image.fromarray(np.uint8(TRUTH[0] == 1)).save("00000.png")
    Path("first").mkdir()
    monkeypatch.setattr("lib.jobs.image_files._is_tiled", lambda _, options: bool(options.spixel_size))
    monkeypatch.setattr("lib.apps.classification.forest._N_TREES", 3)
    monkeypatch.setattr(make_depth, "N_IMAGES", {"test": 1})


def edit(file):
    """Change some content, and keep the metadata as editors do."""
    match file.suffix:
        case ".png" | ".jpg" | ".webp":
            with Image.open(file) as image:
                image.paste(3, (0, 0, 9, 9))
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
        case ".npz" | ".zip" | ".pt2" | ".pth":
            with zipfile.ZipFile(file, "a") as archive:
                archive.writestr("notes.txt", "checked")
        case ".gpkg":
            with closing(sqlite3.connect(file)) as database, database:
                database.execute("DELETE FROM superpixels WHERE label = 0")
        case ".json" | ".geojson":
            file.write_text(json.dumps(json.loads(file.read_text()) | {"checked": True}))
        case _:
            content = bytearray(file.read_bytes())
            content[len(content) // 2] ^= 1
            file.write_bytes(content)


def read_files():
    return {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize(("main", "argv", "names", "needs"), CASES)
def test_five_histories(main, argv, names, needs, capsys):
    def assert_replaced(*options):
        for file in files:
            os.utime(file, (0, 0))
        main([*argv, *options])
        assert all(file.stat().st_mtime > 0 for file in files)

    def assert_rejected(file):
        before = read_files()
        if main in (save_annotation, make_scenes):
            with pytest.raises(InputError, match="would be overwritten.*`overwrite`"):
                main(argv)
        else:
            message = fails_with(main, argv, capsys)
            assert file.name in message
            assert "--overwrite" in message
        assert read_files() == before

    if needs:
        pytest.importorskip(needs)
    files = [Path(name) for name in names]
    os.chdir("first")
    main(argv)
    assert_replaced()  # a rerun
    assert not list(Path().rglob(".*"))
    shutil.unpack_archive(shutil.make_archive("../packed", "zip"), "../copy")
    os.chdir("../copy")
    assert_replaced()  # a copy
    for file in files:
        own = file.read_bytes()
        edit(file)
        assert_rejected(file)  # an edit
        file.write_bytes(b"somebody's notes")
        assert_rejected(file)  # a foreign file
        file.write_bytes(own)
    for file in files:
        file.write_bytes(b"somebody's notes")
    assert_replaced("--overwrite")
    assert_replaced()


@pytest.mark.parametrize(
    ("main", "options"),
    [
        (segment.main, "a.png --out=a.png"),
        (segment.main, "a.png --within=00000.png --save_labels=00000.png"),
        (segment.main, "a.mp4 --out=a.mp4"),
        (propagate_masks.main, "clip --labels=first/masks --out_dir=first"),
        (demo_app.main, "--image=a.png --format=overlay --out=a.png"),
    ],
)
def test_overwrite_never_replaces_an_input(main, options, capsys):
    Path("first/masks").mkdir()
    shutil.copy("00000.png", "first/masks/0.png")
    before = read_files()
    assert "an input" in fails_with(main, [*options.split(), "--overwrite"], capsys)
    assert read_files() == before


def test_one_overlay_is_one_file_and_does_not_replace_the_result_of_another_command(capsys):
    os.chdir("first")
    segment.main(IMAGE.split())
    assert os.listdir() == ["results.png"]
    (folder,) = extract_frames.main(["../a.mp4"])
    assert "--overwrite" in fails_with(segment.main, [*IMAGE.split(), f"--out={folder}/00000.png"], capsys)
