"""The benchmark of adapted models compares all methods at about the same number of superpixels."""

import re

import pytest

from benchmarks import benchmark_adaptation
from scenes import make_scenes, write_scenes

pytestmark = pytest.mark.integration


def test_methods_and_clicks(tmp_path, capsys):
    pytest.importorskip("cv2")
    data = write_scenes(tmp_path, make_scenes("rgb", 1, (96, 128)))
    rows = benchmark_adaptation.main([f"--data_root={data}", "--weights=contour", "--nspix=20", "--clicks"])
    assert [row["method"] for row in rows] == ["slic", "felzenszwalb", "fast", "adapted"]
    assert [row["n_spixels"] for row in rows] == pytest.approx(4 * [20], abs=5)
    assert float(re.search(r"fast: IoU (\S+) after one click", capsys.readouterr().out)[1]) > 0.8
