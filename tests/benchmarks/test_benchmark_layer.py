"""The benchmark of the layer runs on a miniature CamVid, with mean colors in place of DINOv2."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from skimage.data import grass

from benchmarks import benchmark_graphs, benchmark_layer

pytestmark = pytest.mark.benchmark


def write_split(root, name, n_frames):
    """Write frames of a red disk on green, whose top row is void."""
    rng, (rows, cols) = np.random.default_rng(len(name)), np.indices((48, 72))
    for folder in (name, f"{name}annot"):
        (root / folder).mkdir()
    for idx in range(n_frames):
        classes = (np.hypot(rows - rng.uniform(20, 28), cols - rng.uniform(20, 52)) < 17).astype(np.uint8)
        Image.fromarray(np.uint8([[40, 160, 60], [200, 50, 40]])[classes]).save(root / name / f"{idx}.png")
        classes[0] = benchmark_layer.VOID
        Image.fromarray(classes).save(root / f"{name}annot" / f"{idx}.png")


def test_superpixels_sharpen_coarse_logits(tmp_path, monkeypatch):
    for name, n_frames in {"train": 7, "val": 1, "test": 2}.items():
        write_split(tmp_path, name, n_frames)
    monkeypatch.setattr(
        benchmark_layer, "load_backbone", lambda: lambda images: F.avg_pool2d(images / 255, 24)
    )
    monkeypatch.setattr(benchmark_layer, "COST_SIZES", [(20, 31, 6)])
    results = benchmark_layer.main([f"--camvid_root={tmp_path}", "--nspix", "9", "24", "--train_iter=2"])
    cost, bilinear = results.pop(next(iter(results))), results.pop("bilinear")
    assert 1e-4 < cost["GB"] < 0.1
    assert list(results) == ["fast", "layer", "trained layer"]
    assert all(row["near boundaries"] > bilinear["near boundaries"] for row in results.values())


def test_a_graph_network_gains_from_superpixels(tmp_path, monkeypatch):
    for name, n_frames in {"train": 13, "val": 1, "test": 2}.items():
        write_split(tmp_path, name, n_frames)
    monkeypatch.setattr(benchmark_layer, "load_backbone", lambda: lambda images: F.avg_pool2d(images / 25, 4))
    monkeypatch.setattr(benchmark_graphs, "MODELS", ["fast"])
    results = benchmark_graphs.main([f"--camvid_root={tmp_path}", "--nspix=12", "--train_iter=60"])
    assert list(results) == ["grid at 12", "SLIC at 12", "fast at 12"]
    assert results["grid at 12"]["mIoU"] < 0.8 < 0.9 < results["fast at 12"]["mIoU"]


def test_scores_ignore_void_pixels():
    targets = torch.tensor([[[0] * 8 + [1] * 8 + [benchmark_layer.VOID] * 4]], dtype=torch.uint8)
    logits = F.one_hot(torch.tensor([[[0] * 10 + [1] * 10]])).movedim(-1, 1).float()
    split = benchmark_layer.Split(torch.zeros(1, 3, 1, 20), targets, logits)
    scores = benchmark_layer.evaluate(benchmark_layer.keep_logits, 0, torch.nn.Identity(), split)
    assert scores["mIoU"] == pytest.approx((8 / 10 + 6 / 8) / 2)
    assert (scores["accuracy"], scores["near boundaries"]) == pytest.approx((14 / 16, 10 / 12))


def test_flow_finds_a_camouflaged_object(tmp_path, monkeypatch):
    frames, masks = (tmp_path / "DAVIS" / name / "480p/patch" for name in ("JPEGImages", "Annotations"))
    lists = tmp_path / "DAVIS/ImageSets/480p"
    for folder in (frames, masks, lists):
        folder.mkdir(parents=True)
    for split in ("train", "val"):
        (lists / f"{split}.txt").write_text("patch\n")
    texture = grass()
    for idx in range(3):
        frame, mask = texture[:128, :192].copy(), np.zeros((128, 192), np.uint8)
        patch = np.s_[30:94, 50 + 6 * idx : 120 + 6 * idx]
        frame[patch], mask[patch] = texture[200:264, 200:270], 255
        Image.fromarray(frame).save(frames / f"{idx:05}.jpg", quality=95)
        Image.fromarray(mask).save(masks / f"{idx:05}.png")
    for name, value in {"COST_SIZES": [], "DAVIS_FRAMES": [1], "DAVIS_COUNT": 24}.items():
        monkeypatch.setattr(benchmark_layer, name, value)
    results = benchmark_layer.main([f"--davis_root={tmp_path}", "--flow_iter=4"])
    rgb, flow, trained = (results[f"{name} layer"]["object IoU"] for name in ("RGB", "flow", "trained flow"))
    assert rgb + 0.1 < flow < trained
