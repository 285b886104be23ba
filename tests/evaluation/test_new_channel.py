"""The way from a new channel to its table: the baseline, the commands of the manual, and their errors."""

import re
import shlex
import subprocess
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

import eval_optflow_composite_model
from demo import make_depth
from helpers import fails_with
from lib.checkpoints.weights import load_model, save_checkpoint
from lib.datasets.base import SegmentedImage
from lib.evaluation.methods import EXTRA_SLIC, TUNED_SLIC, Setting
from lib.metrics import score_label_maps
from lib.training.build_models import build_channel_composite
from programs import REPO_ROOT
from scenes import ASTRONAUT


@pytest.fixture
def _small_scenes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sizes = {"N_IMAGES": {"train": 3, "test": 2}, "HEIGHT": 64, "WIDTH": 80, "HORSE_SCALE": (0.13, 0.16)}
    for name, value in sizes.items():
        monkeypatch.setattr(make_depth, name, value)
    make_depth.main(Path("scenes"))


def test_slic_follows_a_channel_in_any_unit_and_despite_holes():
    rng = np.random.default_rng(0)
    image_rgb = ASTRONAUT[:60, :90]
    mask = np.hypot(*(np.indices((60, 90)) - [[[27]], [[40]]])) < 19
    depth = np.where(rng.random(mask.shape) < 0.05, np.nan, 3.0 - mask)[..., None]

    def segment(method, extra):
        return method.segment(SegmentedImage("disk", image_rgb, [], extra), [Setting(30)])[0]

    on_rgb, on_depth = segment(TUNED_SLIC, depth), segment(EXTRA_SLIC, depth)
    scores = score_label_maps([on_rgb, on_depth], image_rgb, [mask.astype(np.int32)], ["asa"])
    assert scores[0].pairs[0]["asa"] < 0.9 < 0.98 < scores[1].pairs[0]["asa"]
    assert np.array_equal(segment(EXTRA_SLIC, 1024 * depth), on_depth)
    for value in (7.0, np.nan):
        assert np.mean(segment(EXTRA_SLIC, np.full_like(depth, value)) == on_rgb) > 0.99


@pytest.mark.usefixtures("_small_scenes")
@pytest.mark.parametrize(("n_channels", "name"), [(3, "normals"), (1, "thermal")])
def test_composites_of_different_channels_are_told_how_to_compare(n_channels, name, capsys):
    for count, channel in ((1, "depth"), (n_channels, name)):
        composite = build_channel_composite(load_model("fast"), count)
        settings = composite._replace(scales=composite.scales._replace(extra_name=channel)).settings()
        save_checkpoint({"weights": composite.model.state_dict(), **settings}, Path(f"{channel}.pth"))
    argv = ["--data_root=scenes/test/photos", "--extra=scenes/test/depth", "--comp_model_weights=depth.pth"]
    error = fails_with(eval_optflow_composite_model.main, [*argv, f"--compare={name}.pth"], capsys)
    assert re.search(rf"\({name}\).* different channels .* --out_dir FOLDER.* --compare NAME=FOLDER", error)
    assert "--n_extra_channels" not in error


@pytest.mark.integration
@pytest.mark.usefixtures("_small_scenes")
def test_the_commands_of_the_manual_give_the_table(caplog):
    (block,) = re.findall(r"```sh\n(.*?)```", (REPO_ROOT / "docs/channels.md").read_text("utf-8"), re.DOTALL)
    # The shell expands the loop and the braces, and the scripts then run in this process.
    expanded = subprocess.check_output(["bash", "-c", f'python() {{ echo "$@"; }}\n{block}'], text=True)
    first, *commands = map(shlex.split, expanded.splitlines())
    assert first == ["demo/make_depth.py", "scenes"]
    for script, *argv in commands:
        short = ["--train_iter=1", "--batchsize=1", "--crop_size=48"] if script.startswith("train") else []
        import_module(script.removesuffix(".py")).main([*argv, *short, "--device=cpu"])
    table = Path("table/summary.md").read_text("utf-8").split("## ")[1]
    rows = dict(re.findall(r"^\| (\w.*?) +\| +(\d?) \|", table, re.MULTILINE))
    assert rows == {"fast": "", "fast, training_free": "", "depth": "3", "control": "3", "extra-slic": ""}
    assert "is not used" not in caplog.text
