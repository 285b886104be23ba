"""On a grid of ordinary variants, the defaults do about as well as a user who states the truth.

A change of the rules for pixel values or holes must serve the whole grid, and not only the case at hand.
"""

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter, maximum_filter, median_filter

from ssn_superpixels import Segmenter

SHAPE = 128, 160
ROWS, COLS = np.indices(SHAPE)

CENTERS = {
    "sparse": [(35, 70), (60, 125), (95, 90)],
    "dense": np.random.default_rng(0).uniform(0, SHAPE, (45, 2)),
}
RADII = {"sparse": 6, "dense": 9}
FILTERS = {
    "raw": lambda values: values,
    "median": lambda values: median_filter(values, 3),
    "gaussian 1": lambda values: gaussian_filter(values, 1),
    "gaussian 2": lambda values: gaussian_filter(values, 2),
    "subtracted": lambda values: np.maximum(values - np.median(values) - 6, 0),
}
# These are an area, its value, the noise of that value, and the offset of the other pixels.
NUISANCES = {
    "plain": (COLS < 0, 0, 0, 0),
    "beads": (np.hypot(ROWS % 64 - 30, COLS % 80 - 10) < 4, 30_000, 150, 0),
    "bright area": (COLS < 48, 30_000, 150, 0),
    "white margin": (COLS < 48, 65_535, 0, 0),
    "padding": (np.hypot(ROWS / 64 - 1, COLS / 80 - 1) > 1, 0, 0, 3000),
}

RNG = np.random.default_rng(0)
DISKS = np.hypot(ROWS % 64 - 32, COLS % 80 - 44) < 20  # invisible in the image
IMAGE = RNG.normal(128, 6, (*SHAPE, 3)).astype(np.uint8)
DEPTH = np.where(DISKS, 1500, 3000 - 4 * ROWS) + RNG.normal(0, 3, SHAPE)
DOTS = maximum_filter(RNG.random(SHAPE) < 0.002, 2)
HOLES = {
    "dots": RNG.random(SHAPE) < 0.05,
    "grid": (ROWS % 6 == 0) | (COLS % 6 == 0),
    "grid and blind band": (ROWS % 9 == 0) | (COLS % 9 == 0) | (COLS < 18),
    "odd pixels": (ROWS % 2 == 0) | (COLS % 2 == 0),
    "centers of blocks": (ROWS % 4 != 2) | (COLS % 4 != 2),
    "scan lines": (ROWS % 5 != 3) | (COLS % 3 != 1),
    "points of 5x5": ~maximum_filter(RNG.random(SHAPE) < 0.012, 5),
    "blobs": DOTS | (gaussian_filter(RNG.normal(size=SHAPE), 8) > 0.03),
    "beyond the range": DOTS | (DEPTH > 2900),
}


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


def best_iou(labels, is_object):
    """Return the IoU of the objects with the superpixels that lie mostly inside them."""
    found = (2 * np.bincount(labels, is_object) > np.bincount(labels))[labels]
    return (found & is_object).sum() / (found | is_object).sum()


@pytest.mark.slow
@pytest.mark.parametrize("nuisance", NUISANCES)
@pytest.mark.parametrize("kind", FILTERS)
@pytest.mark.parametrize("density", CENTERS)
def test_nuclei_need_no_value_range(segmenter, density, kind, nuisance):
    rng = np.random.default_rng(0)
    is_nucleus = np.any([np.hypot(ROWS - y, COLS - x) < RADII[density] for y, x in CENTERS[density]], axis=0)
    light = 0.85 * gaussian_filter(1.0 * is_nucleus, 1.3) + 0.15 * gaussian_filter(1.0 * is_nucleus, 5)
    scene = FILTERS[kind](100 + 600 * light + rng.normal(0, 6, SHAPE))
    area, value, noise, offset = NUISANCES[nuisance]
    image = np.uint16(np.rint(np.where(area, rng.normal(value, noise, SHAPE), offset + scene)))
    counts = ~maximum_filter(area, 5)
    automatic, stated = (
        best_iou(segmenter(image, 60, value_range=each).labels[counts], is_nucleus[counts])
        for each in (None, (image[counts].min(), image[counts].max()))
    )
    # The stated range discards a bright area, whereas the default must keep its structure too.
    assert automatic > stated - (0.2 if nuisance == "bright area" else 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", HOLES)
def test_holes_need_no_stated_marker(segmenter, pattern):
    zeros, stated = (np.where(HOLES[pattern], marker, DEPTH) for marker in (0, np.nan))
    automatic, as_holes, rgb = (
        best_iou(segmenter(IMAGE, 20, extra=extra).labels.ravel(), DISKS.ravel())
        for extra in (zeros, stated, None)
    )
    assert automatic > max(as_holes - 0.01, rgb)
