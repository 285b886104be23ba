"""Small objects that differ from their surroundings keep a superpixel, but small leftovers do not."""

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter
from skimage.data import coffee
from skimage.draw import disk

from ssn_superpixels import Segmenter, Tracker

SHAPE, N_SPOTS, N_SPIXELS = (256, 384), 12, 75
ROWS, COLS = np.indices(SHAPE)


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


def draw_spots(contrast=150, shift=0):
    """Return a noisy gray image with spots that are 7 pixels wide, and the number of each spot."""
    spots = np.zeros(SHAPE, int)
    for idx, (row, col) in enumerate(np.ndindex(3, 4)):
        spots[disk((45 + 81 * row + 3 * col, 50 + 93 * col + shift), 3.4)] = idx + 1
    noise = np.random.default_rng(shift).normal(0, 3, SHAPE)
    image = 60 + contrast * gaussian_filter((spots > 0) * 1.0, 0.6) + noise
    return image.astype(np.uint8), spots


def count_found(labels, spots):
    """Count the spots that a union of superpixels reproduces with an IoU above 0.5."""
    sizes, n_found = np.bincount(labels.ravel()), 0
    for number in range(1, N_SPOTS + 1):
        spot = spots == number
        chosen = (np.bincount(labels[spot], minlength=len(sizes)) > sizes / 2)[labels]
        n_found += (chosen & spot).sum() > 0.5 * (chosen | spot).sum()
    return n_found


def test_spots_survive_at_the_requested_and_at_finer_levels(segmenter):
    image, spots = draw_spots()
    regions = segmenter(image, N_SPIXELS)
    assert regions.reduced_by == 2
    for level in (regions, regions.at(150)):
        assert count_found(level.labels, spots) >= N_SPOTS - 1


def test_spots_survive_in_guided_superpixels(segmenter):
    image, spots = draw_spots()
    depth = 2000.0 + ROWS - 500 * (np.hypot(ROWS - 90, COLS - 190) < 30)
    assert count_found(segmenter(image, N_SPIXELS, extra=depth).labels, spots) >= N_SPOTS - 1


def test_spots_that_only_depth_shows_survive(segmenter):
    image, spots = draw_spots(contrast=0)
    depth = 2000 + ROWS - 200 * (spots > 0) + np.random.default_rng(1).normal(0, 2, SHAPE)
    assert count_found(segmenter(image, N_SPIXELS, extra=depth).labels, spots) >= N_SPOTS - 1


@pytest.mark.slow
def test_spots_survive_in_tracking(segmenter):
    tracker = Tracker(segmenter, N_SPIXELS)
    for shift in (0, 2, 4):
        image, spots = draw_spots(shift=shift)
        assert count_found(tracker(image).labels, spots) >= N_SPOTS - 1


def test_a_real_image_has_few_tiny_superpixels(segmenter):
    regions = segmenter(coffee(), 200)
    assert np.mean(regions.sizes < regions.sizes.mean() / 10) <= 0.04
