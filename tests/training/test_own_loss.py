"""The example of the manual adds a loss term."""

import pytest
import torch

from lib.checkpoints.weights import load_model, read_checkpoint
from lib.training import tasks
from lib.training.build_models import build_channel_composite
from lib.training.recipe import Recipe
from lib.training.run_folder import read_log
from programs import REPO_ROOT, edit_as_in_the_manual, run_python
from scenes import make_scenes

PAGE = (REPO_ROOT / "docs/modifying.md").read_text("utf-8")
SHORT = "--train_iter 1 --batchsize 1 --crop_size 48 --nspix 4 --val_nspix 6 --nworkers 0 --device cpu"


@pytest.mark.parametrize("weight", [0, 1])
def test_a_listed_weight_asks_for_the_raw_channels(weight, monkeypatch):
    monkeypatch.setattr(tasks, "EXTRA_WEIGHTS", ["reconstruction_weight"])
    model, scales, *_ = build_channel_composite(load_model("fast"), 1)
    recipe, autocast = Recipe(reconstruction_weight=weight), torch.autocast("cpu", enabled=False)
    crop = tasks.FusionTask(model, scales, recipe, autocast).crops(make_scenes("depth", 1))[0]
    assert ("extra" in crop) == bool(weight)
    assert [key for key in crop if f"`{key}`" not in PAGE] == []


@pytest.mark.integration
@pytest.mark.usefixtures("bsds_root")
@pytest.mark.parametrize("script", ["train_base_model.py", "train_optflow_composite_model.py"])
def test_the_added_term_is_an_option_and_a_part_of_the_loss(script, davis_root, tmp_path):
    (command,) = (each for each in edit_as_in_the_manual("Adding a loss term", tmp_path) if script in each)
    options = [*SHORT.split(), "--out_dir=log"]
    if "--davis_root" in command:
        videos = davis_root.rename(tmp_path / "DAVIS2016") / "both.txt"
        options += [f"--davis_train_split={videos}", f"--davis_val_split={videos.with_name('one.txt')}"]
        videos.with_name("one.txt").write_text("car\n")

    run_python([*command, *options], tmp_path)
    first, *_ = read_log(tmp_path / "log/log.jsonl")
    assert 0 < first["entropy"] < 0.022  # The entropy of nine candidates is at most 2.2.
    terms = "reconstruction", "position", "entropy", "affinity", "boundaries", "motion"
    assert first["loss"] == pytest.approx(sum(first.get(name, 0) for name in terms))
    assert read_checkpoint(tmp_path / "log/last_model.pth")["recipe"]["entropy_weight"] == 0.01
