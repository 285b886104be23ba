"""Depth and flow are fitted to their image, and markers of missing values are recognized."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch

from lib.pipeline.preprocessing.flow import check_flow, check_flow_channels
from lib.pipeline.preprocessing.holes import reject_markers
from lib.pipeline.preprocessing.resampling import fit_extra
from lib.runtime.errors import InputError
from lib.runtime.notices import logged

SHAPE = (72, 128)


@pytest.fixture(autouse=True)
def _new_run():
    logged.clear()


@pytest.mark.parametrize("size", [(50, 96), (38, 38), (76, 128), (72, 120)])
def test_maps_of_another_aspect_ratio_are_rejected(size):
    with pytest.raises(InputError, match="another aspect ratio; if it shows the whole image, resize it"):
        fit_extra(np.ones((1, 1, *size), np.float32), SHAPE)
    with pytest.raises(InputError, match="another aspect ratio"):
        check_flow(torch.ones(1, 1, 2, *size), SHAPE)


@pytest.mark.parametrize(
    ("shape", "message"),
    [
        ((64, 36), "rotate it like the image"),
        ((72, 72), "if it shows the whole image, resize it to 128x72; if it was cropped"),
        ((500, 3), "another aspect ratio"),
        (
            (2, 1, *SHAPE),
            r"shape \(H, W\), \(H, W, C\) or \(C, H, W\), got float64 of shape \(2, 1, 72, 128\)",
        ),
    ],
)
def test_maps_that_cannot_be_aligned(shape, message):
    with pytest.raises(InputError, match=message):
        fit_extra(np.ones(shape), SHAPE)


def test_two_resolutions_of_raft_are_not_two_directions(caplog):
    with pytest.raises(InputError, match=r"16x9 and 128x72, not \(forward, backward\); .* pass only flow_up"):
        check_flow((torch.zeros(1, 2, 9, 16), torch.zeros(1, 2, *SHAPE)), SHAPE)
    check_flow((torch.zeros(1, 2, 36, 64), torch.zeros(1, 2, *SHAPE)), SHAPE)
    assert "check that `flow` holds two directions" in caplog.text


@pytest.mark.parametrize("factor", [1, 2])
def test_unknown_flow_is_missing_and_does_not_spread(factor):
    flow = np.ones((72 // factor, 128 // factor, 2), np.float32)
    flow[:10, :10, 0] = 1e10
    for fitted in (
        check_flow(flow, SHAPE),
        check_flow_channels(np.tile(flow, 2).transpose(2, 0, 1)[None], SHAPE),
    ):
        assert np.isnan(fitted[5, 5]).all()
        assert np.nanmax(np.abs(fitted)) == pytest.approx(factor)
    assert flow[0, 0, 0] == 1e10


RNG = np.random.default_rng(0)
DEPTH = np.exp(RNG.uniform(np.log(0.3), np.log(300), SHAPE))
CHANCE = RNG.random(SHAPE)


@pytest.mark.parametrize(
    ("values", "marker"),
    [
        (np.where(CHANCE < 0.1, 0, DEPTH), "0"),
        (np.where(CHANCE < 0.9, 0, RNG.integers(1, 255, SHAPE)), "0"),
        (np.where(CHANCE < 0.1, 0, np.where(CHANCE > 0.99, 65535, 900 + 1100 * (DEPTH > 5))), "0"),
        (np.where(CHANCE < 0.1, -1, DEPTH), "-1"),
        (np.where(CHANCE < 0.1, -1, RNG.integers(0, 64, SHAPE)), "-1"),
        (np.where(CHANCE < 0.1, -9999, DEPTH - 50), "-9999"),
        (np.where(CHANCE < 0.1, 65535, DEPTH), "65535"),
        (np.where(CHANCE < 0.1, 65535, 1500 + 30 * DEPTH), "65535"),
        (np.where(CHANCE < 0.1, 2047, 400 + 2 * DEPTH), "2047"),
        (np.where(CHANCE < 0.1, 255, np.rint(1 + DEPTH / 2)), "255"),
        (np.rint(1 + DEPTH).clip(0, 255), None),
        (RNG.integers(0, 256, SHAPE), None),
        (RNG.integers(-1, 40, SHAPE), None),
        (RNG.normal(1, 1, SHAPE).clip(0), None),
        (CHANCE < 0.1, None),
        (np.where(CHANCE < 0.1, 65535, 1500 + 30 * DEPTH) / 1000, "65.535"),
        (np.where(CHANCE < 0.1, 65535, 1500 + 30 * DEPTH) / 512, "127.99805"),
        (np.where(CHANCE < 0.1, 255, np.rint(1 + DEPTH / 2)) / 255, "1"),
        (np.where(CHANCE < 0.9, 255, RNG.integers(1, 255, SHAPE)) / 25, "10.2"),
        (np.select([CHANCE < 0.1, CHANCE < 0.4], [128, 4], 22), "128"),
        (np.select([CHANCE < 0.1, CHANCE < 0.4], [1, 2], 5), None),  # flat surfaces
        (100 / (3 + np.indices(SHAPE)[0]), None),  # the ground, up to the horizon
        ((1 + DEPTH).clip(0, 80), None),
        (RNG.integers(0, 4, SHAPE), None),  # classes
        (np.where(CHANCE < 0.5, 0, RNG.integers(250, 256, SHAPE)), None),  # a mask in JPEG
        (RNG.normal(-1, 1, SHAPE).clip(0), None),  # a dark band
        ((np.indices(SHAPE)[1] - 90).clip(0), None),  # a saliency map
        (np.where(np.indices(SHAPE)[1] < 30, 2 + CHANCE / 10, 6), None),  # an object before a flat wall
    ],
)
def test_markers_of_holes(values, marker):
    with pytest.raises(InputError, match=f"set `extra_missing` to {marker};") if marker else nullcontext():
        reject_markers(values[..., None].astype(np.float32), "depth")


@pytest.mark.parametrize("dtype", [np.uint16, np.int32])
def test_only_zeros_that_lie_apart_in_16_bits_are_holes(dtype):
    depth = np.where(CHANCE < 0.1, 0, 500 + 10 * DEPTH).astype(dtype)
    np.testing.assert_array_equal(np.isnan(fit_extra(depth, SHAPE)[..., 0]), depth == 0)
    assert not np.isnan(fit_extra(depth, SHAPE, missing=-1)).any()
    for measured in (RNG.poisson(0.5, SHAPE), RNG.integers(0, 4, SHAPE), 65535 * (CHANCE < 0.1)):
        assert not np.isnan(fit_extra(measured.astype(dtype), SHAPE)).any()
