"""A model at half resolution is distilled first, and then trained on the ground truth, in one run."""

import pytest
import torch

import train_base_model
from lib.checkpoints.weights import load_model
from lib.hyperparameters import HALF_RESOLUTION
from lib.losses import distillation_loss
from lib.training.distillation import DistillationCrops
from lib.training.optimizers import learning_rate
from lib.training.recipe import CountRange, Recipe
from lib.training.run_folder import read_log
from lib.training.tasks import DistillationTask, SlicTask
from scenes import make_scene

OPTIONS = "--recipe cpu --distill_steps 6 --train_iter 8 --log_interval 100 --save_interval 3"
OPTIONS += " --crop_size 64 --nspix 4 --val_nspix 8 --batchsize 2 --nworkers 0 --device cpu --precision fp32"


@pytest.fixture(scope="module")
def run(written_bsds, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    train_base_model.main([*OPTIONS.split(), f"--bsds_root={written_bsds}", f"--out_dir={folder}"])
    return folder


@pytest.mark.slow
def test_the_recipe_trains_a_model_like_fast(run):
    model, fast = load_model(run / "last_model.pth").model, load_model("fast").model
    assert model.pipeline == HALF_RESOLUTION
    assert model.config() | {"pipeline": None} == fast.config() | {"pipeline": None}
    torch.testing.assert_close(model.contours.state_dict(), fast.contours.state_dict())
    assert model.feature_extract.shortcut.abs().sum() > 1


@pytest.mark.slow
def test_distillation_comes_first_and_learns(run):
    first, second, third = (line for line in read_log(run / "log.jsonl") if "loss" in line)
    assert [line["step"] for line in (first, second, third)] == [3, 6, 8]
    assert second["distillation"] < first["distillation"]
    assert "reconstruction" not in second
    assert "distillation" not in third


def test_each_stage_has_its_own_schedule():
    recipe = Recipe(n_steps=300, distill_steps=100, learning_rate=1, warmup_share=0.1)
    rates = [learning_rate(recipe, step) for step in (9, 99, 100, 119, 299)]
    assert rates == pytest.approx([1, 0, 0.05, 1, 0], abs=1e-3)


def test_the_loss_ignores_an_offset():
    target = torch.randn(2, 3, 12, 15)
    assert distillation_loss(target + 5, target) == pytest.approx(0, abs=1e-6)
    assert distillation_loss(0 * target, target) == pytest.approx(1)


SCENE = make_scene()


def test_the_target_is_what_the_teacher_computes_from_the_input():
    teacher, scales, *_ = load_model("fast")
    crop = DistillationCrops([SCENE], Recipe(distill_steps=1), teacher=teacher, scales=scales, factor=2)[0]
    with torch.no_grad():
        features = teacher.pixel_features(crop["channels"][None])[:, :15]
    assert distillation_loss(features, crop["target"][None]) < 0.1


def test_a_model_at_half_resolution_trains_on_halved_crops():
    model, scales, *_ = load_model("fast")
    recipe = Recipe(distill_steps=1, crop_size=80, n_spixels=CountRange(4, 9))
    for task, name in ((DistillationTask, "channels"), (SlicTask, "image_lab")):
        crops = task(model, scales, recipe, None, load_model("base").model).crops([SCENE])
        assert crops[0][name].shape[1:] == (40, 40)
