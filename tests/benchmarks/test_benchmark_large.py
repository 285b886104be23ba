"""The benchmark of large images finds the seams of independent tiles."""

import numpy as np
import pytest
import tifffile

pytestmark = [pytest.mark.benchmark, pytest.mark.filterwarnings("ignore:Dataset has no geotransform")]
benchmark_large = pytest.importorskip("benchmarks.benchmark_large")


def test_a_straight_line_of_boundaries_is_a_seam(tmp_path):
    labels = np.int32(np.random.default_rng(0).random((700, 600)) < 0.05)
    tifffile.imwrite(tmp_path / "a.tif", labels)
    assert benchmark_large.measure_seams(tmp_path / "a.tif", (321, 481)) < 1.5
    labels[321:] += 2  # the edge between two images
    tifffile.imwrite(tmp_path / "a.tif", labels)
    assert benchmark_large.measure_seams(tmp_path / "a.tif", (321, 481)) < 1.5
    labels[512:] += 2
    tifffile.imwrite(tmp_path / "a.tif", labels)
    assert benchmark_large.measure_seams(tmp_path / "a.tif", (321, 481)) > 5
