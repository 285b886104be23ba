"""The benchmarks that docs/results.md names run on a CPU too."""

import re

import pytest

from benchmarks import benchmark_clicks, benchmark_gpu


@pytest.mark.slow
def test_benchmark_of_one_device(bsds_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_gpu, "FRAME", (60, 92))
    monkeypatch.setattr(benchmark_gpu, "N_REPEATS", 1)
    benchmark_gpu.main([f"--bsds_root={bsds_root}", "--device=cpu", "--n_images=2", "--n_crops=1"])
    printed = capsys.readouterr().out
    assert re.search(r"merged: [\d.]+ ms; .* network ", printed)
    assert re.search(r"2 JPEGs of 321x481: [\d.]+ images/s", printed)
    assert re.search(r"training, .* [\d.]+ ms a step, loader_share \d\.\d+", printed)


def test_benchmark_of_clicks(davis_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_clicks, "FRAME", "00001")
    results = benchmark_clicks.main([f"--davis2017_root={davis_root}", "--nspix=20", "--compare"])
    assert list(results) == ["select", "grab_cut", "walk_pixels"]
    assert all(ious[-1] > max(0.85, ious[0]) for ious in results["select"])
    assert re.search(
        r"select: IoU [\d. ]+ after 1, 2, 3, 5, 8 clicks; [\d.]+ clicks to", capsys.readouterr().out
    )
