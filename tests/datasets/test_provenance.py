"""An evaluation skips the images that a checkpoint was trained on."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import eval_base_model
import train_base_model
from helpers import fails_with
from lib.checkpoints.weights import read_checkpoint, save_checkpoint
from lib.datasets import provenance
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.provenance import inherit_training_data, warn_of_training_images
from lib.files.marks import PROPAGATED, mark_mask
from lib.runtime.defaults import SHIPPED_WEIGHTS
from lib.training.data import prepare_data
from scenes import make_clip, make_scenes, write_scenes


@pytest.fixture
def count_seen(caplog):
    """Return a function that counts the images of a dataset about which the warning is logged."""

    def count(weights, dataset):
        caplog.clear()
        warn_of_training_images({"model": weights}, dataset, "data")
        return sum(map(int, re.findall(r"(\d+) of \d+ images belong", caplog.text)))

    return count


@pytest.fixture
def own_images(bsds_root, tmp_path):
    """The four training images of the miniature BSDS500, as a folder of the user."""
    folder = Path(shutil.copytree(bsds_root / "BSDS500/data/images/train", tmp_path / "own"))
    for image in folder.glob("*.jpg"):
        image.with_suffix(".txt").write_text("0 0 0 0.5 0 0.5 0.5\n")
    return folder


def add_entries(weights, entries):
    save_checkpoint({**read_checkpoint(weights), **entries}, weights)


def test_every_pretrained_model_has_its_training_data_listed():
    assert provenance._PRETRAINED_ON.keys() == SHIPPED_WEIGHTS.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("split", "warned"), [("train", ["fast", "best"]), ("val", ["fast"]), ("test", [])])
def test_pretrained_models_on_bsds(bsds_root, split, warned, caplog):
    argv = [f"--bsds_root={bsds_root}", f"--bsds_split={split}", "--limit=1", "--nspix=12", "--metrics=asa"]
    eval_base_model.main([*argv, "--nworkers=0", "--compare", "paper=base", "grid"])
    assert re.findall(r"(\w+)_model\.pth was trained on", caplog.text) == warned


@pytest.mark.slow
def test_pretrained_flow_model_on_davis(davis_root, count_seen):
    for kind in ("JPEGImages", "Annotations"):
        folder = davis_root / "DAVIS" / kind / "480p"
        (folder / "car").rename(folder / "bus")
    (davis_root / "both.txt").write_text("bus\ndogs\n")
    dataset = DAVISDataset(davis_root, str(davis_root / "both.txt"))
    assert count_seen(SHIPPED_WEIGHTS["fast_flow"], dataset) == 2
    assert count_seen(SHIPPED_WEIGHTS["fast"], dataset) == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", SHIPPED_WEIGHTS)
def test_pretrained_models_recognize_bsds_in_a_folder(name, own_images, tmp_path, monkeypatch, count_seen):
    keys = [provenance.file_sha256(file)[:12] for file in sorted(own_images.glob("*.jpg"))]
    listed = json.loads(provenance._BENCHMARK_FILES.read_text())
    assert [len(listed[f"BSDS500 {split}"].split()) for split in ("train", "val")] == [200, 100]
    (tmp_path / "files.json").write_text(json.dumps({"BSDS500 train": " ".join(keys[:3])}))
    monkeypatch.setattr(provenance, "_BENCHMARK_FILES", tmp_path / "files.json")
    assert count_seen(SHIPPED_WEIGHTS[name], FolderDataset(own_images)) == 3


@pytest.mark.slow
def test_copies_and_derived_models_inherit_the_training_data(bsds_root, base_weights, tmp_path, count_seen):
    dataset, copied = BSDSDataset(bsds_root, "val"), shutil.copy(SHIPPED_WEIGHTS["fast"], tmp_path)
    assert count_seen(copied, dataset) == 3
    assert count_seen(base_weights, dataset) == 0
    add_entries(base_weights, {"training_data": inherit_training_data([None, "none", copied])})
    assert count_seen(base_weights, dataset) == 3


@pytest.mark.slow
def test_own_images_are_recognized_after_renaming(own_images, base_weights, count_seen):
    add_entries(
        base_weights, provenance.describe_training_data(FolderDataset(own_images).subset([0, 1, 3]), [])
    )
    for file in list(own_images.iterdir()):
        file.rename(file.with_name(f"renamed_{file.name}"))
    dataset = FolderDataset(own_images)
    assert (count_seen(base_weights, dataset), count_seen(base_weights, dataset.subset([2]))) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--base_model_weights", "--compare=mine"])
def test_training_images_are_not_evaluated(option, own_images, base_weights, caplog, capsys):
    dataset = FolderDataset(own_images)
    argv = [f"--data_root={own_images}", f"{option}={base_weights}", "--nspix=8", "--nworkers=0"]
    add_entries(base_weights, provenance.describe_training_data(dataset.subset([0, 1, 3]), []))
    assert {row["images"] for row in eval_base_model.main(argv)["own"]} == {1}
    assert {row["images"] for row in eval_base_model.main([*argv, "--limit=2"])["own"]} == {1}
    assert "images belong to the data" not in caplog.text
    add_entries(base_weights, provenance.describe_training_data(dataset, []))
    assert "all images of own trained one of" in fails_with(eval_base_model.main, argv, capsys)


def test_other_frames_of_a_training_video_count(davis_root, base_weights, count_seen):
    dataset = DAVISDataset(davis_root, str(davis_root / "both.txt"))
    add_entries(base_weights, provenance.describe_training_data(dataset.subset([0]), []))
    assert count_seen(base_weights, dataset.subset([1])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("option", ["init_weights", "teacher"])
def test_a_run_inherits_the_training_data_of_its_sources(
    option, bsds_root, own_images, base_weights, tmp_path, count_seen
):
    """Fine-tuning gains nothing in one step, but which images evaluate a run must not depend on that."""
    inherited, own = BSDSDataset(bsds_root, "test"), FolderDataset(own_images)
    add_entries(base_weights, provenance.describe_training_data(inherited.subset([0]), []))
    held_out = write_scenes(tmp_path / "held_out", make_scenes("rgb", 1))
    data = f"--data_root {own_images} --val_data_root {held_out} --out_dir {tmp_path / 'log'}"
    sizes = "--train_iter 1 --crop_size 32 --nspix 4 --val_nspix 6 --deepfdim 4 --n_mid_channels 8"
    train_base_model.main(f"{data} {sizes} --{option} {base_weights} --recipe original --nworkers 0".split())
    best, last = (tmp_path / "log" / f"{name}_model.pth" for name in ("best", "last"))
    assert (count_seen(best, inherited), count_seen(last, inherited)) == (2, 2)
    assert (count_seen(best, own), count_seen(last, own)) == (4, 4)


def test_scores_on_unedited_propagated_masks_cause_a_warning(tmp_path, caplog):
    for split, start in (("train", 24), ("val", 60)):
        (tmp_path / split).mkdir()
        for name, frame, mask in zip(("cat", "dog"), *make_clip(2, start=start), strict=True):
            Image.fromarray(frame).save(tmp_path / split / f"{name}.jpg")
            image = Image.fromarray(mask)
            image.save(tmp_path / split / f"{name}.png", pnginfo=mark_mask(image, PROPAGATED))
    Image.fromarray(np.roll(mask, 1)).save(tmp_path / "val/dog.png")
    prepare_data(FolderDataset(tmp_path / "train"), {"val": FolderDataset(tmp_path / "val")})
    assert re.findall(r"(\w+): the ground truth has (\d+) unedited propagated", caplog.text) == [("val", "1")]
    caplog.clear()
    eval_base_model.main(
        [f"--data_root={tmp_path}", "--nspix=10", "--nworkers=0", "--base_model_weights=none"]
    )
    assert "1 unedited propagated mask" in caplog.text
