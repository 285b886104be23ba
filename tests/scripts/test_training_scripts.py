"""The training scripts: the files of a run, stopping and resuming, and wrong options."""

import json
import logging
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import train_base_model
import train_optflow_composite_model
from helpers import make_quadrants
from lib.checkpoints.weights import load_model, read_checkpoint
from lib.losses import RECONSTRUCTION_LOSSES
from lib.runtime.errors import InputError

# A run that takes a second
SHORT = [
    *("--train_iter=6", "--log_interval=2", "--test_interval=3", "--save_interval=2", "--keep=2"),
    *("--batchsize=2", "--crop_size=48", "--nspix=6-12", "--val_nspix=12", "--nworkers=0"),
    *("--recipe=original", "--device=cpu", "--precision=fp32"),
]
NARROW = ["--n_mid_channels=4", "--deepfdim=4"]


def read_log(folder):
    """Return the lines of a log without their times."""
    lines = (folder / "log.jsonl").read_text().splitlines()
    return [{**json.loads(line), "images_per_s": None, "loader_share": None} for line in lines]


def train(script, *options, **paths):
    """Run a script in this process; `paths` are options whose values are paths."""
    return script.main([*(f"--{name}={path}" for name, path in paths.items()), *options])


@pytest.fixture(scope="module")
def finished(written_bsds, tmp_path_factory):
    """The folder of a finished run, which tests copy."""
    folder = tmp_path_factory.mktemp("finished") / "log"
    train(train_base_model, *SHORT, *NARROW, bsds_root=written_bsds, out_dir=folder)
    return folder


@pytest.fixture
def run_folder(finished, tmp_path):
    return Path(shutil.copytree(finished, tmp_path / "log"))


@pytest.fixture
def composite_options(davis_root, optflow_folder, base_weights):
    """The options of a short composite training."""
    both = davis_root / "both.txt"
    return {
        "davis_root": davis_root,
        "davis_optflow_folder": optflow_folder,
        "davis_train_split": both,
        "davis_val_split": both,
        "base_model_weights": base_weights,
    }


def test_every_loss_is_offered():
    parser = train_base_model.build_parser()
    assert parser._option_string_actions["--loss"].choices == RECONSTRUCTION_LOSSES


@pytest.mark.slow
def test_files_of_a_run(finished):
    names = {"best_model.pth", "last_model.pth", "log.jsonl", "curves.png", "checkpoint_00000004.pth"}
    assert {path.name for path in finished.iterdir()} >= names | {"checkpoint_00000006.pth"}
    assert not (finished / "checkpoint_00000002.pth").exists()  # --keep=2
    log = read_log(finished)
    assert [line["step"] for line in log] == [2, 3, 3, 4, 6, 6]
    best = read_checkpoint(finished / "best_model.pth")
    assert best["score"] == max(line["score"] for line in log if "score" in line)
    assert "options" not in best  # private paths
    assert load_model(finished / "best_model.pth").model.n_mid_channels == 4


def test_resumed_run_equals_an_uninterrupted_one(finished, run_folder, caplog):
    caplog.set_level(logging.INFO)
    train(train_base_model, resume=run_folder / "checkpoint_00000004.pth")
    assert re.search(r"step 6/6 loss 0\.\d+ reconstruction .* loader_share \S+ ETA 0:00:00", caplog.text)
    assert read_log(run_folder) == read_log(finished)
    expected, weights = (
        read_checkpoint(path / "last_model.pth")["weights"] for path in (finished, run_folder)
    )
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)


def test_auto_takes_an_earlier_checkpoint_if_the_last_is_damaged(run_folder, caplog):
    last_model = run_folder / "last_model.pth"
    last_model.write_bytes(last_model.read_bytes()[:-999])
    state = train(train_base_model, "--resume=auto", "--train_iter=7", out_dir=run_folder)
    assert state.step == 7
    assert "last_model.pth is damaged, or is not a checkpoint; trying an earlier checkpoint" in caplog.text


@pytest.mark.parametrize("options", [[], ["--recipe=original"]])
@pytest.mark.usefixtures("no_training")
def test_a_run_that_stores_no_recipe_resumes_with_the_original_one(options, written_bsds, run_folder, caplog):
    caplog.set_level(logging.INFO)
    checkpoint = read_checkpoint(run_folder / "last_model.pth")
    del checkpoint["options"]["recipe"]
    torch.save(checkpoint, run_folder / "last_model.pth")
    options = [*options, "--resume=auto", "--train_iter=7"]
    run = train(train_base_model, *options, bsds_root=written_bsds, out_dir=run_folder)
    assert (run.step, run.model.architecture, run.recipe.learning_rate) == (6, "ssn", 3e-3)
    assert "recipe: original, steps: 7" in caplog.messages


def test_a_recipe_that_has_changed_since_changes_no_run(written_bsds, run_folder):
    last_model = run_folder / "last_model.pth"
    checkpoint = read_checkpoint(last_model)
    del checkpoint["options"]["contour_crops"], checkpoint["recipe"]["contour_crops"]  # as of version 1.6.0
    checkpoint["options"]["recipe"] = "cpu"
    torch.save(checkpoint, last_model)
    options = ["--recipe=cpu", "--train_iter=7", "--resume=auto"]
    training = train(train_base_model, *options, bsds_root=written_bsds, out_dir=run_folder)
    assert (training.step, training.recipe.distill_steps, training.model.contours) == (7, 0, None)


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_options_of_images_are_resumed(tmp_path):
    """Small negative numbers, lists and text; version 1.1.0 stored all of them as text."""
    photos = tmp_path / "photos"
    photos.mkdir()
    for idx in range(2):
        image_rgb, labels = make_quadrants(seed=idx)
        Image.fromarray(image_rgb[..., 0].astype(np.float32) / 255).save(photos / f"{idx}.tif")
        Image.fromarray(labels.astype(np.uint8)).save(photos / f"{idx}.png")
    options = ["--value_range", "-0.00001", "1", "--bands", "1", "--ignore_label=3", *SHORT, *NARROW]
    options += ["--train_iter=1", "--resume=auto"]  # which starts a run where there is none
    state = train(train_base_model, *options, data_root=photos, out_dir=tmp_path / "log")
    assert (state.step, state.validated_step) == (1, 1)
    last_model = tmp_path / "log/last_model.pth"
    checkpoint = read_checkpoint(last_model)
    assert checkpoint["options"]["value_range"] == [-1e-05, 1.0]
    train(train_base_model, "--train_iter=2", resume=last_model)
    checkpoint["options"] = {name: str(value) for name, value in checkpoint["options"].items()}
    del checkpoint["run_format"]
    torch.save(checkpoint, last_model)
    assert train(train_base_model, "--train_iter=3", resume=last_model).step == 3


@pytest.mark.slow
def test_images_that_were_trained_on_never_judge_a_run(run_folder, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    photos, log = tmp_path / "photos", tmp_path / "tuned"
    photos.mkdir()
    for idx, name in enumerate("abcdefgh"):  # With numbers, such similar images would be a time-lapse.
        image_rgb, labels = make_quadrants(seed=idx)
        Image.fromarray(image_rgb).save(photos / f"{name}.jpg")
        Image.fromarray(labels.astype(np.uint8)).save(photos / f"{name}.png")
    options = [*SHORT, *NARROW, "--hold_out=3", "--resume=auto", "--lr=1e-9"]
    start = {"init_weights": run_folder / "best_model.pth", "data_root": photos, "out_dir": log}
    scores = []
    for n_steps, removed in ((1, "a"), (1, "b"), (2, "c")):
        caplog.clear()
        scores.append(train(train_base_model, *options, f"--train_iter={n_steps}", **start).best_score)
        held_out = read_checkpoint(log / "last_model.pth")["validation_images"]
        assert held_out == (["a", "d", "g"] if not scores[1:] else ["d", "g"])
        assert f"on {len(held_out)} held-out images" in caplog.text
        last_line = caplog.messages[-2]
        assert last_line.startswith(
            "nothing was trained" if removed == "b" else ("next: ", "the checkpoint keeps")
        )
        assert "segment.py" in last_line or removed == "b"
        for file in photos.glob(f"{removed}.*"):
            file.unlink()
    assert min(scores) > 0
    assert "validation_images" not in read_checkpoint(log / "best_model.pth")

    others = shutil.copytree(photos, tmp_path / "others")  # with the same names
    Image.fromarray(make_quadrants(seed=99)[0]).save(others / "e.jpg")
    with pytest.raises(InputError, match="contains a run on other images; choose another"):
        train(train_base_model, *options, "--train_iter=2", **{**start, "data_root": others})

    (photos / "later").mkdir()  # with names that were there before
    for file in photos.glob("[ef].*"):
        shutil.copy(file, photos / "later")
    (log / "best_model.pth").unlink()
    assert train(train_base_model, *options, "--train_iter=2", **start).best_score > 0
    assert read_checkpoint(log / "last_model.pth")["validation_images"] == ["d", "g"]
    assert (log / "best_model.pth").exists()


@pytest.mark.slow
def test_start_from_trained_weights(bsds_root, run_folder, tmp_path, caplog):
    best, data = run_folder / "best_model.pth", {"bsds_root": bsds_root}
    options = [*SHORT, *NARROW, "--train_iter=1", "--lr=1e-4"]
    train(train_base_model, *options, init_weights=best, **data, out_dir=tmp_path / "tuned")
    assert "suits Adam" not in caplog.text
    tuned = load_model(tmp_path / "tuned/best_model.pth").model
    for before, after in zip(load_model(best).model.parameters(), tuned.parameters(), strict=True):
        torch.testing.assert_close(after, before, rtol=0, atol=1e-3)
    options = [*SHORT, "--train_iter=1", "--deepfdim=4", "--n_mid_channels=2", "--lr=1e-4"]
    train(train_base_model, *options, teacher=best, **data, out_dir=tmp_path / "small")
    assert "imitation" in read_log(tmp_path / "small")[0]
    assert "--lr 0.0001 suits Adam" in caplog.text


@pytest.mark.slow
def test_composite_training(composite_options, tmp_path, monkeypatch, caplog, request):
    caplog.set_level(logging.INFO)
    log, base = tmp_path / "log_composite", composite_options["base_model_weights"]
    train(train_optflow_composite_model, *SHORT, "--bsds_root=BSR", **composite_options, out_dir=log)
    assert f"base model: {base}" in caplog.text
    composite, frozen = load_model(log / "best_model.pth"), load_model(base).model.feature_extract
    assert composite.scales[:3] == (0.3, 7.0, 15.0)
    trained = composite.model.feature_extract_color.state_dict()
    torch.testing.assert_close(trained, frozen.state_dict(), rtol=0, atol=0)
    expected = read_log(log)
    train(train_optflow_composite_model, resume=log / "checkpoint_00000004.pth")
    assert read_log(log) == expected

    monkeypatch.chdir(tmp_path)
    (tmp_path / "log").mkdir()
    shutil.copy(base, "log/best_model.pth")
    del composite_options["base_model_weights"]
    request.getfixturevalue("no_training")
    train(train_optflow_composite_model, *SHORT, **composite_options, out_dir="other")
    assert "log/best_model.pth is not used; --base_model_weights log/best_model.pth" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "give one of --bsds_root, --data_root and --synthetic_data"),
        (["--bsds_root={bsds}", "--synthetic_data"], "give one of --bsds_root"),
        (["--bsds_root={bsds}", "--ignore_label=3"], "--ignore_label needs --data_root"),
        (["--bsds_root={bsds}", "--val_data_root={bsds}"], "--val_data_root needs --data_root"),
        (["--bsds_root={bsds}", "--crop_size=4", "--nspix=17"], "`n_spixels` 17 exceeds the 16 pixels of"),
        (["--bsds_root={bsds}", "--val_nspix=9999"], "val_n_spixels"),
        (["--bsds_root={bsds}", "--init_weights=none"], "--init_weights none: expected a checkpoint"),
        (
            ["--bsds_root={bsds}", "--recipe=original", "--init_weights={run}/best_model.pth"],
            "`n_learned_features` 15 contradict",
        ),
        (["--bsds_root={bsds}", "--choose_settings", "--fine_factor=2"], "--fine_factor is tuned by"),
        (["--bsds_root={bsds}", "--out_dir={run}"], "`out_dir` .* contains an earlier run: choose another"),
        (["--resume={run}/best_model.pth"], "contains no training state; resume from a last_model.pth"),
        (["--resume={run}/last_model.pth", "--seed=1"], "`seed` 1 contradicts 0 in `resume`"),
        (["--resume={run}/last_model.pth", "--train_iter=5"], "`n_steps` 5 is less than the 6 steps"),
        (["--resume={run}/last_model.pth", "--teacher={run}/best_model.pth"], "`teacher` .* contradicts"),
        (["--resume=last.pth"], "no checkpoint last.pth"),
    ],
)
def test_bad_options(options, message, written_bsds, finished):
    options = [option.format(bsds=written_bsds, run=finished) for option in options]
    with pytest.raises(InputError, match=message):
        train_base_model.main(options)


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_composite_after_base_model_with_the_default_folder(run_folder, composite_options, monkeypatch):
    monkeypatch.chdir(run_folder.parent)
    base = (run_folder / "best_model.pth").read_bytes()
    options = "--resume=auto", "--distill_steps=5"  # The second one has no effect, also when it is repeated.
    train(train_optflow_composite_model, *SHORT, "--train_iter=1", *options, **composite_options)
    assert load_model(run_folder / "composite/best_model.pth").kind == "composite"
    assert train(train_optflow_composite_model, *options, "--train_iter=2").step == 2
    assert (run_folder / "best_model.pth").read_bytes() == base


def test_folder_of_the_other_script(run_folder, composite_options):
    with pytest.raises(InputError, match=r"another script .*choose another `out_dir`"):
        train(train_optflow_composite_model, "--resume=auto", **composite_options, out_dir=run_folder)
