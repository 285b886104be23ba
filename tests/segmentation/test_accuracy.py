"""Scores of the pretrained models on a real image, a depth scene and the demo clip.

A change of the method or of a checkpoint moves these scores. If it is intended, confirm it with the commands
in docs/results.md, and then update the expected values.
"""

from functools import cache

import numpy as np
import pytest
import torch
from PIL import Image
from scipy.ndimage import gaussian_filter
from skimage import data

from lib.checkpoints.composite_1_8.rank_descriptors import describe_ranks
from lib.cli import REPO_ROOT
from lib.metrics import score_label_maps
from lib.optflow.archive import FlowArchive
from lib.pipeline.encoding.motion import describe_flow
from ssn_superpixels import Segmenter, Tracker, estimate_flow

TOLERANCE = 0.004

load = cache(Segmenter.from_checkpoint)


def score(regions, metrics, gt_labels=None):
    annotations = [] if gt_labels is None else [gt_labels.astype(int)]
    (scores,) = score_label_maps([regions.labels], regions.image_rgb, annotations, metrics)
    values = scores.spixels | (scores.pairs[0] if annotations else {})
    return [float(values[name]) for name in metrics]


@cache
def read_clip():
    """Return the middle frame of the demo clip, its flow as (dx, dy), and the mask of the horse."""
    channels = FlowArchive(REPO_ROOT / "demo/optflow_dis_clip.h5").read_frame(1)
    frame, mask = (
        np.array(Image.open(REPO_ROOT / "demo" / name)) for name in ("clip/00001.jpg", "clip_mask.png")
    )
    return frame, (channels[..., 1::-1], channels[..., :1:-1]), mask > 0


def rider(idx):
    """Return a frame and its mask: a horse with fur moves in front of a still launch pad."""
    horse = ~data.horse()[::2, ::2]
    frame, mask = data.rocket()[100:400, 100:500].copy(), np.zeros((300, 400), bool)
    mask[60 : 60 + len(horse), 80 + 8 * idx : 80 + 8 * idx + horse.shape[1]] = horse
    frame[mask] = data.chelsea()[60 : 60 + len(horse), 100 : 100 + horse.shape[1]][horse]
    return frame, mask


@cache
def read_rider():
    """Return the second frame of `rider`, its flow, and the mask of the horse."""
    (previous, _), (frame, horse), (following, _) = map(rider, range(3))
    return frame, (estimate_flow(frame, following), estimate_flow(frame, previous)), horse


@pytest.mark.parametrize(("name", "expected"), [("fast", [0.895, 0.391]), ("base", [0.911, 0.290])])
def test_real_image(name, expected):
    found = score(load(name)(data.coffee(), 200), ["explained_variation", "compactness"])
    assert found == pytest.approx(expected, abs=TOLERANCE)


@pytest.mark.parametrize(("with_depth", "expected"), [(False, [0.960, 0.296]), (True, [0.977, 0.292])])
def test_depth_scene(with_depth, expected):
    image, _, disparity = (each[:400, 100:600] for each in data.stereo_motorcycle())
    layers = np.where(np.isfinite(disparity), np.digitize(disparity, [25, 40]), -1)
    regions = load("fast")(image, 100, extra=disparity if with_depth else None)
    assert score(regions, ["asa", "compactness"], layers) == pytest.approx(expected, abs=TOLERANCE)


@pytest.mark.parametrize(("name", "expected"), [("fast_flow", [0.918, 0.285]), ("fast", [0.897, 0.374])])
def test_demo_clip(name, expected):
    frame, flow, horse = read_clip()
    found = score(load(name)(frame, 100, flow=flow), ["mean_iou_foreground", "compactness"], horse)
    assert found == pytest.approx(expected, abs=2 * TOLERANCE)


def test_the_neighbors_sharpen_the_horse_of_the_demo_clip():
    frame, flow, horse = read_clip()
    neighbors = [np.array(Image.open(REPO_ROOT / f"demo/clip/0000{idx}.jpg")) for idx in (0, 2)]
    regions = load("fast_flow")(frame, 100, flow=flow, neighbors=neighbors)
    assert score(regions, ["mean_iou_foreground"], horse)[0] > 0.92


def test_the_learned_boundary_map_outlines_the_horse_and_is_limited():
    frame, flow, horse = read_rider()
    segmenter = load("fast_flow")
    maps = segmenter.encode(segmenter.prepare(frame, flow=flow), 100)
    blurred = gaussian_filter(horse.astype(float), 3)[:: maps.factor, :: maps.factor]
    is_near = abs(blurred - 0.5) < 0.3
    assert maps.extra_contours[is_near].mean() > 10 * maps.extra_contours[~is_near].mean()
    assert maps.extra_contours.max() == 1


@pytest.mark.slow
def test_flow_leaves_few_tiny_superpixels_and_helps_clicks():
    frame, flow, horse = read_rider()
    regions = load("fast_flow")(frame, 100, flow=flow)
    assert score(regions, ["tiny_fraction"])[0] < 0.15
    mask = regions.select([(125, 180), (85, 245), (125, 115)])
    assert (mask & horse).sum() / (mask | horse).sum() > 0.8


@pytest.mark.slow
def test_tracks_last_with_a_flow_model():
    tracker = Tracker(load("fast_flow"), 60)
    results = [tracker(rider(idx)[0]) for idx in range(4)]
    assert len(set(results[1].track_ids) & set(results[-1].track_ids)) >= 42
    assert score(results[-1].superpixels, ["tiny_fraction"])[0] < 0.15


def test_parallax_gives_the_rgb_result_without_training():
    """Patches at many depths move at many speeds, so that no motion belongs to the background."""
    frame, *_ = read_clip()
    speeds = gaussian_filter(np.random.default_rng(0).normal(size=frame.shape[:2]), 15)
    flow = np.dstack([8 * speeds / speeds.std(), 0 * speeds]).astype(np.float32)
    assert describe_flow(torch.from_numpy(np.dstack([flow, -flow]))[None]).reliability == 0
    np.testing.assert_array_equal(load("fast")(frame, 50, flow=flow).labels, load("fast")(frame, 50).labels)


def test_ranks_hide_the_blocks_of_an_upsampled_channel():
    ramp = np.add.outer(np.arange(12), np.arange(16)).repeat(8, axis=0).repeat(8, axis=1).astype(np.float32)
    ranks = describe_ranks(ramp[..., None], 1).channels[48, 40:80, 0]
    assert np.diff(ranks).max() < 2 * np.diff(ranks).mean()
