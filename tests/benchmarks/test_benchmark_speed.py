"""The benchmark of speed runs its tasks in new processes, and reports a failure."""

import sys

import numpy as np
import pytest

import eval_base_model
from benchmarks import benchmark_speed
from helpers import translated_frames, write_frames
from lib.runtime.errors import RunError

pytestmark = [pytest.mark.benchmark, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


def test_a_task_is_measured_through_both_interfaces(tmp_path, monkeypatch):
    monkeypatch.setattr(benchmark_speed, "SIZES", {"small": (48, 32)})
    write_frames(tmp_path / "clip", translated_frames(2, 1, 1))
    results = benchmark_speed.main([str(tmp_path / "clip"), "--tasks", "RGB-D"])
    assert list(results) == [("RGB-D", "command", "small"), ("RGB-D", "Python", "small")]
    assert all(each.processor_seconds > 0.1 and 0.05 < each.gigabytes < 5 for each in results.values())


def test_the_stored_comparison_has_an_earlier_evaluation(tmp_path, monkeypatch):
    monkeypatch.setattr(benchmark_speed, "SIZES", {"small": (48, 32)})
    write_frames(tmp_path / "clip", translated_frames(2, 1, 1))
    results = benchmark_speed.main([str(tmp_path / "clip"), "--tasks", "stored comparison"])
    assert list(results) == [("stored comparison", "command", "small")]


@pytest.mark.parametrize("source", [benchmark_speed.FOLDERS, benchmark_speed.TABLE])
def test_the_stand_in_labels_are_accepted_as_ground_truth(tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    rows, cols = np.indices((120, 212))
    glow = np.where(cols < 30, 0, 200 - np.hypot(rows - 60, cols - 106) / 8)  # Its center gets the label 1.
    frame = np.uint8(np.dstack(3 * [glow + np.random.default_rng(0).integers(0, 30, glow.shape)]))
    benchmark_speed.write_inputs([frame, frame[::-1]], (212, 120), tmp_path)
    (means,) = eval_base_model.main([*source.split(), "--nspix=20", "--nworkers=0"]).values()
    assert means[0]["images"] == 2


def test_a_task_that_fails_gets_no_time(tmp_path):
    with pytest.raises(RunError, match="no such input"):
        benchmark_speed.measure(["-c", "raise SystemExit('no such' + ' input')"], tmp_path)


def test_the_memory_of_the_benchmark_does_not_count(tmp_path):
    """The test has imported PyTorch, so its process takes several times as much as the task."""
    result = benchmark_speed.measure(["-c", "b'x' * 50_000_000"], tmp_path)
    assert 0.05 < result.gigabytes < 0.1
