"""Images that are clustered at a reduced size."""

import numpy as np
import pytest
from PIL import Image
from skimage.measure import label

from helpers import make_quadrants
from lib.networks.inputs import InputScales
from lib.pipeline.merging.upsampling import upsample_labels
from lib.pipeline.regions.connectivity import find_components
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from model import CompositeSSNModel, SSNPix

SCALES = InputScales(0.26, 2.5, extra_scale=1.0)
IMAGE_RGB, QUADRANTS = make_quadrants()  # 60x92
LARGE_RGB, LARGE_QUADRANTS = (each.repeat(5, axis=0).repeat(5, axis=1) for each in (IMAGE_RGB, QUADRANTS))
MASK = np.zeros(LARGE_QUADRANTS.shape, dtype=bool)
MASK[17:203, 41:399] = True
MASK[250:271, 7:60] = True


def segment(reduce=4, *, model=None, n_spixels=20, **options):
    return Segmenter(model or SSNPix(), SCALES, reduce=reduce)(LARGE_RGB, n_spixels, **options)


@pytest.mark.parametrize("factor", [2, 3, 4, 7])
def test_pixels_take_the_label_that_is_nearest_in_place_and_colour(factor):
    rng = np.random.default_rng(factor)
    image_rgb = rng.integers(0, 256, (6 * factor, 8 * factor, 3), dtype=np.uint8)
    small_rgb = np.asarray(Image.fromarray(image_rgb).reduce(factor))
    labels = rng.integers(-1, 4, (6, 8))
    large = upsample_labels(labels, small_rgb, image_rgb, factor)
    for y, x in np.ndindex(large.shape):
        place = (np.array([y, x]) + 0.5) / factor - 0.5
        top, left = np.floor(place).astype(int)
        if not (0 <= top < 5 and 0 <= left < 7):
            assert large[y, x] == labels[y // factor, x // factor]
            continue
        costs = {}
        for near in np.ndindex(2, 2):
            small = top + near[0], left + near[1]
            gap = image_rgb[y, x].astype(float) - small_rgb[small]
            cost = (gap**2).sum() / (2 * 12**2) + ((place - small) ** 2).sum()
            costs[cost if labels[small] >= 0 else np.inf] = labels[small]
        assert large[y, x] == costs[min(costs)]


def test_borders_lie_on_those_of_the_image():
    superpixels = segment()
    assert superpixels.n_measured == label(superpixels.labels + 1, connectivity=1).max() == 20
    for idx in range(20):
        counts = np.bincount(LARGE_QUADRANTS[superpixels.labels == idx])
        assert counts.max() > 0.97 * counts.sum()
    coarser = superpixels.at(7)
    assert len(np.unique(superpixels.labels * 7 + coarser.labels)) == 20


def test_masks_are_kept_to_the_pixel():
    labels = segment(mask=MASK).labels
    np.testing.assert_array_equal(labels >= 0, MASK)
    assert label(labels, background=-1, connectivity=1).max() == labels.max() + 1 == 20


@pytest.mark.parametrize(("n_channels", "unit"), [(2, 1), (4, 4)])  # four are flow, in pixels
def test_a_composite_reads_the_means_of_extra_channels(n_channels, unit):
    model = CompositeSSNModel(4, 3, n_extra_channels=n_channels, n_mid_channels=8)
    extra = np.random.default_rng(0).normal(size=(300, 460, n_channels)).astype(np.float32)
    superpixels = segment(model=model, extra=extra, with_features=True)
    assert superpixels.n_measured == 20
    means = extra.reshape(75, 4, 115, 4, n_channels).mean(axis=(1, 3)) / unit
    small = np.asarray(Image.fromarray(LARGE_RGB).reduce(4))
    expected = Segmenter(model, SCALES, reduce=1)(small, 20, extra=means, with_features=True)
    features = superpixels.pixel_features
    assert features.shape == (7, 300, 460)
    np.testing.assert_allclose(features[:, 3::4, ::4], expected.pixel_features, atol=1e-4)


@pytest.mark.slow
def test_only_large_images_with_wide_superpixels_are_reduced():
    np.testing.assert_array_equal(segment(None).labels, segment(1).labels)
    large = np.asarray(Image.fromarray(IMAGE_RGB).resize((1104, 720)))
    by = {reduce: Segmenter(SSNPix(), SCALES, reduce=reduce)(large, 50).labels for reduce in (None, 1, 2)}
    np.testing.assert_array_equal(by[None], by[2])
    assert (by[1] != by[2]).any()


def test_factors_that_cannot_be_used():
    assert segment(99, n_spixels=700).n_measured == 700  # too few pixels would be left
    with pytest.raises(InputError, match="0 is not a number of at least 1"):
        segment(0)


@pytest.mark.slow
def test_components_of_a_map_in_strips():
    labels = np.random.default_rng(0).integers(-1, 2, (70, 50)).astype(np.int8)
    labels = labels.repeat(70, axis=0).repeat(70, axis=1)  # 17 million pixels
    components = find_components(labels)
    expected = label(labels, background=-1, connectivity=1) - 1
    np.testing.assert_array_equal(components.leaves, expected)
    np.testing.assert_array_equal(components.sizes, np.bincount(expected[expected >= 0]))
    _, first = np.unique(expected, return_index=True)
    np.testing.assert_array_equal(components.labels, labels.ravel()[first][1:])
