"""The recipes lead from BSDS500 to a model like `fast`, and the data chooses among them."""

import shlex
import shutil
from importlib import import_module
from pathlib import Path

import pytest
import torch

import inference_base_model
import train_base_model
import train_optflow_composite_model
from helpers import fails_with
from lib.checkpoints.weights import load_model, read_checkpoint
from lib.cli.advice import advise
from lib.runtime.defaults import SHIPPED_WEIGHTS
from lib.runtime.errors import InputError, RunError
from lib.training.baselines import choose_baselines
from lib.training.build_models import build_fast_model, build_paper_model
from lib.training.conclusion import conclude
from lib.training.gain import DEFAULT_MODEL
from programs import REPO_ROOT, run_python
from scenes import make_scenes, write_scenes

SHORT = "--bsds_root BSR --crop_size 64 --nspix 4 --val_nspix 8 --batchsize 2 --nworkers 0 --precision fp32"
SCRIPTS = [(train_base_model, "--bsds_root BSR"), (train_optflow_composite_model, "--davis_root BSR")]


@pytest.fixture(autouse=True)
def _in_folder_with_bsds(bsds_root, monkeypatch, caplog):
    monkeypatch.chdir(bsds_root.parent)
    caplog.set_level("INFO")


def train(options):
    return train_base_model.main(f"{SHORT} --device cpu {options}".split())


@pytest.mark.parametrize(
    ("options", "teacher", "distill_steps", "lr"),
    [
        ("--recipe scratch", None, 0, 0.01),
        ("--recipe cpu", None, 0, 0.01),
        ("--recipe gpu", None, 0, 0.01),
        ("--recipe cpu --teacher base", "base", 4000, 0.003),
        ("--recipe gpu --teacher base --distill_steps 0", "base", 0, 0.003),
        ("--recipe cpu --distill_steps 9", "base", 9, 0.003),
        ("--distill_steps 9", "base", 9, 0.003),
        ("--recipe original --distill_steps 9", "base", 9, 0.003),
        ("--recipe cpu --distill_steps 9 --teacher none", None, 0, 0.01),
        ("--recipe small", "base", 0, 0.006),
    ],
)
def test_the_options_of_distillation(options, teacher, distill_steps, lr):
    args = train_base_model.read_options(f"--bsds_root BSR {options}".split())
    assert (args.teacher, args.distill_steps, args.lr) == (SHIPPED_WEIGHTS.get(teacher), distill_steps, lr)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", train_base_model.RECIPES)
@pytest.mark.usefixtures("no_training", "random_backbone")
def test_every_recipe_starts_without_a_teacher(recipe):
    run = train(f"--recipe {recipe} --teacher none")
    assert {task.teacher for task in run.tasks} == {None}


@pytest.mark.slow
@pytest.mark.parametrize(("first", "other"), [("none", "base"), ("base", "none")])
@pytest.mark.usefixtures("no_verdict")
def test_a_resumed_run_neither_gains_nor_loses_a_teacher(first, other):
    options = "--recipe small --resume auto --teacher"
    train(f"{options} {first} --train_iter 1")
    with pytest.raises(InputError, match=r"`teacher` .* contradicts"):
        train(f"{options} {other} --train_iter 2")
    assert train(f"{options} {first} --train_iter 2").step == 2


@pytest.mark.parametrize("architecture", ["unet", "ssn"])
@pytest.mark.parametrize("build", [build_fast_model, build_paper_model])
def test_untrained_features_start_from_the_scaled_input(build, architecture):
    network = build(architecture=architecture, n_mid_channels=4).model.feature_extract.eval()
    for module in network.modules():  # This silences the hidden channels.
        if isinstance(module, torch.nn.BatchNorm2d):
            torch.nn.init.zeros_(module.weight)
    torch.nn.init.zeros_(network.output_conv[0].bias)
    channels = torch.rand(1, 5, 9, 14)
    learned = network(channels)[0, :15]
    torch.testing.assert_close(learned[:5], torch.tensor([2.5, 6, 6, 1.1, 1.1])[:, None, None] * channels[0])
    assert not learned[5:].any()


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict", "random_backbone")
def test_scratch_trains_both_networks_and_resumes_exactly(device, monkeypatch):
    monkeypatch.setattr(train_base_model, "resolve_device", lambda _: device)
    train("--recipe scratch --train_iter 2 --save_interval 1")
    first, whole = (read_checkpoint(Path(f"log/checkpoint_{step:08}.pth"))["last_weights"] for step in (1, 2))
    changed = {key.split(".")[0] for key in whole if "weight" in key and not whole[key].equal(first[key])}
    assert changed == {"feature_extract", "contours"}
    resumed = train_base_model.main(["--resume=log/checkpoint_00000001.pth"]).model.cpu()
    tolerance = 1e-2 if device.type == "cuda" else 0
    torch.testing.assert_close(dict(resumed.state_dict()), dict(whole), rtol=0, atol=tolerance)


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict", "random_backbone")
def test_cpu_trains_the_features_of_scratch_and_copies_the_detector():
    scratch, cpu = (train(f"--recipe {name} --train_iter 3 --out_dir {name}") for name in ("scratch", "cpu"))
    features = (run.model.feature_extract.state_dict() for run in (scratch, cpu))
    torch.testing.assert_close(*features, rtol=0, atol=0)
    fast = load_model("fast").model
    torch.testing.assert_close(cpu.model.contours.state_dict(), fast.contours.state_dict())
    assert scratch.model.config() | {"pipeline": None} == fast.config() | {"pipeline": None}


def test_scratch_fails_before_its_first_step_without_the_backbone(tmp_path, monkeypatch):
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(RunError, match="hf download"):
        train("--recipe scratch")
    assert not Path("log").exists()


WITHOUT_CHECKPOINTS = f"""
import eval_base_model, train_base_model
from lib import cli
from lib.networks.detector import ContourNetwork

def main():
    for n_steps in ("1", "2"):
        train_base_model.main([*"{SHORT} --recipe scratch --resume auto --train_iter".split(), n_steps])
    eval_base_model.main("--bsds_root BSR --base_model_weights log/best_model.pth --nworkers 0".split())

train_base_model.start_contour_network = ContourNetwork  # needs no download
cli.run(main)
"""


@pytest.mark.integration
def test_scratch_needs_no_pretrained_model(tmp_path):
    shutil.copytree(REPO_ROOT / "lib", tmp_path / "lib")
    for script in REPO_ROOT.glob("*.py"):
        shutil.copy(script, tmp_path)
    lines = run_python(["-c", WITHOUT_CHECKPOINTS], tmp_path)
    assert sum(line.startswith("next: ") and "log/best_model.pth" in line for line in lines) == 2
    assert not any(DEFAULT_MODEL in line for line in lines)
    assert lines[-1].startswith("BSDS500 test: ASA 0.")


@pytest.mark.slow
def test_the_verdict_says_whether_a_run_matches_fast(caplog):
    run = train("--recipe cpu --train_iter 1")
    assert "a match needs" in caplog.text
    args = train_base_model.read_options(["--bsds_root=BSR"])
    for loss, verdict, advice in ((0.001, "matches", "next"), (0.003, "does not match", "use the default")):
        caplog.clear()
        run.scores = [[run.baseline_scores[DEFAULT_MODEL] - loss]]
        conclude(run, choose_baselines(run.model, replicates_default=True))
        assert f"the run {verdict} the default model" in caplog.text
        assert "learning_rate" not in caplog.text
        assert advise(args, run).startswith(advice)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "margin"),
    [("scratch", 0.004), ("cpu --contour_crops 1 --detector none", 0.004), ("cpu --contour_crops 1", 0.002)],
)
@pytest.mark.usefixtures("random_backbone")
def test_a_new_detector_widens_the_margin_of_a_match(options, margin, caplog):
    train(f"--train_iter 1 --recipe {options}")
    train_base_model.main(["--resume=log/last_model.pth"])
    assert caplog.text.count(f"a match needs at least -{margin}") == 2


@pytest.mark.parametrize(
    ("options", "recipe", "n_steps"),
    [
        ("--bsds_root BSR", "cpu", 14_000),
        ("--bsds_root BSR --train_iter 9", "cpu", 9),
        ("--data_root BSR", "adapt", None),
        ("--bsds_root BSR --recipe original", "original", 500_000),
        ("--data_root BSR --recipe original", "original", 500_000),
        ("--davis_root BSR", "cpu", 11_000),
        ("--davis_root BSR --base_model_weights base", "cpu", 2400),
        ("--davis_root BSR --recipe original", "original", 500_000),
        ("--davis_root BSR --base_model_weights base --recipe original", "original", 500_000),
    ],
)
def test_the_data_chooses_the_recipe(options, recipe, n_steps):
    if "davis" in options:
        args, _ = train_optflow_composite_model.read_options(options.split())
    else:
        args = train_base_model.read_options(options.split())
    assert (args.recipe, args.train_iter) == (recipe, n_steps)


@pytest.mark.slow
@pytest.mark.usefixtures("no_training")
def test_explicit_options_override_the_chosen_recipe(caplog):
    run = train("--deepfdim 20 --pos_scale 5 --niter 4 --lr 0.002")
    assert "recipe: cpu, steps: 14,000, chosen for the data; see --recipe" in caplog.messages
    assert (run.model.n_learned_features, run.segmenter.scales.pos_scale) == (20, 5)
    assert (run.recipe.n_iter, run.recipe.learning_rate) == (4, 0.002)
    assert run.model.contours is not None


@pytest.mark.slow
@pytest.mark.usefixtures("no_training")
def test_initial_weights_keep_their_network_and_settings_in_the_chosen_recipe():
    run, base = train("--init_weights base"), load_model("base")
    assert (run.model.config(), run.segmenter.scales) == (base.model.config(), base.scales)


@pytest.mark.parametrize("option", ["--deepfdim 20", "--n_mid_channels 64", "--init_weights base"])
def test_an_option_that_adapt_cannot_follow_names_the_other_recipes(option, capsys):
    write_scenes("data", make_scenes("rgb", 2))
    assert "--recipe cpu trains a new" in fails_with(
        train_base_model.main, f"--data_root data {option}".split(), capsys
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "data", "n_images"),
    [
        (train_base_model, "--bsds_root BSR", 2),
        (train_base_model, "--data_root 'my data' --recipe cpu --hold_out 3 --ignore_label 7", 1),
        (train_optflow_composite_model, "--data_root 'my data' --extra 'my data/depth' --hold_out 3", 1),
    ],
)
def test_the_last_line_evaluates_the_checkpoint_on_unseen_images(script, data, n_images, caplog):
    scenes = zip(make_scenes("rgb", 3), make_scenes("depth", 3), strict=True)
    write_scenes("my data", [scene._replace(extra=other.extra) for scene, other in scenes])
    script.main(shlex.split(f"{data} --train_iter 1 --batchsize 1 --nworkers 0 --out_dir 'my $run'"))
    _, _, path, *options = shlex.split(caplog.messages[-1])
    assert str(Path("my $run/best_model.pth")) in options
    (rows,) = import_module(Path(path).stem).main([*options, "--nworkers=0", "--metrics=asa"]).values()
    assert {row["images"] for row in rows} == {n_images}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("left", "options", "is_noticed"),
    [
        ("base", [], True),
        ("base", ["--base_model_weights=log/best_model.pth"], False),
        ("fast_flow", [], False),
    ],
)
def test_inference_notices_the_model_of_a_training_run(left, options, is_noticed, caplog):
    Path("log").mkdir()
    shutil.copy(SHIPPED_WEIGHTS[left], "log/best_model.pth")
    inference_base_model.main(["BSR/BSDS500/data/images/test/100.jpg", "--nspix=8", *options])
    assert ("from a training run, is not used; add --base_model_weights log" in caplog.text) == is_noticed


@pytest.mark.parametrize(("script", "data"), SCRIPTS)
def test_a_used_folder_is_reported_before_any_data_is_read(script, data):
    shutil.rmtree("BSR/BSDS500")
    Path("log").mkdir()
    Path("log/log.jsonl").touch()
    with pytest.raises(InputError, match="contains an earlier run"):
        script.main(f"{data} --recipe cpu".split())
