"""The figure at the end of a training run shows the errors of each method."""

import numpy as np
from PIL import Image

from lib.datasets.base import SegmentedImage
from lib.evaluation.figures import write_comparison
from lib.evaluation.methods import GRID


def test_wrong_pixels_are_red_in_the_row_below_the_ground_truth(tmp_path, rendered_figures):
    gt_labels = np.zeros((40, 60), np.int32)
    gt_labels[4:10, 40:55] = 1  # The grid misses this wide object at the right.
    image = SegmentedImage("gray", np.full((40, 60, 3), 100, np.uint8), [gt_labels])
    write_comparison(tmp_path / "comparison.png", [image], {"grid": GRID}, 6)

    with Image.open(tmp_path / "comparison.png") as figure:
        pixels = np.asarray(figure, int)
    rows, cols = np.nonzero(pixels[..., 0] - pixels[..., 1] > 100)
    assert rows.min() > figure.height / 2
    assert cols.min() > figure.width / 2
    assert np.ptp(cols) > 2 * np.ptp(rows)
