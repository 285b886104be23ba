"""All areas of a sensor's marker are holes, and the wide areas of a clean marker are surfaces."""

import logging

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter, zoom

from lib.pipeline.preprocessing.resampling import fit_extra
from lib.runtime.notices import logged
from ssn_superpixels import Segmenter, Tracker

SHAPE = (120, 160)
ROWS, COLS = np.indices(SHAPE)
RNG = np.random.default_rng(0)
DISK = np.hypot(ROWS - 75, COLS - 80) < 25
DEPTH = np.where(DISK, 60, 150 - ROWS // 2)
SKY = ROWS < 30
SHADOW = (ROWS > 50) & (np.abs(COLS - 30) < 3)
THIN = SHADOW | ((ROWS > 35) & (RNG.random(SHAPE) < 0.01))
SPOTS = np.hypot(ROWS % 40 - 20, COLS % 40 - 20) < 5


def find_holes(values, missing=None):
    return np.isnan(fit_extra(values, SHAPE, missing=missing)[..., 0])


@pytest.mark.parametrize(
    ("dtype", "unit", "marker"),
    [
        *(("uint8", 1, marker) for marker in (0, 255)),
        *(("uint16", 20, marker) for marker in (0, 4095, 65_535)),
        ("int32", 20, -1),
        *(("float32", 0.02, marker) for marker in (0, -9999, 1e-4, 10, 65.535, 1e10)),
        ("float32", -0.02, -9999),
    ],
)
def test_one_rule_serves_all_types_and_both_ends(dtype, unit, marker):
    values = np.where(SKY | THIN, marker, unit * DEPTH).astype(dtype)
    given = values.copy()
    np.testing.assert_array_equal(find_holes(values), SKY | THIN)
    np.testing.assert_array_equal(find_holes(values, missing=marker), SKY | THIN)
    assert not find_holes(np.where(SKY, marker, unit * DEPTH).astype(dtype)).any()
    assert not find_holes(values, missing=-7777).any()
    np.testing.assert_array_equal(values, given)


@pytest.mark.parametrize(
    "values",
    [
        np.where(THIN, np.where(COLS < 80, -1, 0), DEPTH),
        np.where(THIN, np.where(COLS < 80, 65_535, 0), DEPTH),
        np.where(THIN, 0, np.where(DISK, 1500, 3000)),
        np.where(THIN, 0, RNG.integers(500, 3500, SHAPE)),
    ],
    ids=["-1 and 0", "both ends", "flat objects", "strong noise"],
)
def test_further_markers(values):
    np.testing.assert_array_equal(find_holes(values), THIN)


@pytest.mark.parametrize("is_measured", [ROWS % 25 == 13, (ROWS > 50) & (RNG.random(SHAPE) < 0.02)])
def test_everything_between_sparse_measurements_is_a_hole(is_measured):
    np.testing.assert_array_equal(find_holes(np.where(is_measured, DEPTH, 0)), ~is_measured)


@pytest.mark.parametrize("marker", [0, 400])
@pytest.mark.parametrize("period", [2, 3, 4, 8])
def test_no_lattice_escapes_the_search_for_a_marker(period, marker):
    for offset in range(period):
        rows, cols = ROWS % period == offset, COLS % period == offset
        for lattice in (rows, cols, rows & cols, rows | cols):
            for is_hole in (lattice, ~lattice):
                np.testing.assert_array_equal(find_holes(np.where(is_hole, marker, DEPTH)), is_hole)


@pytest.mark.parametrize(
    "is_hole",
    [
        pytest.param((ROWS % 40 == 5) | (COLS % 40 == 5) | (COLS < 36), id="coarse grid and blind band"),
        pytest.param((ROWS % 20 >= 5) | (COLS % 20 >= 5), id="points of 5x5 pixels"),
        pytest.param(gaussian_filter(np.random.default_rng(1).normal(size=SHAPE), 2) < 0.04, id="semi-dense"),
    ],
)
@pytest.mark.parametrize("marker", [0, 65_535])
def test_the_wide_areas_of_a_sensor_are_holes(is_hole, marker):
    np.testing.assert_array_equal(find_holes(np.where(is_hole, marker, DEPTH)), is_hole)


@pytest.mark.parametrize("far", [255, 1000, 65_535])
@pytest.mark.parametrize(
    "gaps",
    [(ROWS % 10 < 3) & (COLS % 10 < 3), (ROWS % 4 == 0) & (COLS % 4 == 0), COLS % 4 == 0],
    ids=["windows", "foliage", "slits"],
)
def test_a_far_plane_also_shows_through_gaps(gaps, far):
    is_object, gaps = (ROWS >= 20) & (COLS >= 20), gaps & (ROWS >= 30) & (COLS >= 30)
    depth = np.where(is_object & ~gaps, 50 + ROWS // 4 + COLS // 4, far)
    np.testing.assert_array_equal(find_holes(depth), gaps)


@pytest.mark.parametrize("has_texture", [False, True])
def test_semi_dense_depth_has_no_far_plane(has_texture):
    is_band = (ROWS % 40 // 8 == 2) | (COLS % 40 // 8 == 2)
    is_patch = has_texture & (ROWS > 55) & (COLS > 55)
    is_measured = (is_band | is_patch) & ((ROWS % 40 != 17) | (COLS % 10 > 0))
    np.testing.assert_array_equal(find_holes(np.where(is_measured, 20 * DEPTH, 65_535)), ~is_measured)


def test_the_end_of_a_range_is_a_hole_despite_blur_and_outliers():
    is_dot = (ROWS > 50) & (ROWS % 30 < 7) & (COLS % 30 < 7)
    blurred = gaussian_filter(np.where(SKY | is_dot, 65_535.0, DEPTH), 0.7, radius=2)
    assert find_holes(blurred)[SKY].all()
    depth = np.where(SKY | THIN, 65_535.0, DEPTH)
    depth[100, 100:110] = 300
    np.testing.assert_array_equal(find_holes(depth), SKY | THIN)


def test_a_clean_sky_with_a_jagged_outline_is_a_surface():
    is_sky = np.random.default_rng(0).integers(28, 32, SHAPE[1]) > ROWS
    assert not find_holes(np.where(is_sky, 0, DEPTH)).any()


def test_a_small_blob_is_a_hole_at_a_low_resolution():
    depth = DEPTH[::2, ::2].copy()
    depth[5:13, 5:15] = 0
    assert find_holes(depth)[10:26, 10:30].all()


def test_the_ground_between_crowded_objects_is_a_surface():
    is_object = (ROWS % 12 < 8) & (COLS % 12 < 8)
    assert not find_holes(np.where(is_object, DEPTH, 0)).any()


@pytest.mark.parametrize(
    "blur", [lambda v: zoom(v[::2, ::2], 2, order=1), lambda v: gaussian_filter(v, 0.7, radius=2)]
)
def test_a_hole_includes_its_soft_edge(blur):
    fitted = fit_extra(blur(np.where(SKY | SHADOW, 0.0, DEPTH)), SHAPE, missing=None)[..., 0]
    assert np.isnan(fitted[SHADOW]).all()
    assert np.nanmin(fitted[40:]) > 55
    assert not np.isnan(fitted[SKY]).any()


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(255 * THIN, id="mask"),
        pytest.param(np.rint(gaussian_filter(255.0 * ~SPOTS, 0.7)), id="soft mask"),
        pytest.param(np.rint(gaussian_filter(255.0 * ((ROWS + COLS) % 20 < 2), 1)), id="edges"),
        pytest.param(np.where(THIN, 0, 1 + COLS // 40), id="classes"),
        pytest.param(np.where(SPOTS, 20, DEPTH), id="small flat objects"),
        pytest.param(gaussian_filter(DEPTH / 3 + 400 * SPOTS, 1).clip(0, 255), id="saturated objects"),
        pytest.param(RNG.normal(30 * DISK - 1, 1).clip(0), id="dark band"),
        pytest.param(RNG.poisson(0.5 + 100 * DISK), id="counts"),
        pytest.param((np.hypot(ROWS - 60, COLS - 80) - 5).clip(0), id="clipped slope"),
        pytest.param(np.zeros(SHAPE), id="constant"),
    ],
)
def test_measured_extremes_are_kept(values):
    assert not find_holes(values).any()


def test_pixels_outside_the_mask_do_not_decide():
    values, inside = np.where(THIN, 65_535.0, DEPTH), COLS < 120
    values[~inside] = RNG.uniform(-1e6, 1e6, (~inside).sum())
    picture = Segmenter.from_checkpoint().prepare(np.zeros(SHAPE, np.uint8), extra=values, mask=inside)
    np.testing.assert_array_equal(np.isnan(picture.extra[..., 0]), THIN | ~inside)


def test_the_decision_is_logged_once(caplog):
    logged.clear()
    with caplog.at_level(logging.INFO):
        for _ in range(2):
            find_holes(np.where(SKY | SHADOW, 65.535, DEPTH / 50))
    (message,) = caplog.messages
    assert all(part in message for part in ("value 65.535,", "(25.0 %", "(1.8 %)", "`extra_missing`"))


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "sky"), [(np.float32(DEPTH / 50), 1000), (np.uint8(9000 / DEPTH), 0)])
def test_a_sky_may_appear_late_in_a_video(depth, sky):
    tracker, image = Tracker(Segmenter.from_checkpoint(), 12), RNG.normal(128, 6, SHAPE).astype(np.uint8)
    still = np.zeros((*SHAPE, 2), np.float32)
    for height in (0, 4, 20, 45):
        extra = np.where(height > ROWS, sky, depth)
        regions = tracker(image, flow=(still, still) if height else None, extra=extra).superpixels
        found = (regions.mean_of(DISK) > 0.5)[regions.labels]
        assert (found & DISK).sum() / (found | DISK).sum() > 0.9
