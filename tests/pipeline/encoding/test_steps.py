"""Scalar channels act through their steps, so that smooth or noisy ones do no harm."""

import logging

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter, zoom

from lib.hyperparameters import HALF_RESOLUTION
from lib.pipeline.encoding.compression import compress_channel
from lib.pipeline.encoding.descriptors import find_repetition
from lib.pipeline.encoding.steps import describe_steps
from lib.runtime import notices
from ssn_superpixels import Segmenter

SHAPE = 240, 320
ROWS, COLS = np.indices(SHAPE)
RNG = np.random.default_rng(0)
IMAGE = RNG.normal(128, 6, (*SHAPE, 3)).astype(np.uint8)
DISK = np.hypot(ROWS - 110, COLS - 170) < 45  # invisible in the image
DEPTH = np.where(DISK, 1.5, 4 - ROWS / 240)
TERRAIN = gaussian_filter(RNG.normal(size=SHAPE), 25)
TERRAIN = 300 + 6 * TERRAIN / TERRAIN.std()
OUTDOORS = np.where(ROWS < 60, 1000 / np.hypot(1, (COLS - 160) / 160), np.where(DISK, 2.5, 4 - ROWS / 240))


def repeat(values, factor):
    return values[factor // 2 :: factor, factor // 2 :: factor].repeat(factor, axis=0).repeat(factor, axis=1)


def sample(values, fraction):
    return np.where(RNG.random(SHAPE) < fraction, values, np.nan)


WITHOUT_STEPS = {
    "plane": ROWS + COLS / 3,
    "terrain": TERRAIN,
    "terraces": TERRAIN.round(),
    "few terraces": (TERRAIN / 6).round(),
    "hill on a plain": np.exp(-(np.hypot(ROWS - 100, COLS - 150) ** 2) / 1800),
    "interpolated noise": zoom(RNG.normal(size=(30, 40)), 8),
    "low resolution": repeat(TERRAIN, 16),
    "sparse": sample(TERRAIN, 0.01),
    "holes": np.where(DISK, np.nan, TERRAIN),
    "hot pixels": np.where((ROWS % 37 == 5) & (COLS % 41 == 7), 1e4, TERRAIN),
    "huge unit": 1e35 * TERRAIN,
}
WITH_STEPS = {
    "depth": DEPTH,
    "disparity": 1 / DEPTH,
    "tiny unit": 1e-30 * DEPTH,
    "mask": DISK,
    "noisy": DEPTH + RNG.normal(0, 0.1, SHAPE),
    "low resolution": repeat(DEPTH, 4),
    "sparse": sample(DEPTH, 0.1),
    "saturated sky": np.where(ROWS < 30, 65535, DEPTH),
    "distant sky": OUTDOORS,
    "scan lines in the lower part": np.where((ROWS % 6 == 1) & (ROWS > 50), DEPTH, 0),
    "warm object on the warmest wall": np.where(DISK, 36, 21 - np.hypot(ROWS - 110, COLS - 170) / 400),
    "with a useless channel": np.dstack([TERRAIN, DEPTH]),
}


def describe(values):
    return describe_steps(np.atleast_3d(values).astype(np.float32), 2, 1, HALF_RESOLUTION)


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


@pytest.mark.parametrize("name", WITHOUT_STEPS)
def test_smooth_and_noisy_channels_have_no_steps(name):
    assert describe(WITHOUT_STEPS[name]) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_STEPS)
def test_steps_reveal_an_object(segmenter, name):
    regions = segmenter(IMAGE, 20, extra=WITH_STEPS[name])
    found = (regions.mean_of(DISK) > 0.5)[regions.labels]
    assert (found & DISK).sum() / (found | DISK).sum() > 0.9


@pytest.mark.parametrize("values", [TERRAIN, np.nan * TERRAIN], ids=["smooth", "missing"])
def test_a_channel_without_steps_gives_the_rgb_result_and_a_warning(segmenter, caplog, values):
    notices.logged.clear()
    with caplog.at_level(logging.WARNING):
        labels = segmenter(IMAGE, 20, extra=values).labels
    np.testing.assert_array_equal(labels, segmenter(IMAGE, 20).labels)
    assert "no steps" in caplog.text


@pytest.mark.parametrize("same", [1 / OUTDOORS, 1000 * OUTDOORS, -OUTDOORS], ids=["inverse", "mm", "negated"])
def test_a_distant_background_does_not_hide_the_near_steps(same):
    direct, other = (describe(each).edges[35:] for each in (OUTDOORS, same))
    assert min(direct.max(), other.max()) > 0.4
    assert np.corrcoef(direct.ravel(), other.ravel())[0, 1] > 0.95


@pytest.mark.parametrize(
    "values",
    [DEPTH, TERRAIN + 20 * DISK, TERRAIN - 300 + 500 * DISK, np.abs(RNG.normal(0, 0.05, SHAPE)) + 9 * DISK],
    ids=["indoors", "offset", "signed", "noisy ground"],
)
def test_other_channels_are_not_compressed(values):
    assert compress_channel(values) is values


def test_compression_does_not_turn_rounding_into_steps():
    disparity = np.rint(np.where(DISK, 250, 1 + np.maximum(ROWS - 60, 0) ** 2 / 300))
    edges = describe(disparity).edges
    assert edges[:, :50].max() < 0.1 < 0.4 < edges.max()


def test_compression_does_not_let_the_texture_of_flat_ground_hide_the_step_on_a_roof():
    fine, coarse = np.random.default_rng(0).normal(size=(2, *SHAPE))
    grass = 1 + 0.04 * gaussian_filter(coarse, 1)
    heights = np.where(DISK, 100 + (COLS > 170), grass) + 0.002 * fine
    assert describe(heights).edges[45:65, 82:88].max() > 0.4


@pytest.mark.parametrize("missing", [np.nan, np.inf])
def test_a_filled_hole_has_no_steps(missing):
    skyline = 120 - np.abs(COLS - 160)
    depth = np.where(skyline > ROWS, missing, np.where(COLS < 160, 8, 40) + COLS / 999)
    edges = describe(depth).edges
    assert edges[(skyline - 20 > ROWS)[::2, ::2]].max() == 0
    assert edges.max() > 0.4


def test_a_step_remains_in_the_thin_hole_along_it():
    is_shadow = np.abs(np.hypot(ROWS - 110, COLS - 170) - 45) < 3
    edges = describe(np.where(is_shadow, np.nan, DEPTH)).edges
    assert np.median(edges[is_shadow[::2, ::2]]) > 0.4


def test_the_steps_of_sparse_depth_follow_the_image():
    depth = np.float32(np.where(ROWS % 24 == 1, np.where(ROWS < 100, 2, 4) + COLS / 999, np.nan))[..., None]
    image = np.uint8(np.dstack([50 + 150 * (ROWS >= 100)] * 3))[::2, ::2]
    cues = describe_steps(depth, 2, 1, HALF_RESOLUTION, image=image)
    assert cues.edges.mean(axis=1).argmax() in (49, 50)  # The middle between the lines is at 54.


def test_an_area_without_scan_lines_has_no_edge():
    cues = describe(np.where((ROWS % 6 == 0) & (ROWS > 100), DEPTH, np.nan))
    assert np.ptp(cues.edges[:45]) == 0
    assert cues.edges[55:].max() > 2 * cues.edges[0, 0] > 0


def test_all_channels_together_weigh_as_much_as_one():
    one, two = describe(DEPTH), describe(np.dstack([DEPTH, TERRAIN, -DEPTH]))
    assert two.features.shape[2] == 2
    assert np.square(two.features).sum() == pytest.approx(np.square(one.features).sum(), rel=0.01)


@pytest.mark.parametrize("shape", [(1, 1), (1, 50), (2, 2), (70, 3)])
def test_any_size_works(segmenter, shape):
    values = np.arange(np.prod(shape)).reshape(shape) > 20
    assert segmenter(IMAGE[: shape[0], : shape[1]], 1, extra=values).n_measured == 1


@pytest.mark.slow
@pytest.mark.parametrize(("n_boxes", "side"), [(1, 45), (4, 45), (5, 31), (9, 21)])
def test_any_number_of_exact_boxes_is_found(n_boxes, side):
    depth = np.full((256, 360), 3.0)
    for idx in range(n_boxes):
        depth[11 + 200 * idx // n_boxes :, 15 + 330 * idx // n_boxes :][:side, :side] = 1 + idx / 10
    image = np.random.default_rng(0).normal(128, 6, (256, 360, 3)).astype(np.uint8)
    labels, is_box = Segmenter.from_checkpoint()(image, 60, extra=depth).labels, depth < 3
    chosen = (np.bincount(labels.ravel(), is_box.ravel()) > np.bincount(labels.ravel()) / 2)[labels]
    assert (chosen & is_box).sum() / (chosen | is_box).sum() > 0.9


def test_the_repetition_is_known_from_the_resizing():
    depth = np.ones((12, 16))
    depth[3:8, 4:9] = 2  # Two edges are too few to reveal a grid.
    picture = Segmenter.from_checkpoint().prepare(np.zeros((96, 128, 3), np.uint8), extra=depth)
    assert (picture.repetition, find_repetition(picture.extra[..., 0])) == (8, 1)
    assert find_repetition(np.random.default_rng(0).random((12, 16)).repeat(20, 0).repeat(20, 1)) == 20
