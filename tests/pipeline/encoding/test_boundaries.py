"""The boundary detector: its output, its checkpoints and the script that trains it."""

import re

import numpy as np
import pytest
import torch

import train_base_model
import train_contours
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import add_contours, load_model, read_checkpoint, save_checkpoint
from lib.outputs.export import export_model
from model import ContourNetwork
from ssn_superpixels import Segmenter


@pytest.fixture(autouse=True)
def _one_crop_per_step(monkeypatch):
    monkeypatch.setitem(train_contours.RECIPE, "contour_crops", 1)


@pytest.mark.slow
def test_contours_for_any_size_and_kind(device):
    network = ContourNetwork().eval().to(device)
    image = torch.randint(0, 256, (2, 3, 37, 50), dtype=torch.uint8).to(device)
    contours = network.detect(image, 0.5).contours
    assert contours.shape == (2, 1, 37, 50)
    assert ((contours > 0) & (contours < 1)).all()
    torch.testing.assert_close(network.detect(image / 255, 0.5).contours, contours)
    assert network.detect(image[:, :, :1, :1], 0.5).contours.shape == (2, 1, 1, 1)


@pytest.fixture
def contour_weights(tmp_path, base_weights):
    """A weight file like `base_weights`, with an untrained network for contours."""
    loaded = add_contours(load_model(base_weights), ContourNetwork())
    path = tmp_path / "contours.pth"
    save_checkpoint({"weights": loaded.model.state_dict(), **loaded.settings()}, path)
    return path


@pytest.mark.slow
def test_without_weight_contours_change_nothing(base_weights, contour_weights):
    image_rgb, _ = make_quadrants()
    segmenter = Segmenter.from_checkpoint(contour_weights)
    with_contours = segmenter(image_rgb, 20).labels
    segmenter.merging = load_model(base_weights).merging._replace(contour_weight={1: 0})
    segmenter.model.sample_step = 1
    without = segmenter(image_rgb, 20).labels
    np.testing.assert_array_equal(without, Segmenter.from_checkpoint(base_weights)(image_rgb, 20).labels)
    assert (without != with_contours).any()


@pytest.mark.slow
def test_train_on_own_images(bsds_root, composite_weights, contour_weights, tmp_path, capsys):
    start = load_model(contour_weights).model.contours.state_dict()
    options = [f"--bsds_root={bsds_root}", f"--init_weights={contour_weights}", "--nworkers=0"]
    base = train_contours.main([*options, "--train_iter=2", f"--out_dir={tmp_path / 'base'}", "--device=cpu"])
    trained = load_model(base).model.contours.state_dict()
    assert all(value.isfinite().all() for value in trained.values())
    assert not trained["output_conv.weight"].equal(start["output_conv.weight"])
    assert trained["stages.0.1.running_mean"].equal(start["stages.0.1.running_mean"])
    assert read_checkpoint(base)["weights"]["contours.output_conv.weight"].dtype == torch.float16

    other = [f"--bsds_root={bsds_root}", f"--init_weights={base}", f"--out_dir={tmp_path / 'base'}"]
    assert "contains a run with other data or weights" in fails_with(train_contours.main, other, capsys)

    copied = [f"--weights={composite_weights}", f"--init_weights={base}", "--train_iter=0"]
    composite = load_model(train_contours.main([*copied, f"--out_dir={tmp_path / 'composite'}"])).model
    assert composite.contours.output_conv.weight.equal(trained["output_conv.weight"])

    assert "of its base model" in fails_with(
        train_contours.main, ["--weights=fast_flow", "--train_iter=0"], capsys
    )
    error = fails_with(train_contours.main, [f"--init_weights={composite_weights}", "--train_iter=0"], capsys)
    assert "has no boundary detector" in error


@pytest.mark.slow
def test_fine_tuning_says_what_contours_are_worth(bsds_root, contour_weights, tmp_path, caplog):
    caplog.set_level("INFO")
    options = [f"--bsds_root={bsds_root}", f"--init_weights={contour_weights}", "--n_mid_channels=8"]
    options += ["--recipe=original", "--deepfdim=4"]
    options += ["--train_iter=1", "--batchsize=1", "--crop_size=48", "--nspix=6-12"]
    options += ["--val_nspix=12", "--nworkers=0", "--device=cpu", f"--out_dir={tmp_path / 'log'}"]
    train_base_model.main(options)
    assert len(re.findall(r"without the boundary detector on bsds_val: ASA \d\.\d{4}", caplog.text)) == 1


@pytest.mark.slow
def test_a_safetensors_export_keeps_the_detector(contour_weights, tmp_path):
    export_model(load_model(contour_weights), tmp_path / "whole.safetensors")
    assert load_model(tmp_path / "whole.safetensors").model.contours is not None
