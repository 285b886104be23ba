"""A run does what its options ask for, or says that it does not."""

import logging
import multiprocessing
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import lib
import train_base_model
import train_optflow_composite_model
from lib.datasets.base import SegmentedImage
from lib.training import CountRange, Recipe
from lib.training.run_folder import read_log
from lib.training.tasks import build_tasks

SHORT = "--crop_size 64 --nspix 4 --val_nspix 8 --batchsize 2 --nworkers 0 --device cpu --precision fp32"


@pytest.fixture
def train(bsds_root, tmp_path):
    def run(options, folder="log"):
        argv = f"{SHORT} --bsds_root={bsds_root} --out_dir={tmp_path / folder} {options}"
        return train_base_model.main(argv.split())

    return run


@pytest.mark.slow
def test_a_short_recipe_reaches_the_ground_truth(train):
    one, other = (
        train(f"--recipe cpu --train_iter 7 --loss {loss}", loss) for loss in ("soft_iou", "cross_entropy")
    )
    assert one.recipe.distill_steps == 2  # 4,000 of 14,000 steps in the full recipe
    assert not one.model.feature_extract.output_conv[0].weight.equal(
        other.model.feature_extract.output_conv[0].weight
    )


def test_a_run_resumes_with_other_hyperparameters(train, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    train("--n_mid_channels 4 --train_iter 2 --log_interval 1")
    training = train("--resume auto --train_iter 3 --batchsize 1 --lr 0.0001")
    assert "--batchsize changes from 2 to 1" in caplog.text
    assert "--lr changes from 0.003 to 0.0001" in caplog.text
    assert training.n_samples == 5
    assert [line["lr"] for line in read_log(tmp_path / "log/log.jsonl") if "lr" in line][-1] <= 0.0001


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--boundary_crops 8", "--boundary_crops is not used"),  # although 8 is the default
        ("--teacher small --distill_steps 1 --loss soft_iou", "--nspix, --loss are not used"),
        ("--init_weights small --half_resolution", "--half_resolution is not used"),
        ("--patience 3", "--patience is not used"),
    ],
)
def test_unused_options_of_a_base_run_give_a_warning(train, monkeypatch, caplog, options, message):
    monkeypatch.setattr(lib, "run_training", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        train(f"--train_iter 1 {options}")
    assert message in caplog.text
    assert "--crop_size" not in caplog.text


def test_unused_options_of_a_fusion_run_give_a_warning(
    davis_root, optflow_folder, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(lib, "run_training", lambda *_, **__: 1 / 0)
    both = davis_root / "both.txt"
    data = f"--davis2017_root={davis_root} --davis_optflow_folder={optflow_folder} --out_dir={tmp_path}/log"
    options = f"--davis_train_split={both} --davis_val_split={both} --recipe cpu --loss soft_iou --hold_out 3"
    with pytest.raises(ZeroDivisionError):
        train_optflow_composite_model.main(f"{data} {options} --bsds_root={tmp_path}".split())
    assert "--loss is not used, because the fusion network" in caplog.text
    assert "--hold_out is not used" in caplog.text
    assert "synthetic motion is made from the annotated frames" in caplog.text
    assert "--optflow_deepfdim" not in caplog.text


def make_scenes(n_channels, n_images):
    labels = (np.indices((32, 40))[1] > 17).astype(np.int32)
    image_rgb = np.random.default_rng(0).integers(0, 256, (32, 40, 3), np.uint8)
    extra = np.dstack(n_channels * [labels]).astype(np.float32) if n_channels else None
    return n_images * [SegmentedImage("scene", image_rgb, [labels], extra, 4 * (n_channels == 4))]


@pytest.mark.integration
def test_every_kind_of_crop_reaches_a_worker_that_is_not_forked():
    """Python 3.14 uses forkserver, which passes fewer than 256 file descriptors, one for each tensor."""
    # Both methods pickle the crops, and only forkserver has that limit.
    method = "forkserver" if "forkserver" in multiprocessing.get_all_start_methods() else "spawn"
    recipe = Recipe(
        n_steps=9000, distill_steps=2000, contour_crops=1, crop_size=32, n_spixels=CountRange(4, 4)
    )
    fast, teacher, kinds = lib.load_model("fast"), lib.load_model("small").model, []
    for task in build_tasks(fast.model, fast.scales, recipe, teacher, nullcontext).values():
        kinds.append(task.crops(make_scenes(0, 270), recipe))
    recipe = Recipe(crop_size=32, n_spixels=CountRange(4, 4))
    for model, scales, *_ in (
        lib.load_model("fast_flow"),
        lib.load_model("flow"),
        lib.build_channel_composite(fast, 1),
    ):
        for task in build_tasks(model, scales, recipe, None, nullcontext).values():
            kinds.append(task.crops(make_scenes(model.n_extra_channels, 1), recipe))
    assert len({type(kind) for kind in kinds}) == 6
    # Only the picklable classes of PyTorch and of `lib` can be imported by the worker.
    loader = DataLoader(
        torch.utils.data.StackDataset(*(torch.utils.data.Subset(kind, [3]) for kind in kinds)),
        None,
        num_workers=1,
        multiprocessing_context=method,
    )
    (samples,) = loader
    for kind, sample in zip(kinds, samples, strict=True):
        torch.testing.assert_close(sample, kind[3], rtol=1e-2, atol=1e-2)
