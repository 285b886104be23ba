"""Script that chooses the settings of a weight file, end to end."""

import re

import numpy as np
import pytest
from PIL import Image

import choose_settings
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import LoadedModel, load_model, read_checkpoint, save_checkpoint
from lib.runtime.defaults import SHIPPED_WEIGHTS
from model import CompositeSSNModel


@pytest.fixture
def own_data(tmp_path):
    """An image of 900 pixels, enough for 100 superpixels but not for 200."""
    folder = tmp_path / "own"
    folder.mkdir()
    image_rgb, labels = make_quadrants(25, 36)
    Image.fromarray(image_rgb).save(folder / "0.png")
    np.save(folder / "0.npy", labels)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["pth", "safetensors"])
def test_settings_are_chosen_and_stored(base_weights, own_data, tmp_path, suffix, caplog):
    caplog.set_level("INFO")
    content, out = base_weights.read_bytes(), tmp_path / f"out.{suffix}"
    argv = [f"--weights={base_weights}", f"--data_root={own_data}", "--device=cpu"]
    chosen = choose_settings.main([*argv, f"--out={out}"])
    assert base_weights.read_bytes() == content
    stored = load_model(out)
    assert (stored.scales.pos_scale, stored.model.n_iter, stored.merging) == chosen
    assert set(chosen.merging.fine_factor) == set(chosen.merging.merge_pos_scale) == {120}  # the key for 100
    for name, value in read_checkpoint(base_weights)["weights"].items():
        assert stored.model.state_dict()[name].equal(value), name
    assert caplog.messages[-1] == f"settings of {out}: {chosen}"


@pytest.mark.slow
def test_composite_of_depth(base_weights, own_data, tmp_path, capsys):
    base, weights = load_model(base_weights), tmp_path / "depth.pth"
    model = CompositeSSNModel.on_top_of(base.model, 3, n_extra_channels=1)
    scales = base.scales._replace(extra_scale=1.0, extra_mean=[2.0], extra_std=[1.0], extra_name="depth")
    save_checkpoint({"weights": model.state_dict(), **LoadedModel(model, scales).settings()}, weights)
    (tmp_path / "depth").mkdir()
    np.save(tmp_path / "depth/0.npy", np.float32(1 + np.load(own_data / "0.npy")))
    out = tmp_path / "tuned.pth"
    argv = [f"--weights={weights}", f"--data_root={own_data}", f"--out={out}", "--device=cpu"]
    assert "give --extra" in fails_with(choose_settings.main, argv, capsys)
    chosen = choose_settings.main([*argv, f"--extra={tmp_path / 'depth'}"])
    stored = load_model(out)
    assert (stored.scales.pos_scale, stored.model.n_iter, stored.merging) == chosen
    assert read_checkpoint(out)["has_chosen_settings"]


ONE_SOURCE = "give one of --bsds_root, --data_root and --davis_root"


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--weights={base}"], ONE_SOURCE),
        (["--weights={base}", "--data_root={own}", "--bsds_root={tmp}"], ONE_SOURCE),
        (["--weights=none", "--data_root={own}"], "--weights none: expected a checkpoint"),
        (["--weights={tmp}/no.pth", "--data_root={own}"], "no checkpoint {tmp}/no.pth"),
        (["--weights={base}", "--data_root={own}", "--out={fast}"], "fast_model.pth is a pretrained model"),
        (["--weights={base}", "--data_root={own}", "--out={base}"], "--out and an input are the same file"),
        (["--weights={base}", "--data_root={own}", "--out={composite}"], "{composite} would be overwritten"),
        (["--weights={base}", "--data_root={own}", "--out={tmp}/o.png"], "--out {tmp}/o.png: .*in .pth"),
        (["--weights={composite}", "--data_root={own}"], "{composite} is a composite model for optical flow"),
        (["--weights={base}", "--data_root={own}", "--davis_optflow_folder={tmp}"], "is for a composite"),
        (["--weights={base}", "--data_root={small}"], "all images have fewer than 800 pixels"),
    ],
)
def test_bad_options(argv, expected, base_weights, composite_weights, own_data, tmp_path, capsys):
    small = tmp_path / "small"
    small.mkdir()
    Image.new("RGB", (30, 20)).save(small / "a.png")
    np.save(small / "a.npy", np.int32(np.indices((20, 30))[1] < 15))
    paths = {"base": base_weights, "composite": composite_weights, "own": own_data}
    paths |= {"tmp": tmp_path, "small": small, "fast": SHIPPED_WEIGHTS["fast"]}
    content, argv = base_weights.read_bytes(), ["--out={tmp}/tuned.pth", *argv]
    error = fails_with(choose_settings.main, [option.format(**paths) for option in argv], capsys)
    assert re.search(expected.format(**paths), error)
    assert base_weights.read_bytes() == content


def test_the_output_must_be_named(base_weights, own_data, capsys):
    argv = [f"--weights={base_weights}", f"--data_root={own_data}"]
    assert "required: --out" in fails_with(choose_settings.main, argv, capsys)
