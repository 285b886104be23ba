"""The benchmark of adapted models compares all methods at about the same number of superpixels."""

import re

import numpy as np
import pytest
from PIL import Image

from benchmarks import benchmark_adaptation, benchmark_classification, benchmark_unet
from demo import make_cells
from model import ContourNetwork
from scenes import make_scenes, write_scenes

pytestmark = pytest.mark.benchmark


def test_methods_and_clicks(tmp_path, capsys):
    pytest.importorskip("cv2")
    for split in ("train", "test"):
        write_scenes(tmp_path / split, make_scenes("rgb", 1, (96, 128)))
    rows = benchmark_adaptation.main([f"--data_root={tmp_path}", "--weights=fast", "--nspix=20", "--clicks"])
    assert [row["method"] for row in rows] == ["tuned-slic", "felzenszwalb", "fast", "adapted"]
    assert [row["n_spixels"] for row in rows] == pytest.approx(4 * [20], abs=5)
    assert float(re.search(r"fast: IoU (\S+) after one click", capsys.readouterr().out)[1]) > 0.8


def test_classification_and_its_baselines_count_the_same_cells(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_unet, "start_contour_network", ContourNetwork)  # needs no download
    for seed, split in enumerate(("train", "test")):
        (tmp_path / split).mkdir()
        image, cells = make_cells.draw_tissue(np.random.default_rng(seed))
        image[cells > 0] //= 2
        Image.fromarray(image).save(tmp_path / split / "a.jpg")
        Image.fromarray(cells).save(tmp_path / split / "a.png")
    assert benchmark_classification.main([f"--data_root={tmp_path}", "--weights=base"])["fast"] > 0.9
    benchmark_unet.main([f"--data_root={tmp_path}", "--seconds=0.5", "--instances"])
    assert capsys.readouterr().out.count(f"of {cells.max()} objects") == 4
