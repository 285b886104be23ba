"""The benchmark of videos runs all its variants."""

import re

import pytest

from benchmarks import benchmark_video
from helpers import translated_frames, write_frames

pytestmark = pytest.mark.benchmark


def test_variants_are_compared_with_rgb(tmp_path, capsys):
    pytest.importorskip("av")
    write_frames(tmp_path / "clip", [frame[:32, :48] for frame in translated_frames(2, 1, 1)])
    ratios = benchmark_video.main([str(tmp_path / "clip"), "--nspix=4", "--reduce=4", "--n_rounds=1"])
    assert list(ratios) == ["RGB", "flow", "temporal", "temporal flow", "supervoxels", "supervoxels flow"]
    assert re.search(r"^RGB: \d+ ms per frame, 1\.00 times RGB.* frames per second", capsys.readouterr().out)
