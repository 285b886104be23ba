"""Depth and flow are fitted to their image."""

import numpy as np
import pytest
import torch

from lib.pipeline.preprocessing.flow import check_flow, check_flow_channels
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
