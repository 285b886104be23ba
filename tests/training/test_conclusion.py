"""The verdict of a composite training run names its metric, and credits only what training gained."""

import re
import shlex
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest

import segment
import train_optflow_composite_model
from lib.cli.advice import advise
from lib.training.gain import RGB_ALONE, TRAINING_FREE, Gain, describe_gain

SIGNIFICANT, UNCERTAIN, NEGATIVE = Gain(0.05, 0.001, 8), Gain(0.002, 0.002, 8), Gain(-0.01, 0.002, 8)


def test_flow_model_is_compared_with_both_baselines(
    davis_root, optflow_folder, base_weights, tmp_path, caplog, monkeypatch
):
    caplog.set_level("INFO")
    both = davis_root / "both.txt"
    argv = [f"--davis2017_root={davis_root}", f"--davis_optflow_folder={optflow_folder}"]
    argv += [
        f"--davis_train_split={both}",
        f"--davis_val_split={both}",
        f"--base_model_weights={base_weights}",
    ]
    argv += [
        "--train_iter=1",
        "--batchsize=1",
        "--crop_size=48",
        "--nspix=6",
        "--val_nspix=12",
        "--nworkers=0",
    ]
    training = train_optflow_composite_model.main([*argv, "--device=cpu", f"--out_dir={tmp_path / 'log'}"])
    assert list(training.gains) == [RGB_ALONE, TRAINING_FREE]
    assert "checkpoints are compared by mIoU" in caplog.text
    for baseline in training.gains:
        assert re.search(f"over {baseline} on 2 held-out videos", caplog.text)

    monkeypatch.chdir(tmp_path)
    args = train_optflow_composite_model.build_parser().parse_args([*argv, "--out_dir=log"])
    for gain in (SIGNIFICANT, NEGATIVE):  # The commands use the composite, and its base without training.
        training.gains = {RGB_ALONE: Gain(0.3, 0.01, 8), TRAINING_FREE: gain}
        script, *options = shlex.split(advise(args, training).rpartition(": python ")[2])
        assert Path(script).samefile(segment.__file__)
        caplog.clear()
        segment.main([*options, "--nspix=9", "--out=overlays"])
        assert re.search("model: .*(best_model|base).pth, on .*flow", caplog.text)


@pytest.mark.parametrize("gain", [SIGNIFICANT, UNCERTAIN, NEGATIVE, Gain(0.01, float("nan"), 1)])
def test_every_verdict_names_its_metric(gain):
    assert "in ASA" in describe_gain(gain)
    assert "in mIoU" in describe_gain(gain, metric="mean_iou")


@pytest.mark.parametrize(
    ("over_rgb", "over_training_free", "shown", "ending"),
    [
        (
            Gain(0.3, 0.01, 8),
            SIGNIFICANT,
            "+0.0500 ± 0.0010",
            "--flow --comp_model_weights log/best_model.pth",
        ),
        (SIGNIFICANT, UNCERTAIN, "+0.0020 ± 0.0020", "--flow --comp_model_weights log/best_model.pth"),
        (SIGNIFICANT, NEGATIVE, "-0.0100 ± 0.0020", "--flow --base_model_weights base.pth"),
        (NEGATIVE, SIGNIFICANT, "-0.0100 ± 0.0020", "cat.jpg --base_model_weights base.pth"),
    ],
)
def test_the_last_line_has_the_gain_and_the_better_model(over_rgb, over_training_free, shown, ending):
    gains = {RGB_ALONE: over_rgb, TRAINING_FREE: over_training_free}
    training = SimpleNamespace(
        model=SimpleNamespace(n_extra_channels=4),
        gains={name: gain._replace(needs_significance=False) for name, gain in gains.items()},
        metric="mean_iou",
        scored_name="val",
        validation_sets={"val": []},
        is_outdated=lambda: False,
    )
    args = Namespace(out_dir=Path("log"), base_model_weights="base.pth", data_root=None, lr=0.5)
    line = advise(args, training)
    assert shown in line
    assert line.endswith(ending)
