"""A superpixel size holds under any mask, and sparse masks stay cheap."""

import numpy as np
import pytest
from scipy import ndimage
from skimage.data import astronaut
from skimage.measure import label

from ssn_superpixels import Segmenter

IMAGE = astronaut()[:260, :300]


@pytest.mark.parametrize("model", ["fast", "base"])
def test_each_part_of_a_mask_gets_superpixels_for_its_own_area(model):
    image, mask = IMAGE.copy(), np.zeros((260, 300), bool)
    image[:, :100] = 90  # A flat part would otherwise lose its superpixels to the textured one.
    mask[:, :100] = mask[:, 101:221] = mask[3::7, 222::7] = True
    regions = Segmenter.from_checkpoint(model)(image, spixel_size=20, mask=mask)
    labels = regions.labels
    assert [len(np.unique(part)) for part in (labels[:, :100], labels[:, 101:221])] == [65, 78]
    assert regions.n_measured == label(labels + 1, connectivity=1).max() == 141 + ndimage.label(mask)[1]
    np.testing.assert_array_equal(labels >= 0, mask)
    np.testing.assert_array_equal(regions.at(regions.n_measured).labels, labels)


@pytest.mark.parametrize("scale", [{"n_spixels": 8}, {"spixel_size": 10}])
def test_the_networks_skip_what_a_sparse_mask_excludes(scale):
    segmenter, mask, sizes = Segmenter.from_checkpoint(), np.zeros((260, 300), bool), []
    segmenter.model.feature_extract.register_forward_pre_hook(lambda _, given: sizes.append(given[0].numel()))
    mask[:20, :20] = mask[-20:, -20:] = True
    segmenter(IMAGE, **scale)
    within = np.indices(mask.shape)[1] // 10
    regions = segmenter(IMAGE, **scale, mask=mask, within=within, with_features=True)
    assert sizes[1] < sizes[0]
    assert regions.features.shape == (8, 15)
    assert set(regions.objects) == {0, 1, 28, 29}
    np.testing.assert_array_equal(regions.at(2).labels + 1, ndimage.label(mask)[0])
    assert regions.select([(250, 295)])[250, 295]


def test_a_thin_mask_gets_its_exact_count():
    mask = np.abs(np.subtract(*np.indices((260, 300)))) < 2
    labels = Segmenter.from_checkpoint()(IMAGE, 100, mask=mask).labels
    np.testing.assert_array_equal(labels >= 0, mask)
    assert labels.max() + 1 == label(labels + 1, connectivity=1).max() == 100


@pytest.mark.slow
@pytest.mark.parametrize(("model", "name"), [("fast", "extra"), ("base", "extra"), ("fast_flow", "flow")])
def test_channels_outside_a_mask_have_no_effect(model, name):
    rows, cols = np.indices((90, 120))
    mask, rng = cols < 70, np.random.default_rng(0)
    values = np.dstack(2 * [3.0 * (np.hypot(rows - 40, cols - 35) < 20)])
    noisy = np.where(mask[..., None], values, rng.normal(0, 10, values.shape))
    segmenter = Segmenter.from_checkpoint(model)
    clean, other = (segmenter(IMAGE[:90, :120], 9, mask=mask, **{name: each}) for each in (values, noisy))
    np.testing.assert_array_equal(clean.labels, other.labels)


def test_floats_outside_a_mask_may_have_any_value():
    mask = np.indices((40, 50))[1] < 30
    image = np.where(mask[..., None], IMAGE[:40, :50] / 255, -9999)
    assert Segmenter.from_checkpoint()(image, 5, mask=mask).n_measured == 5


@pytest.mark.parametrize(("fill", "n_columns"), [(0, 30), (0, 90), (0, 250), (65535, 150), (0, 0)])
def test_a_constant_margin_leaves_the_contrast_of_the_scene(fill, n_columns):
    stored = 29_000 + np.uint16(IMAGE[..., 0])
    stored[:, :n_columns] = fill
    assert np.ptp(Segmenter.from_checkpoint("none").prepare(stored).array[:, n_columns:]) > 100


def test_a_large_bright_area_leaves_the_contrast_of_the_rest():
    rows, cols = np.indices((96, 160))
    cells, is_bright = np.hypot(rows % 32 - 16, cols % 32 - 16) < 10, (rows < 30) & (cols < 50)
    stored = np.random.default_rng(0).normal(300 + 200 * cells + is_bright * (30_000 + 20 * cols), 10)
    scaled = Segmenter.from_checkpoint("none").prepare(np.uint16(stored)).array
    assert scaled[cells & ~is_bright].mean() - scaled[~cells & ~is_bright].mean() > 60
