"""A run does what its options ask for, or says that it does not."""

import logging
import re

import pytest

import train_base_model
from lib.training.run_folder import read_log

SHORT = "--crop_size 64 --nspix 4 --val_nspix 8 --batchsize 2 --nworkers 0 --device cpu --precision fp32"


@pytest.fixture
def train(bsds_root, tmp_path):
    def run(options, folder="log"):
        argv = f"{SHORT} --bsds_root={bsds_root} --out_dir={tmp_path / folder} {options}"
        return train_base_model.main(argv.split())

    return run


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_a_short_recipe_reaches_the_ground_truth(train):
    one, other = (
        train(f"--recipe cpu --teacher base --train_iter 7 --loss {loss}", loss)
        for loss in ("soft_iou", "cross_entropy")
    )
    assert one.recipe.distill_steps == 2  # 4,000 of 14,000 steps in the full recipe
    assert not one.model.feature_extract.output_conv[0].weight.equal(
        other.model.feature_extract.output_conv[0].weight
    )


@pytest.mark.slow
def test_a_run_resumes_with_other_hyperparameters(train, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    train("--recipe original --n_mid_channels 4 --train_iter 2 --log_interval 1")
    training = train("--resume auto --train_iter 3 --batchsize 1 --lr 0.0001")
    assert "--batchsize changes from 2 to 1" in caplog.text
    assert "--lr changes from 0.003 to 0.0001" in caplog.text
    assert training.n_samples == 5
    assert [line["lr"] for line in read_log(tmp_path / "log/log.jsonl") if "lr" in line][-1] <= 0.0001


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "unused"),
    [
        (
            "--init_weights fast --half_resolution --distill_steps 1",
            ["--half_resolution", "--distill_steps"],
        ),
        ("--patience 3 --contour_crops 0 --hold_out 3", ["--hold_out", "--patience"]),
        ("--recipe adapt --loss soft_iou --quarter_turns", ["--nspix", "--loss"]),
    ],
)
@pytest.mark.usefixtures("no_training")
def test_unused_options_give_a_warning(train, caplog, options, unused):
    train(f"--recipe original --train_iter 1 --n_mid_channels 16 {options}")
    named = " ".join(
        message.partition(" not used")[0] for message in caplog.messages if "not used" in message
    )
    assert re.findall(r"--\w+", named) == unused


def test_the_command_line_overrides_the_recipe_and_nothing_changes_the_result():
    argv = ["--recipe=cpu", "--train_iter=70", "--lr=0.5", "--teacher=base", "--bsds_root=."]
    args = train_base_model.read_options(argv)
    assert (args.lr, args.crop_size, args.distill_steps, args.seed) == (0.5, 176, 20, 0)
    with pytest.raises(AttributeError, match="cannot set lr"):
        args.lr = 1
