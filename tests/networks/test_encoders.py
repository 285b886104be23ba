"""A head runs on any registered encoder."""

import re

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import train_head
from helpers import fails_with
from lib.checkpoints.weights import read_checkpoint
from lib.cli import REPO_ROOT
from lib.networks import registry
from lib.networks.head import Head
from lib.runtime.defaults import DEFAULT_ENCODER
from scenes import make_scene, make_scenes, write_scenes
from ssn_superpixels import InputError, Segmenter

IMAGE = make_scene("rgb", (45, 70)).image_rgb


class Pooling(nn.Module):
    widths, strides = (3, 3, 3, 3), (2, 8, 8, 32)

    def forward(self, image_rgb):
        return [F.avg_pool2d(image_rgb, stride) for stride in Pooling.strides]


@pytest.fixture(autouse=True)
def _encoders(monkeypatch):
    monkeypatch.setattr(registry, "ENCODERS", {**registry.ENCODERS})
    monkeypatch.setattr(train_head, "RECIPE", train_head.RECIPE | {"crop_size": 64, "batch_size": 2})
    registry.register_architecture("pooling", is_encoder=True)(Pooling)


def train(data, out_dir, *options):
    return train_head.main([data, f"--out_dir={out_dir}", "--train_iter=2", "--nworkers=0", *options])


def test_every_stage_reaches_the_outputs():
    head = Head("pooling").eval()
    embedding, boundaries = head.predict(torch.rand(2, 3, 45, 70))
    assert (embedding.shape, boundaries.shape) == ((2, 10, 23, 35), (2, 1, 23, 35))
    embedding.sum().backward()
    assert [bool(side[0].weight.grad.any()) for side in head.side] == [True] * 4


def test_wrong_strides_and_shapes_are_named():
    for name, strides in (("patches", (14,) * 4), ("misstated", (4,) * 4)):
        registry.register_architecture(name, is_encoder=True)(type(name, (Pooling,), {"strides": strides}))
    with pytest.raises(InputError, match="each must divide 32; resize"):
        Head("patches")
    with pytest.raises(InputError, match=r"misstated must return stages of the shapes \[\(1, 3, 8, 8\)"):
        Head("misstated").predict(torch.rand(1, 3, 32, 32))


@pytest.mark.slow
def test_the_script_selects_an_encoder_that_the_checkpoint_stores(bsds_root, tmp_path, capsys):
    data = f"--bsds_root={bsds_root}"
    path = train(data, tmp_path, "--encoder=pooling", "--weights=accurate")
    assert read_checkpoint(path)["model_args"]["encoder"] == "pooling"
    assert Segmenter.from_checkpoint(path)(IMAGE, 6).n_measured == 6
    copied = train(data, tmp_path / "copy", f"--init_weights={path}", "--train_iter=0")
    assert Segmenter.from_checkpoint(copied).model.encoder == "pooling"

    argv = [data, f"--out_dir={tmp_path}", "--weights=accurate"]
    assert "contains a run with other" in fails_with(train_head.main, argv, capsys)
    argv += [f"--init_weights={path}", f"--encoder={DEFAULT_ENCODER}"]
    assert "contradicts pooling" in fails_with(train_head.main, argv, capsys)
    del registry.ENCODERS["pooling"]
    with pytest.raises(InputError, match="got 'pooling'; a new one needs a file in lib/networks"):
        Segmenter.from_checkpoint(path)


@pytest.mark.slow
def test_the_script_does_not_train_on_validation_rows(tmp_path):
    write_scenes(tmp_path, make_scenes("rgb", 3))
    rows = [
        f"{split},images/rgb_{idx}.png,masks/rgb_{idx}.png"
        for idx, split in enumerate(("train", "val", "test"))
    ]
    (tmp_path / "samples.csv").write_text("\n".join(["split,image,ground_truth", *rows]))
    train(f"--data_root={tmp_path}/samples.csv", tmp_path / "log", "--encoder=pooling")
    assert set(re.findall(r"rgb_\d", (tmp_path / "log/pictures/pairs.csv").read_text())) == {"rgb_0"}


@pytest.mark.integration
def test_the_example_of_the_manual(bsds_root, tmp_path):
    pytest.importorskip("transformers")
    page = (REPO_ROOT / "docs/modifying.md").read_text("utf-8")
    exec(re.search(r"```python\n(# lib/networks/dinov2.py.*?)```", page, re.DOTALL)[1], {})
    segmenter = Segmenter.from_checkpoint(
        train(f"--bsds_root={bsds_root}", tmp_path, "--encoder=dinov2-small")
    )
    assert segmenter.model.head.side[0][0].in_channels == 384
    assert len(np.unique(segmenter(IMAGE, 6).labels)) == 6
