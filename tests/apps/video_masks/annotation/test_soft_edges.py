"""A mask in color loses the antialiasing of a brush, but no painted line."""

import numpy as np
import pytest
from PIL import Image, ImageDraw

from lib.apps.video_masks.annotation.mask_reader import MaskReader
from lib.runtime.errors import InputError

RED, GREEN = (128, 0, 0), (0, 128, 0)
LINES = {
    "apart": [(50, 50), (90, 50)],
    "slanted": [(45, 58), (92, 40)],
    "attached": [(30, 20), (90, 20)],
    "across": [(2, 30), (60, 22)],
}


def paint(line=None, color=None, *, scale=1):
    """Return two objects that touch, and a line of 2 pixels. A `scale` above 1 antialiases them."""
    image = Image.new("RGB", (96 * scale, 64 * scale))
    draw = ImageDraw.Draw(image)
    draw.ellipse(np.multiply((8, 24, 32, 56), scale).tolist(), GREEN)
    draw.ellipse(np.multiply((6, 6, 34, 36), scale).tolist(), RED)
    if line:
        draw.line(np.multiply(line, scale).ravel().tolist(), color, 2 * scale)
    return image.reduce(scale)


def read(image, file):
    image.save(file)
    return MaskReader((64, 96), {1: 0x800000, 2: 0x008000}, 2).read(file)


@pytest.mark.parametrize("color", [(0, 200, 255), (255, 255, 255), (64, 0, 0), (3, 3, 3)])
@pytest.mark.parametrize("line", LINES)
def test_a_thin_line_of_a_new_color_is_an_object(line, color, tmp_path):
    image = paint(LINES[line], color)
    mask, is_line = read(image, tmp_path / "mask.png"), (np.asarray(image) == color).all(axis=2)
    assert len(np.unique(mask)) == 4
    np.testing.assert_array_equal(mask > 2, is_line)


@pytest.mark.parametrize(("color", "labels"), [((0, 200, 255), [0, 1, 2, 3]), (RED, [0, 1, 2])])
@pytest.mark.parametrize("line", LINES)
def test_an_antialiased_line_is_one_object(line, color, labels, tmp_path):
    mask = read(paint(LINES[line], color, scale=8), tmp_path / "mask.png")
    is_covered = np.asarray(paint(LINES[line], "white", scale=8))[..., 2] > 180
    assert np.unique(mask).tolist() == labels
    assert np.unique(mask[is_covered]).tolist() == [1 if color == RED else 3]


def test_lines_that_cross_are_two_objects(tmp_path):
    image = paint(LINES["apart"], (0, 200, 255))
    ImageDraw.Draw(image).line([(70, 5), (70, 60)], (255, 255, 0))
    assert sorted(read(image, tmp_path / "mask.png")[[50, 10], [55, 70]]) == [3, 4]


def test_noise_is_rejected(tmp_path):
    pixels = np.array(paint())
    pixels[40:60, 50:90] = np.random.default_rng(0).integers(0, 256, (20, 40, 3))
    with pytest.raises(InputError, match=r"mask\.png.*many new colors"):
        read(Image.fromarray(pixels), tmp_path / "mask.png")
