"""The comparison of the encoders of the head."""

import pytest

from benchmarks import benchmark_encoders
from lib.runtime.defaults import DEFAULT_ENCODER

pytestmark = pytest.mark.benchmark


def test_the_table_is_reproducible(bsds_root, davis_root, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(benchmark_encoders, "ENCODER_NAMES", (DEFAULT_ENCODER,))
    monkeypatch.setattr("lib.datasets.davis.read_split", lambda *_, **__: ["car", "dogs"])
    argv = [f"--bsds_root={bsds_root}", f"--davis_root={davis_root}", "--train_iter=1"]
    rows = []
    for name in ("first", "second"):
        benchmark_encoders.main([*argv, f"--out_dir={tmp_path / name}"])
        *_, fast, head = (line.split(" | ") for line in capsys.readouterr().out.splitlines())
        rows.append(head[:-1])  # without the time
    assert rows[0] == rows[1]
    asa, gain = rows[0][1].split()[:2]
    assert float(asa) - float(fast[1]) == pytest.approx(float(gain.lstrip("(")), abs=2e-4)
