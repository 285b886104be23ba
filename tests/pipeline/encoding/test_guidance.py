"""Depth, other channels and optical flow guide the superpixels, in any unit and layout."""

import logging

import numpy as np
import pytest
import torch

from built_models import weights_of
from lib.checkpoints.weights import load_model, shipped_weights
from lib.pipeline.encoding.motion import remove_camera_motion
from lib.runtime import notices
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from lib.video.tracking import Tracker
from model import CompositeSSNModel

ROWS, COLS = np.mgrid[:96, :136]
DISC = np.hypot(ROWS - 45, COLS - 70) < 27  # invisible in the image
IMAGE = np.random.default_rng(0).normal(128, 6, (96, 136, 3)).astype(np.uint8)
DEPTH = np.where(DISC, 1.5 + COLS / 900, 4 - ROWS / 96).astype(np.float32)  # meters
FLOW = np.where(DISC[..., None], (5, 1), (-2, 0)).astype(np.float32)  # (dx, dy); the camera pans


def load(name="base_with_detector", **options):
    return Segmenter.from_checkpoint(weights_of(name), **options)


def disc_iou(labels, disc=DISC):
    labels = labels + 1
    chosen = (np.bincount(labels.ravel(), disc.ravel()) > np.bincount(labels.ravel()) / 2)[labels]
    return (chosen & disc).sum() / (chosen | disc).sum()


@pytest.fixture(scope="module")
def segmenter():
    return load()


@pytest.fixture(scope="module")
def flow_segmenter():
    return load("fast_flow")


@pytest.fixture
def warnings(caplog):
    notices.logged.clear()
    caplog.set_level(logging.WARNING)
    return caplog


@pytest.mark.parametrize("name", ["fast", "base_with_detector", "base"])
def test_depth_finds_what_rgb_does_not_show(name, device):
    segmenter = load(name, device=device)
    assert disc_iou(segmenter(IMAGE, 12).labels) < 0.85
    assert disc_iou(segmenter(IMAGE, 12, extra=DEPTH).labels) > (0.93 if name == "base" else 0.97)


@pytest.mark.slow
@pytest.mark.parametrize(
    "same",
    [1000 * DEPTH, 1 / DEPTH, DEPTH[..., None], DEPTH[None], np.dstack([DEPTH] * 3), torch.tensor(DEPTH)],
    ids=["millimeters", "inverse", "channels_last", "channels_first", "gray", "tensor"],
)
def test_unit_and_layout_do_not_matter(segmenter, same):
    expected, found = (segmenter(IMAGE, 12, extra=each).labels for each in (DEPTH, same))
    assert np.mean((np.diff(expected) != 0) == (np.diff(found) != 0)) > 0.96
    assert disc_iou(found) > 0.97


@pytest.mark.slow
def test_depth_guides_every_path(segmenter):
    mask, within = ROWS > 5, (COLS > 120).astype(int)
    regions = segmenter(IMAGE, 30, extra=DEPTH, mask=mask, within=within)
    assert disc_iou(regions.at(8).labels) > 0.95
    clicked = regions.select((45, 70))
    assert (clicked & DISC).sum() / (clicked | DISC).sum() > 0.9
    assert disc_iou(load(reduce=2)(IMAGE, 12, extra=DEPTH).labels) > 0.9
    assert disc_iou(segmenter(IMAGE, 12, extra=DEPTH[1::4, 1::4]).labels) > 0.85
    (batched,) = segmenter.segment_batch(np.moveaxis(IMAGE, -1, 0)[None], 12, extra=DEPTH[None, None])
    np.testing.assert_array_equal(batched.labels, segmenter(IMAGE, 12, extra=DEPTH).labels)


@pytest.mark.parametrize("value", [2.0, np.nan, np.random.default_rng(1).random((96, 136))])
def test_useless_channels_give_the_rgb_result(segmenter, value):
    labels = segmenter(IMAGE, 12, extra=np.full(DISC.shape, value)).labels
    np.testing.assert_array_equal(labels, segmenter(IMAGE, 12).labels)


def test_weight_of_zero_gives_the_rgb_result(segmenter):
    expected = segmenter(IMAGE, 12).labels
    np.testing.assert_array_equal(load(extra_weight=0)(IMAGE, 12, extra=DEPTH).labels, expected)
    np.testing.assert_array_equal(load("gated_flow", extra_weight=0)(IMAGE, 12, flow=FLOW).labels, expected)


def test_holes_are_not_boundaries(segmenter, warnings):
    wall = 4 - ROWS / 96
    with_zeros = np.where(DISC, 0, wall)
    expected = segmenter(IMAGE, 12, extra=np.where(DISC, np.nan, wall)).labels
    assert disc_iou(expected) < 0.85
    np.testing.assert_array_equal(load(extra_missing=0)(IMAGE, 12, extra=with_zeros).labels, expected)
    np.testing.assert_array_equal(
        segmenter(IMAGE, 12, extra=np.ma.masked_equal(with_zeros, 0)).labels, expected
    )
    assert "extra_missing" not in warnings.text
    assert disc_iou(segmenter(IMAGE, 12, extra=with_zeros).labels) > 0.95  # By default, it is a surface.


@pytest.mark.parametrize(("factor", "warns"), [(1, False), (1000, True), (0.001, True)])
def test_standardizing_model_warns_of_another_unit(warnings, factor, warns):
    base = load_model(shipped_weights("base"))
    scales = base.scales._replace(extra_scale=1.0, extra_mean=[3.0], extra_std=[1.0], extra_name="depth")
    Segmenter(CompositeSSNModel.on_top_of(base.model, n_extra_channels=1), scales).prepare(
        IMAGE, extra=factor * DEPTH
    )
    assert ("far outside" in warnings.text) == warns


@pytest.mark.parametrize("name", ["fast_flow", "fast", "gated_flow"])
def test_flow_finds_a_camouflaged_object(name, device):
    assert disc_iou(load(name, device=device)(IMAGE, 12, flow=FLOW).labels) > 0.85


@pytest.mark.slow
def test_layouts_of_flow_agree(flow_segmenter):
    expected = flow_segmenter(IMAGE, 12, flow=FLOW).labels
    raft = torch.tensor(FLOW).movedim(-1, 0)
    for same in (raft, raft[None], (FLOW, -FLOW), (None, -FLOW), (FLOW, 0 * FLOW)):
        np.testing.assert_array_equal(flow_segmenter(IMAGE, 12, flow=same).labels, expected)
    channels = np.dstack([FLOW[..., ::-1], -FLOW[..., ::-1]])
    np.testing.assert_array_equal(flow_segmenter(IMAGE, 12, extra=channels).labels, expected)


def test_padded_and_smaller_flow_fit_the_frame(flow_segmenter):
    padded = flow_segmenter.prepare(IMAGE[2:-2, 1:-2], flow=FLOW).flow
    np.testing.assert_array_equal(padded[..., 1::-1], FLOW[2:-2, 1:-2])
    enlarged = flow_segmenter.prepare(IMAGE, flow=FLOW[::2, ::2] / 2).flow
    np.testing.assert_allclose(enlarged[45, 70], [1, 5, -1, -5])


def test_motion_of_a_plane_is_removed():
    y, x = np.mgrid[-1:1:120j, -1:1:214j]
    flow = np.dstack([2 * x * y + y, 2 * x * x - 3]).astype(np.float32)
    assert np.abs(remove_camera_motion(flow)).max() < 0.01


def test_close_up_is_not_taken_for_the_background():
    y, x = np.mgrid[-1:1:120j, -1:1:214j]
    is_object = np.hypot(y, x) < 0.7  # 38 % of the frame
    flow = np.dstack([0 * y, np.where(is_object, 0, 4)]).astype(np.float32)  # The camera follows the object.
    speeds = np.linalg.norm(remove_camera_motion(flow), axis=2)
    np.testing.assert_allclose(speeds, 4.0 * is_object, atol=0.1)


def test_camera_motion_alone_gives_the_rgb_result(flow_segmenter):
    zoom = np.dstack([COLS - 60, ROWS - 40]).astype(np.float32) / 20 + 3
    assert np.abs(remove_camera_motion(zoom)).max() < 1e-3
    np.testing.assert_array_equal(flow_segmenter(IMAGE, 12, flow=zoom).labels, load("fast")(IMAGE, 12).labels)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "needs optical flow"),
        ({"extra": FLOW}, r"pass the adjacent frames as `neighbors`, \(dx, dy\) as `flow`"),
        ({"flow": DEPTH}, r"as \(H, W, 2\) or \(2, H, W\)"),
        ({"flow": [FLOW] * 12}, "pass the last entry"),
        ({"flow": FLOW, "extra": DEPTH.T}, "rotate it like the image"),
    ],
)
def test_wrong_layouts_are_named(flow_segmenter, options, message):
    with pytest.raises(InputError, match=message):
        flow_segmenter(IMAGE, 12, **options)


def test_tracker_takes_inputs_as_the_segmenter_does():
    segmenter, depth = load(extra_missing=0), np.where(ROWS < 9, 0, DEPTH)
    tracker, still = Tracker(segmenter, [12]), np.zeros((96, 136, 2), np.float16)
    first = tracker(IMAGE, extra=depth)
    np.testing.assert_array_equal(first.superpixels.labels, segmenter(IMAGE, 12, extra=depth).labels)
    assert disc_iou(tracker(IMAGE, flow=(still, still), extra=depth).labels) > 0.97
