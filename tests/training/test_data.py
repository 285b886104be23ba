"""A run splits its data by scene, checks the ground truth, and validates at the scale of the objects."""

import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import binary_blobs

import segment
import train_base_model
from lib.datasets.base import hold_out
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.runtime.errors import InputError
from lib.training.data import prepare_data
from lib.training.run_folder import read_log
from scenes import make_scenes, write_scenes

TINY = "--n_mid_channels 4 --deepfdim 4 --train_iter 1 --batchsize 1 --crop_size 32 --nspix 4 --nworkers 0"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def train(options):
    return train_base_model.main(f"{TINY} --device cpu {options}".split())


def write(path, pixels):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.uint8(pixels)).save(path)


def write_objects(name, is_object, labels=None, root="data"):
    """Write a noisy image that shows the objects, with `labels` or else with its true mask."""
    noise = np.random.default_rng(list(name.encode())).normal(0, 6, is_object.shape)
    write(f"{root}/images/{name}.png", 60 + 130 * is_object + noise)
    write(f"{root}/masks/{name}.png", is_object if labels is None else labels)


def make_cells(shape, step=16, width=7):
    rows, cols = np.indices(shape)
    return (rows % step < width) & (cols % step < width)


def write_video(name, n_frames, image_path="data/{name}_{idx}.jpg", mask_path="data/{name}_{idx}.png"):
    background = (
        np.random.default_rng(list(name.encode())).integers(0, 200, (4, 5, 3)).repeat(8, 0).repeat(8, 1)
    )
    for idx in range(n_frames):
        is_object = np.roll(make_cells((32, 40), step=40), idx, axis=1)
        write(image_path.format(name=name, idx=idx), np.where(is_object[..., None], 255, background))
        write(mask_path.format(name=name, idx=idx), is_object)


def open_davis(*videos):
    Path("list.txt").write_text("\n".join(videos))
    return DAVISDataset(Path(), "list.txt")


def prepare(root="data", **options):
    train_set, val_set = hold_out(FolderDataset(Path(root), **options), "auto")
    return prepare_data(train_set, {"val": val_set})


@pytest.fixture
def davis():
    for name, n_frames in (("a", 2), ("b", 6)):
        write_video(
            name,
            n_frames,
            "DAVIS/JPEGImages/480p/{name}/{idx}.jpg",
            "DAVIS/Annotations/480p/{name}/{idx}.png",
        )


@pytest.mark.usefixtures("davis")
def test_validation_videos_are_separated_before_they_are_thinned():
    data = prepare_data(open_davis("a", "b"), {"val": open_davis("b")}, max_validation_frames=2)
    assert data.train_set.image_names == ["a/0.jpg", "a/1.jpg"]
    assert data.scored_set.image_names == ["b/0.jpg", "b/3.jpg"]
    assert data.is_disjoint


@pytest.mark.usefixtures("davis")
def test_a_resumed_run_that_has_trained_on_a_validation_video_is_not_disjoint():
    """Version 1.11 removed only the thinned frames from the training set."""
    leaked = prepare_data(open_davis("b").subset([1, 2, 4, 5]), {})
    torch.save({"weights": {"bias": torch.zeros(1)}, **leaked.description}, "last_model.pth")
    options = {"resume": Path("last_model.pth"), "max_validation_frames": 2}
    assert not prepare_data(open_davis("a", "b"), {"val": open_davis("b")}, **options).is_disjoint


def test_a_copied_frame_is_the_only_one_of_its_video_that_is_not_trained_on():
    for name in ("bus", "car", "van"):
        write_video(name, 4)
    Path("val").mkdir()
    for suffix in ("jpg", "png"):
        shutil.copy(f"data/car_2.{suffix}", f"val/other.{suffix}")
    data = prepare_data(FolderDataset(Path("data")), {"val": FolderDataset(Path("val"))})
    frames = [f"{name}_{idx}" for name in ("bus", "car", "van") for idx in range(4)]
    assert data.train_set.image_names == [frame for frame in frames if frame != "car_2"]
    assert not data.is_disjoint  # The other frames of its video are trained on.


def test_the_frames_of_a_single_video_are_divided_but_not_disjoint():
    write_video("car", 12)
    data = prepare()
    assert not set(data.train_set.image_names) & set(data.scored_set.image_names)
    assert not data.is_disjoint


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n_images", "is_held_out", "is_too_few"), [(1, False, True), (4, True, True), (6, True, False)]
)
def test_the_verdict_says_what_it_rests_on(n_images, is_held_out, is_too_few, caplog):
    write_scenes("data", make_scenes("texture", n_images))
    train("--data_root data --val_nspix 6 --hold_out auto")
    verdict, *caveats, advice = caplog.messages[-3 if is_too_few else -2 :]
    assert "gain over the default model: " in verdict
    assert advice.startswith(("next: python ", "use the default model: python "))
    assert ("held-out" in caplog.text) == ("held-out" in verdict) == is_held_out
    assert ("optimistic" in caplog.text) != is_held_out
    assert ("optimistic" in str(caveats)) == (not is_held_out and verdict.startswith("gain"))
    assert caplog.text.count("fewer than three images") == str(caveats).count("fewer than") == is_too_few
    assert "give --recipe adapt" in caplog.text


@pytest.mark.slow
def test_images_that_trained_the_initial_checkpoint_are_not_held_out():
    write_scenes("data", make_scenes("texture", 4))
    first = train("--data_root data --val_nspix 6").data
    sources = [Path("log/last_model.pth")]
    assert prepare_data(first.train_set, first.validation_sets, sources=sources).is_disjoint
    assert not prepare_data(first.scored_set, {"val": first.train_set}, sources=sources).is_disjoint


@pytest.mark.parametrize(
    ("empty", "ignore_label", "dataset"), [("abc", None, "train"), ("a", None, "val"), ("", 0, "train")]
)
def test_ground_truth_without_objects_is_rejected(empty, ignore_label, dataset):
    for name in "abc":
        write_objects(name, make_cells((40, 48)), make_cells((40, 48)) * (name not in empty))
    with pytest.raises(InputError, match=f"dataset {dataset} has no object"):
        prepare(ignore_label=ignore_label)


def test_a_few_images_without_objects_are_named(caplog):
    for name in "abc":
        write_objects(name, make_cells((40, 48)), make_cells((40, 48)) * (name != "c"))
    prepare()
    assert "1 of 2 checked images in train have no object, such as c" in caplog.text


@pytest.mark.parametrize("unlabeled", [0, 3])
def test_scribbles_give_a_warning(unlabeled, caplog):
    for idx, name in enumerate("ab"):
        is_object, strokes = binary_blobs(128, 0.35, rng=idx), np.full((128, 128), unlabeled)
        for stroke in (np.s_[20:24, 10:70], np.s_[60:120, 90:94]):
            strokes[stroke] = 1 + is_object[stroke]
        write_objects(name, is_object, strokes)
    prepare()
    assert f"give `ignore_label` {unlabeled}" in caplog.text


@pytest.mark.parametrize("kind", ["vessels", "cells"])
def test_thin_and_sparse_objects_are_not_scribbles(kind, caplog):
    is_object = np.indices((128, 128))[0] % 40 < 3 if kind == "vessels" else make_cells((128, 128), 40, 5)
    for name in "ab":
        write_objects(name, is_object)
    prepare()
    assert "scribbles" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "step", "width", "expected"),
    [
        ((320, 400), 16, 7, 1000),  # two superpixels for each of 500 objects
        ((320, 400), 400, 5, 320),  # One small object needs small superpixels in a large image.
        ((80, 100), 400, 5, 100),
        ((320, 400), 200, 80, 100),
    ],
)
def test_the_number_of_superpixels_follows_the_objects_and_the_image_size(shape, step, width, expected):
    for name in "ab":
        write_objects(name, make_cells(shape, step, width))
    assert prepare().choose_scale(100) == (expected, None)


def run_advised_command(caplog):
    """Run the command of the last line, and return the number of superpixels in each saved label map."""
    _, *options = shlex.split(caplog.messages[-1].rpartition(": python ")[2])
    segment.main(options)
    return [len(np.unique(np.load(file))) for file in sorted(Path("log/superpixels").rglob("*.npy"))]


@pytest.mark.slow
def test_the_last_line_segments_the_folder_at_the_validated_scale(caplog):
    for name, root in (("a", "data/train"), ("b", "data/val")):
        write_objects(name, make_cells((160, 192)), root=root)
    train("--data_root data")
    assert read_log(Path("log/log.jsonl"))[-1]["val_n_spixels"] == 240
    assert run_advised_command(caplog) == [240, 240]  # The masks are not segmented.


@pytest.mark.slow
def test_images_of_several_sizes_are_validated_at_one_superpixel_size(caplog):
    for name, shape in (("a", (96, 128)), ("b", (160, 192)), ("c", (160, 192))):
        write_objects(name, make_cells(shape))
    train("--data_root data")
    train("--resume auto --train_iter 2")
    validations = [line for line in read_log(Path("log/log.jsonl")) if "score" in line]
    assert [line["val_n_spixels"] for line in validations] == [102, 102]  # for a width of 11 pixels
    assert run_advised_command(caplog) == [102, 254, 254]
