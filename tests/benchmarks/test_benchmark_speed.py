"""The benchmark of speed runs its tasks in new processes, and reports a failure."""

import sys

import pytest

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


def test_a_task_that_fails_gets_no_time(tmp_path):
    with pytest.raises(RunError, match="no such input"):
        benchmark_speed.measure(["-c", "raise SystemExit('no such' + ' input')"], tmp_path)


def test_the_memory_of_the_benchmark_does_not_count(tmp_path):
    """The test has imported PyTorch, so its process takes several times as much as the task."""
    result = benchmark_speed.measure(["-c", "b'x' * 50_000_000"], tmp_path)
    assert 0.05 < result.gigabytes < 0.1
