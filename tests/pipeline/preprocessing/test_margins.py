"""A constant margin does not take the contrast of the scene, in whole images, tiles and videos."""

from dataclasses import replace

import numpy as np
import pytest
from skimage.data import astronaut

from lib.pipeline.preprocessing.contrast import VideoContrast, join_contrasts, measure_contrast
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.scaling import scale_image, to_uint8

ROWS, COLS = np.indices((96, 160))
CELLS = np.hypot(ROWS % 32 - 16, COLS % 32 - 16) < 8
SCENE = 6 * CELLS + np.random.default_rng(0).normal(0, 1, CELLS.shape)


def scale(image):
    return to_uint8(scale_image(accept_image(image)))[..., 0].astype(int)


def contrast_of(scaled, inside):
    return np.median(scaled[CELLS & inside]) - np.median(scaled[~CELLS & inside])


@pytest.mark.parametrize(
    "is_margin",
    [COLS < 2, COLS < 40, COLS < 128, np.hypot(ROWS / 48 - 1, COLS / 80 - 1) > 1],
    ids=["thin", "wide", "most pixels", "corners"],
)
@pytest.mark.parametrize(
    ("dtype", "unit", "offset", "margin"),
    [
        ("uint8", 1, 8, 255),
        ("uint8", 1, 200, 0),
        ("uint16", 50, 500, 65_535),
        ("uint16", 50, 30_000, 0),
        ("int16", 20, 0, -3024),
        ("float32", 0.002, 0.05, 1),
    ],
)
def test_a_margin_does_not_hide_the_scene(caplog, is_margin, dtype, unit, offset, margin):
    scaled = scale(np.where(is_margin, margin, offset + unit * SCENE).astype(dtype))
    assert contrast_of(scaled, ~is_margin) > 40
    assert "constant area" not in caplog.text


def test_there_may_be_a_margin_at_each_end():
    image = np.uint8(np.select([COLS < 20, COLS > 140], [0, 255], 120 + SCENE))
    assert contrast_of(scale(image), (COLS >= 20) & (COLS <= 140)) > 40


def test_the_boundary_of_a_margin_remains_an_edge():
    levels = scale(np.uint8([0, 100, 140, 255]).repeat(40)[COLS])[0, ::40]
    assert np.diff(levels).min() > 32


def test_an_image_of_ordinary_contrast_keeps_its_values_inside_a_margin():
    image = np.pad(astronaut()[::4, ::4] // 2, ((20, 20), (0, 0), (0, 0)), constant_values=255)
    np.testing.assert_array_equal(scale_image(accept_image(image)), image)


def test_tiles_may_lie_partly_or_entirely_in_a_margin():
    # The fourth tile has so little of the scene that its sample misses it.
    margins = COLS < 0, COLS < 80, COLS < 155, ROWS < 95, COLS >= 0
    tiles = [accept_image(np.uint8(np.where(each, 255, 8 + SCENE))) for each in margins]
    contrast = join_contrasts(map(measure_contrast, tiles))
    first, *_, last = (scale_image(replace(tile, contrast=contrast))[..., 0] for tile in tiles)
    assert contrast_of(first, COLS >= 0) > 40
    assert last.min() == 255


@pytest.mark.parametrize("margin_width", [0, 30])
@pytest.mark.parametrize(
    ("area", "level"),
    [(ROWS < 20, 200), (ROWS < 20, 200 + SCENE), (ROWS >= 0, 255), (ROWS >= 0, 200 + SCENE)],
    ids=["constant lamp", "lamp", "white frame", "bright frame"],
)
def test_a_flash_affects_no_other_frame(margin_width, area, level):
    dark, flash = (
        accept_image(np.uint8(np.where(margin_width > COLS, 255, scene)))
        for scene in (8 + SCENE, np.where(area, level, 8 + SCENE))
    )
    video = VideoContrast()
    before, _, *after = (scale_image(video.update(frame)) for frame in (dark, flash, dark, dark, dark))
    for frame in after:
        np.testing.assert_array_equal(frame, before)


@pytest.mark.parametrize(("dtype", "unit"), [("uint8", 1), ("uint16", 257), ("float32", 1 / 255)])
@pytest.mark.parametrize(("shot", "card", "logo"), [(8, 255, 150), (8, 120, 220), (200, 0, 90)])
def test_a_plain_frame_after_a_shot_of_low_contrast_keeps_its_object(dtype, unit, shot, card, logo):
    is_logo, video = np.hypot(ROWS - 40, COLS - 70) < 9, VideoContrast()
    scene, plain = (
        accept_image((unit * each).astype(dtype)) for each in (shot + SCENE, np.where(is_logo, logo, card))
    )
    for frame in (scene, scene, scene):
        video.update(frame)
    for frame in (plain, plain, plain):
        scaled = to_uint8(scale_image(video.update(frame)))
        assert abs(scaled[is_logo].mean() - scaled[~is_logo].mean()) > 30
