"""`reduce=4` adapts the settings of the default model, and leaves all other resolutions as they are."""

import numpy as np
import pytest
from skimage.data import coffee

from built_models import weights_of
from lib.pipeline import plan
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import find_components
from ssn_superpixels import Segmenter

IMAGE = coffee()[60:317, 150:451]  # 257x301
ROWS, COLS = np.indices(IMAGE.shape[:2])
DISK = np.hypot(ROWS - 120, COLS - 140) < 60


@pytest.fixture(scope="module")
def quarter():
    return Segmenter.from_checkpoint(reduce=4)


@pytest.mark.parametrize("n_spixels", [1, 20, 250])
def test_superpixels_are_exact_and_connected(quarter, n_spixels):
    regions = quarter(IMAGE, n_spixels)
    assert (regions.reduced_by, regions.n_measured) == (4, n_spixels)
    np.testing.assert_array_equal(find_components(regions.labels).leaves, regions.labels)


def test_stages_give_the_labels_of_one_call(quarter):
    maps = quarter.encode(quarter.prepare(IMAGE), 100)
    regions = quarter.merge(maps, quarter.oversegment(maps, 100), 100)
    np.testing.assert_array_equal(regions.labels, quarter(IMAGE, 100).labels)


def test_given_fine_factor_is_not_scaled(quarter):
    finer = Segmenter.from_checkpoint(reduce=4, fine_factor=4)
    assert finer(IMAGE, 100).n_clustered > 1.3 * quarter(IMAGE, 100).n_clustered


@pytest.mark.parametrize(
    ("name", "reduce", "is_adapted"),
    [("fast", 4, True), ("fast", 2, False), ("base_with_detector", 4, False)],
)
def test_only_a_lower_resolution_than_usual_changes_the_settings(name, reduce, is_adapted, monkeypatch):
    segmenter = Segmenter.from_checkpoint(weights_of(name), reduce=reduce)
    labels = segmenter(IMAGE, 30).labels
    monkeypatch.setattr(plan, "LOW_RESOLUTION", plan.LOW_RESOLUTION._replace(n_refinement_rounds=0))
    assert (segmenter(IMAGE, 30).labels != labels).any() == is_adapted


def test_the_automatic_factor_gives_the_same_labels_if_it_is_requested(quarter):
    large = IMAGE.repeat(3, axis=0).repeat(3, axis=1)
    automatic = Segmenter.from_checkpoint()(large, 30)
    assert automatic.reduced_by == 4
    np.testing.assert_array_equal(quarter(large, 30).labels, automatic.labels)


@pytest.mark.parametrize(("name", "channel"), [("fast", "extra"), ("fast", "flow"), ("fast_flow", "flow")])
def test_extra_channels_reveal_a_camouflaged_object(name, channel):
    image = np.random.default_rng(0).integers(90, 160, IMAGE.shape, dtype=np.uint8)
    inputs = {"extra": np.where(DISK, 1000.0, 2000.0), "flow": DISK[..., None] * np.float32([6, 3])}
    labels = Segmenter.from_checkpoint(name, reduce=4)(image, 30, **{channel: inputs[channel]}).labels
    is_chosen = (np.bincount(labels.ravel(), DISK.ravel()) > np.bincount(labels.ravel()) / 2)[labels]
    assert (is_chosen & DISK).sum() / (is_chosen | DISK).sum() > 0.85


@pytest.mark.parametrize(
    ("name", "side", "expected"), [("fast", 256, 128), ("fast", 128, 128), ("fast_flow", 256, 256)]
)
def test_at_full_resolution_the_detector_keeps_its_usual_input(name, side, expected):
    segmenter, sides = Segmenter.from_checkpoint(name, reduce=1), []
    segmenter.model.contours.stages[0].register_forward_pre_hook(lambda _, x: sides.append(x[0].shape[2]))
    square = np.zeros((side, side, 3), np.uint8)
    square[40:100, 40:100] = 200
    maps = segmenter.encode(segmenter.prepare(square, flow=square[..., :2] / 100), 30)
    assert sides == [expected]
    assert maps.contours.shape == (side, side)
    assert abs(maps.contours[70, :70].argmax() - 39.5) < 2


def test_upsampling_keeps_labels_beyond_16_bits():
    picture = Picture(IMAGE[:40, :60])
    labels = np.int32(ROWS[:20, :30] // 7 * 5 + (ROWS + COLS)[:20, :30] // 11)
    doubling = Doubling(picture, picture.downsample(2), 2)
    np.testing.assert_array_equal(doubling.upsample(labels + 2**15) - 2**15, doubling.upsample(labels))


@pytest.mark.parametrize(("reduce", "n_expected"), [(4, 0), (2, 1)])
def test_the_coarse_stages_of_the_detector_are_skipped(reduce, n_expected):
    segmenter, calls = Segmenter.from_checkpoint(reduce=reduce), []
    segmenter.model.contours.stages[2].register_forward_hook(lambda *_: calls.append(1))
    square = np.zeros((300, 300, 3), np.uint8)
    square[100:200, 100:200] = 200
    maps = segmenter.encode(segmenter.prepare(square), 100)
    row = maps.contours[150 // reduce]
    assert len(calls) == n_expected
    assert row[100 // reduce - 1 : 100 // reduce + 1].max() > 5 * row[150 // reduce]
