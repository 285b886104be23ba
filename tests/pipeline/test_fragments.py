"""Thin fragments along edges join their wider neighbors."""

import numpy as np
from hypothesis import given, settings, strategies as st
from skimage.measure import label

from lib.pipeline.oversegmentation.fragments import dissolve_strips
from lib.pipeline.regions.connectivity import find_components

BLURRED_EDGE = np.repeat(np.uint8([20] * 20 + [50, 110, 190, 210] + [220] * 20), 3).reshape(1, -1, 3)


def test_a_strip_goes_to_the_sides_of_its_edge():
    image_rgb = BLURRED_EDGE.repeat(40, axis=0)
    leaves = np.zeros((40, 44), np.int32)
    leaves[:, 20:24], leaves[:, 24:] = 1, 2
    merged = dissolve_strips(leaves, image_rgb, np.zeros(leaves.shape, np.float32), 30)
    expected = np.zeros_like(leaves)
    expected[:, 22:] = 1  # the steepest place lies between 110 and 190
    np.testing.assert_array_equal(merged, expected)


def test_strips_are_thinner_between_small_superpixels():
    leaves = (np.arange(44) // 4).astype(np.int32)[None].repeat(40, axis=0)
    leaves[:, 20:] = 5
    image_rgb, contours = BLURRED_EDGE.repeat(40, axis=0), np.ones(leaves.shape, np.float32)
    assert dissolve_strips(leaves, image_rgb, contours, 30).max() == 0
    assert dissolve_strips(leaves, image_rgb, contours, 12).max() == 5


@settings(deadline=None, max_examples=60)
@given(
    height=st.integers(1, 30),
    width=st.integers(1, 30),
    n_labels=st.integers(1, 12),
    masked_share=st.sampled_from([0.0, 0.02, 0.3]),
    spixel_width=st.sampled_from([3, 15, 40]),
    seed=st.integers(0, 99),
)
def test_regions_stay_connected_and_inside(height, width, n_labels, masked_share, spixel_width, seed):
    rng = np.random.default_rng(seed)
    points = rng.integers(0, 30, (n_labels, 2))
    row, col = np.mgrid[:height, :width]
    labels = np.hypot(row - points[:, :1, None], col - points[:, 1:, None]).argmin(axis=0)
    labels[rng.random((height, width)) < masked_share] = -1
    labels[0, 0] = 0
    leaves = find_components(labels).leaves
    image_rgb = rng.integers(0, 255, (height, width, 3), np.uint8)
    merged = dissolve_strips(leaves, image_rgb, rng.random((height, width), np.float32), spixel_width)
    np.testing.assert_array_equal(merged == -1, leaves == -1)
    np.testing.assert_array_equal(merged, label(merged, background=-1, connectivity=1) - 1)  # by first pixel
