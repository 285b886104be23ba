"""The networks find no boundary along the border of an image, whatever its size."""

from functools import cache

import numpy as np
import pytest

from lib.pipeline.encoding import strips
from ssn_superpixels import Segmenter

load = cache(Segmenter.from_checkpoint)


def make_sky(height, width):
    """Return a smooth image, and the flow of a small object in its top left corner."""
    sky = np.linspace((90, 140, 220), (170, 195, 235), height)[:, None] + np.zeros((height, width, 3))
    flow = np.zeros((height, width, 2), np.float32)
    flow[8:24, 8:24] = 3
    return (sky + np.random.default_rng(0).normal(0, 2, sky.shape)).astype(np.uint8), flow


def strongest_line(maps):
    """Return the highest mean boundary probability among the last rows and the last columns."""
    found = [each for each in (maps.contours, maps.predicted_boundaries) if each is not None]
    return max(side[-3:].mean(axis=1).max() for each in found for side in (each, each.T))


@pytest.mark.slow
@pytest.mark.parametrize("reduce", [None, 2])
@pytest.mark.parametrize("name", ["fast", "fast_flow"])
def test_sixteen_consecutive_heights_and_widths(name, reduce):
    segmenter = load(name, reduce=reduce)
    for offset in range(16):
        image, flow = make_sky(80 + offset, 111 - offset)
        picture = segmenter.prepare(image, flow=flow if name == "fast_flow" else None)
        assert strongest_line(segmenter.encode(picture, 12)) < 0.1, image.shape


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fast", "fast_flow"])
def test_the_last_strip_and_the_window_of_a_mask(name, monkeypatch):
    image, flow = make_sky(481, 97)
    segmenter, inputs = load(name, reduce=None), {"flow": flow} if name == "fast_flow" else {}
    mask = np.zeros(image.shape[:2], bool)
    mask[:145, :10] = True
    assert strongest_line(segmenter.encode(segmenter.prepare(image, mask=mask, **inputs), 6)) < 0.1

    whole = segmenter.encode(segmenter.prepare(image, **inputs), 12)
    for constant in ("WHOLE_PIXELS", "_STRIP_PIXELS", "_DETECTOR_PIXELS"):
        monkeypatch.setattr(strips, constant, 1000)
    in_strips = segmenter.encode(segmenter.prepare(image, **inputs), 12)
    assert strongest_line(in_strips) < 0.1
    np.testing.assert_allclose(in_strips.features[:, :20], whole.features[:, :20], atol=1e-2)
