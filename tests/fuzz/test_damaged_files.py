"""Files with flipped, inserted and missing bytes give a result, or an error in one line that names the file.

`pytest tests/fuzz --fuzz 1000` tries 1000 damaged files of each kind, other ones in each run.
"""

import json
import shutil
import warnings

import numpy as np
import pytest
from PIL import Image

import inference_base_model
from helpers import make_quadrants, write_annotations, write_video
from lib.checkpoints.weights import load_model
from lib.datasets.bsds import BSDSDataset
from lib.datasets.folder import FolderDataset
from lib.optflow.archive import FlowArchive, write_flow_archive
from lib.runtime.errors import InputError, RunError
from lib.runtime.notices import silence_readers

IMAGE_RGB, LABELS = make_quadrants(32, 48)
FRAMES = [np.roll(IMAGE_RGB, idx, axis=1) for idx in range(3)]
WEIGHTS = inference_base_model.cli.REPO_ROOT / "trained_models" / "best_model.pth"


def write_image(path, pixels=IMAGE_RGB, **options):
    Image.fromarray(pixels).save(path, **options)


def write_clip(path):
    first, *others = map(Image.fromarray, FRAMES)
    first.save(path, save_all=True, append_images=others, duration=40)


def write_shapes(path):
    shapes = [{"label": "leaf", "shape_type": "polygon", "points": [[1.5, 2], [40, 3.25], [20, 30]]}]
    path.write_text(
        json.dumps({"imagePath": "file.png", "imageHeight": 32, "imageWidth": 48, "shapes": shapes})
    )


def segment(path):
    option, out = ("video", "out.mp4") if path.suffix in (".gif", ".mp4") else ("image", "out.png")
    files = [f"--{option}={path}", f"--out={path.with_name(out)}"]
    return inference_base_model.main([*files, "--base_model_weights=none", "--nspix=6", "--device=cpu"])


def read_labels(path):
    write_image(path.with_suffix(".png"))
    return FolderDataset(path.parent)[0]


def read_annotations(path):
    images, annotations = (path.parent / f"BSDS500/data/{name}/test" for name in ("images", "groundTruth"))
    images.mkdir(parents=True, exist_ok=True)
    annotations.mkdir(parents=True, exist_ok=True)
    write_image(images / "file.jpg")
    shutil.copy(path, annotations / "file.mat")
    return BSDSDataset(path.parent, "test")[0]


# By the name of a file: how to write and how to read it.
KINDS = {
    "file.png": (write_image, segment),
    "wide.png": (lambda path: write_image(path, 256 * LABELS.astype(np.uint16)), segment),
    "file.jpg": (write_image, segment),
    "file.tif": (lambda path: write_image(path, compression="tiff_adobe_deflate"), segment),
    "file.webp": (write_image, segment),
    "file.gif": (write_clip, segment),
    "file.mp4": (lambda path: write_video(pytest.importorskip("av"), path, FRAMES, shape=(32, 48)), segment),
    "file.npy": (lambda path: np.save(path, LABELS), read_labels),
    "file.json": (write_shapes, read_labels),
    "file.mat": (lambda path: write_annotations(path, [LABELS + 1]), read_annotations),
    "optflow_dis_file.h5": (
        lambda path: write_flow_archive(path, np.ones((2, 32, 48, 4)), {}),
        lambda path: FlowArchive(path).read_frame(0),
    ),
    "file.pth": (lambda path: shutil.copy(WEIGHTS, path), load_model),
}


def damage(content, rng):
    """Return a copy with some bytes changed, more often in the header, a few inserted, or the end cut."""
    copy = bytearray(content)
    for _ in range(rng.integers(1, 5)):
        copy[rng.integers(len(copy) if rng.random() < 0.5 else min(len(copy), 256))] ^= rng.integers(1, 256)
    if rng.random() < 0.25:
        offset = rng.integers(len(copy))
        copy[offset:offset] = rng.bytes(rng.integers(1, 9))
    if rng.random() < 0.25:
        del copy[rng.integers(len(copy)) :]
    return bytes(copy)


@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
def test_damaged_file_gives_a_result_or_one_line(name, tmp_path, pytestconfig, capfd):
    write, read = KINDS[name]
    path = tmp_path / name
    write(path)
    read(path)
    content = path.read_bytes()
    n_examples = pytestconfig.getoption("--fuzz")
    rng = np.random.default_rng(None if n_examples else 0)
    silence_readers()
    for _ in range(n_examples or 8):
        path.write_bytes(damage(content, rng))
        message = path.stem
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            try:
                read(path)
            except InputError as error:
                message = str(error)
            except RunError:  # a video of a damaged size is read, but cannot be written
                pass
        assert path.stem in message
        assert "\n" not in message
        assert capfd.readouterr().err == ""
