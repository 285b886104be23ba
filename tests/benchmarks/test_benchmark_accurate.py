"""The comparison of the accurate models with the fast ones."""

from collections import defaultdict

import numpy as np
import pytest

from benchmarks import benchmark_accurate

pytestmark = pytest.mark.benchmark


def test_the_differences_are_paired_over_the_videos(davis_root, capsys):
    (davis_root / "DAVIS/ImageSets/480p").mkdir(parents=True)
    (davis_root / "DAVIS/ImageSets/480p/val.txt").write_text("car\ndogs\n")
    rows = benchmark_accurate.main(["davis", str(davis_root)])
    scores = defaultdict(list)
    for row in rows:
        if row["measure"] == "ASA at 10":
            scores[row["method"]].append(row["score"])
    first, second = np.subtract(scores["accurate"], scores["fast"])
    lines = capsys.readouterr().out.splitlines()
    (line,) = (line for line in lines if line.startswith("| ASA at 10 | accurate |"))
    mean, error = map(float, line.split(" | ")[3].removesuffix(" over fast |").split(" ± "))
    assert (mean, error) == pytest.approx(((first + second) / 2, abs(first - second) / 2), abs=6e-5)
