"""Single channels that were saved as color images."""

import io

import numpy as np
import pytest
from PIL import Image
from skimage.data import astronaut

from lib.pipeline.preprocessing.false_color import collapse_gray, is_color_mapped

ROWS, COLS = np.mgrid[:96, :128]
DEPTH = (ROWS + COLS / 4 + 80 * (np.hypot(ROWS - 45, COLS - 60) < 25)) / 170


def as_jpeg(image):
    buffer = io.BytesIO()
    Image.fromarray(image).save(buffer, "JPEG")
    return np.asarray(Image.open(buffer))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["turbo", "inferno", "jet", "Spectral", "viridis", "magma"])
def test_color_maps_are_recognized(name):
    colormap = pytest.importorskip("matplotlib").colormaps[name]
    rgba = colormap(DEPTH, bytes=True)
    for values in (rgba, as_jpeg(rgba[..., :3]), colormap(DEPTH)[..., :3]):
        assert is_color_mapped(values)


def test_multi_channel_data_is_neither_gray_nor_color_mapped():
    angle = np.pi * COLS / 128
    cylinder = np.dstack([np.cos(angle), 0 * angle, np.sin(angle)])
    coordinates = np.dstack([ROWS / 96, COLS / 128, DEPTH])
    normal_map = np.uint8(127.5 * cylinder + 127.5)
    for values in (cylinder, normal_map, as_jpeg(normal_map), coordinates, coordinates / 1000, astronaut()):
        assert not is_color_mapped(values)
        assert collapse_gray(values) is values


def test_gray_keeps_its_holes():
    depth = np.where(ROWS < 9, np.nan, DEPTH)
    for channels in ([depth, depth, depth], [depth, depth, depth, ROWS >= 9]):
        np.testing.assert_array_equal(collapse_gray(np.dstack(channels)), depth[..., None])
    assert collapse_gray(np.dstack([depth, depth, depth, COLS])).shape[2] == 4
