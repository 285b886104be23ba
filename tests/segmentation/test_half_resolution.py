"""The default model works at half resolution, and every path gives full-resolution results."""

import pickle

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from scipy.ndimage import binary_erosion
from skimage.data import coffee

from lib.hyperparameters import HALF_RESOLUTION, PipelineSettings
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.pipeline.regions.connectivity import find_components
from lib.runtime.defaults import SHIPPED_WEIGHTS
from ssn_superpixels import Segmenter, load_model, shipped_weights, superpixels

IMAGE = coffee()[60:317, 150:451]  # 257x301: odd sides, and just large enough to be halved
ROWS, COLS = np.indices(IMAGE.shape[:2])


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


@pytest.fixture(scope="module")
def regions(segmenter):
    return segmenter(IMAGE, 40)


def assert_exact_and_connected(labels, n_spixels):
    assert labels.max() + 1 == n_spixels
    np.testing.assert_array_equal(find_components(labels).leaves, labels)  # also numbered by first pixel


def nests_in(fine, coarse):
    return len(np.unique(np.stack([fine.ravel(), coarse.ravel()]), axis=1).T) == len(np.unique(fine))


def test_the_default_model_is_fast(regions):
    assert shipped_weights() == SHIPPED_WEIGHTS["fast"]
    np.testing.assert_array_equal(Segmenter.from_checkpoint("fast")(IMAGE, 40).labels, regions.labels)
    np.testing.assert_array_equal(superpixels(IMAGE, n_segments=40, start_label=0), regions.labels)


def test_checkpoints_state_their_resolution():
    unused = {
        name: getattr(HALF_RESOLUTION, name)
        for name in ("thin_width", "dissolves_only_lines", "min_dissolved_width")
    }
    assert load_model("fast").model.pipeline._replace(**unused) == HALF_RESOLUTION
    assert load_model("fast_flow").model.pipeline.downsampling == 2
    assert load_model("base").model.pipeline == PipelineSettings()


def test_one_level_needs_no_graph_at_full_size(segmenter):
    regions = segmenter(IMAGE, 40)
    assert regions.reduced_by == 2
    assert_exact_and_connected(regions.labels, 40)
    assert "graph" not in vars(regions.hierarchy)


def test_levels_nest(regions):
    restored = pickle.loads(pickle.dumps(regions))
    np.testing.assert_array_equal(restored.at(40).labels, regions.labels)
    levels = [regions.at(n_spixels).labels for n_spixels in (150, 40, 7)]
    assert nests_in(levels[0], levels[1])
    assert nests_in(levels[1], levels[2])
    assert_exact_and_connected(levels[0], 150)
    assert_exact_and_connected(levels[2], 7)


@pytest.mark.parametrize("reduce", [None, 3, 4])
def test_boundaries_are_placed_at_full_resolution(reduce):
    disk = np.hypot(ROWS - 120.3, COLS - 140.6) < 70
    image = np.where(disk[..., None], (200, 60, 40), (40, 90, 160)).astype(np.uint8)
    regions = Segmenter.from_checkpoint(reduce=reduce)(image, 12)
    assert regions.reduced_by == (reduce or 2)
    assert_exact_and_connected(regions.labels, 12)
    found = (regions.mean_of(disk) > 0.5)[regions.labels]
    perimeter = np.count_nonzero(disk & ~binary_erosion(disk))
    assert np.count_nonzero(found != disk) < 0.15 * perimeter  # Repeating the labels gives 0.35 or more.


def test_depth_places_boundaries_at_full_resolution(segmenter):
    disk = np.hypot(ROWS - 120.3, COLS - 140.6) < 70
    depth = np.where(disk, 1, 3 + ROWS / 300).astype(np.float32)
    noise = np.random.default_rng(0).normal(128, 6, IMAGE.shape).astype(np.uint8)
    regions = segmenter(noise, 12, extra=depth)
    assert np.count_nonzero((regions.mean_of(disk) > 0.5)[regions.labels] != disk) < 330  # 440 without it
    depth[:] = 0
    np.testing.assert_array_equal(regions.at(12).labels, regions.labels)


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(1, 40), st.integers(1, 40), st.sampled_from([2, 4, 8]), st.integers(0, 99))
def test_doubling_keeps_every_region_connected(height, width, factor, seed):
    rng = np.random.default_rng(seed)
    image = rng.integers(0, 256, (height, width, 3), np.uint8)
    small = average_blocks(image, factor)
    labels = find_components(rng.integers(-1, 3, small.shape[:2])).leaves
    upsampled = Doubling(Picture(image), Picture(small), factor).upsample(labels)
    is_outside = (labels < 0).repeat(factor, axis=0).repeat(factor, axis=1)[:height, :width]
    np.testing.assert_array_equal(upsampled < 0, is_outside)
    assert sorted(find_components(upsampled).labels) == list(range(labels.max() + 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "n_spixels"),
    [(IMAGE[:80, :120], 20), (IMAGE, 1500), (IMAGE.reshape(1, -1, 3), 20), (IMAGE[:1, :1], 1)],
    ids=["thumbnail", "narrow superpixels", "one row", "one pixel"],
)
def test_small_images_and_narrow_superpixels_stay_at_full_resolution(segmenter, image, n_spixels):
    regions = segmenter(image, n_spixels)
    assert regions.reduced_by == 1
    assert_exact_and_connected(regions.labels, n_spixels)


def test_a_mask_of_thin_lines_is_covered_exactly(segmenter):
    comb = (COLS % 2 == 1) | (ROWS == 0)  # At half resolution, its teeth would touch.
    regions = segmenter(IMAGE, 200, mask=comb)
    assert regions.reduced_by == 2
    np.testing.assert_array_equal(regions.labels >= 0, comb)
    assert_exact_and_connected(regions.labels, 200)


@pytest.mark.parametrize("seed", range(2))
def test_a_ragged_mask_needs_no_graph_at_full_size_and_gives_a_level_of_the_hierarchy(segmenter, seed):
    is_inside = (ROWS < 150) | (np.random.default_rng(seed).random(ROWS.shape) > (ROWS - 150) / 80)
    mask = find_components(is_inside.astype(int)).leaves == 0
    regions = segmenter(IMAGE, 40, mask=mask)
    assert "graph" not in vars(regions.hierarchy)
    np.testing.assert_array_equal(regions.labels >= 0, mask)
    assert_exact_and_connected(regions.labels, 40)
    np.testing.assert_array_equal(regions.tree.cut(40), regions.labels)


def test_objects_that_are_one_pixel_wide_keep_their_superpixels(segmenter):
    within = np.select([(COLS == 100) & (ROWS > 30), (ROWS == 77) & (COLS > 150), COLS < 51], [1, 2, 3])
    regions = segmenter(IMAGE, 30, within=within)
    assert regions.reduced_by == 2
    assert_exact_and_connected(regions.labels, 30)
    assert nests_in(regions.labels, within)


def test_focus_makes_superpixels_small(segmenter):
    focus = np.hypot(ROWS - 200, COLS - 60) < 25
    plain, focused = (segmenter(IMAGE, 40, focus=each).mean_of(focus) for each in (None, focus))
    assert np.count_nonzero(focused > 0.5) >= np.count_nonzero(plain > 0.5) + 4


def test_features_have_the_size_of_the_image(segmenter, regions):
    features = segmenter.features(IMAGE, 40)
    assert features.shape == (1, 20, *IMAGE.shape[:2])
    np.testing.assert_array_equal(segmenter(IMAGE, 40, pixel_features=features).labels, regions.labels)
    features[:, 0] += 100 * torch.from_numpy(ROWS > 99)
    assert nests_in(segmenter(IMAGE, 40, pixel_features=features).labels[[90, 110]], ROWS[[90, 110]])

    full = segmenter(IMAGE, 40, with_features=True, with_soft_assignment=True)
    np.testing.assert_array_equal(full.labels, regions.labels)
    assert full.pixel_features.shape == (15, *IMAGE.shape[:2])
    assert full.soft_assignment.labels().shape == (1, *IMAGE.shape[:2])


def test_tiles_give_the_features_of_the_whole_image(segmenter, monkeypatch):
    expected = segmenter.features(IMAGE, 2000)
    monkeypatch.setattr("lib.pipeline.encoding.strips.WHOLE_PIXELS", 100)
    monkeypatch.setattr("lib.pipeline.encoding.strips._STRIP_PIXELS", 100)
    torch.testing.assert_close(segmenter.features(IMAGE, 2000), expected, atol=1e-3, rtol=0)


def test_another_device_gives_the_same_labels(gpu, regions):
    labels = Segmenter.from_checkpoint(device=gpu)(IMAGE, 40).labels
    assert np.mean((np.diff(labels) != 0) == (np.diff(regions.labels) != 0)) > 0.999
