"""Every path of inference uses the fusion network of `fast_flow`, and nothing gates it."""

from collections import Counter
from functools import cache

import numpy as np
import pytest
import torch

from lib.checkpoints.weights import load_model
from lib.pipeline.encoding import strips
from lib.pipeline.merging.merge_tree import merge_graph
from lib.training.build_models import build_channel_composite
from ssn_superpixels import InputError, Segmenter, Tracker

load = cache(Segmenter.from_checkpoint)


def make_scene(shape=(256, 320), radius=0.2):
    """Return gray noise, the flow of a disk that it does not show, and the mask of the disk."""
    rows, cols = np.indices(shape)
    disk = np.hypot(rows - 0.45 * shape[0], cols - 0.4 * shape[1]) < radius * shape[0]
    flow = np.where(disk[..., None], (6, 2), (-1, 0)).astype(np.float32)
    return np.random.default_rng(0).normal(128, 6, (*shape, 3)).astype(np.uint8), flow, disk


IMAGE, FLOW, DISK = make_scene()


def best_iou(labels, mask=DISK):
    labels = labels + 1
    chosen = (np.bincount(labels.ravel(), mask.ravel()) > np.bincount(labels.ravel()) / 2)[labels]
    return (chosen & mask).sum() / (chosen | mask).sum()


@pytest.mark.slow
@pytest.mark.parametrize("reduce", [None, 1, 3, 4])
def test_any_resolution_finds_the_object(reduce):
    assert best_iou(load("fast", reduce=reduce)(IMAGE, 8).labels) < 0.75
    assert best_iou(load("fast_flow", reduce=reduce)(IMAGE, 8, flow=FLOW).labels) > 0.85


@pytest.mark.slow
def test_masks_levels_tracks_and_the_plain_clustering_find_it(device):
    segmenter = load("fast_flow", device=device)
    assert best_iou(segmenter(IMAGE, 40, flow=FLOW, mask=np.indices(DISK.shape)[0] > 9).at(6).labels) > 0.9
    assert best_iou(segmenter(IMAGE, 20, flow=FLOW, connected=False).labels) > 0.88
    tracker = Tracker(segmenter, 8)
    tracker(np.roll(IMAGE, 1, axis=1))
    assert best_iou(tracker(IMAGE, flow=(FLOW, -FLOW)).superpixels.labels) > 0.85


@pytest.mark.parametrize("shape", [(1, 9), (7, 5), (33, 47)])
def test_thumbnails(shape):
    image, flow, _ = make_scene(shape, radius=0.4)
    assert load("fast_flow")(image, 4, flow=flow).n_measured == 4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fast", "fast_flow"])
def test_strips_of_a_large_image_give_the_maps_of_the_whole_image(monkeypatch, name):
    image, flow, _ = make_scene((900, 72))
    segmenter = Segmenter.from_checkpoint(name, reduce=1)
    picture = segmenter.prepare(image, flow=flow)
    whole = segmenter.encode(picture, 50)
    monkeypatch.setattr(strips, "_DETECTOR_PIXELS", 0)
    in_strips = segmenter.encode(picture, 50)
    assert 0 < np.abs(in_strips.contours - whole.contours).max() < 0.01
    assert (in_strips.features - whole.features).abs().max() < 0.05 * whole.features.std()


@pytest.mark.slow
def test_a_large_image_is_tiled_for_the_feature_network(monkeypatch, tmp_path):
    monkeypatch.setattr(strips, "WHOLE_PIXELS", 0)
    monkeypatch.setattr(strips, "_STRIP_PIXELS", 0)
    assert best_iou(load("fast_flow", reduce=1)(IMAGE, 8, flow=FLOW, features_dir=tmp_path).labels) > 0.88


def test_each_network_runs_once():
    segmenter, calls = Segmenter.from_checkpoint("fast_flow"), Counter()
    networks = (
        segmenter.model.feature_extract_color,
        segmenter.model.contours.stages[0],
        segmenter.model.fusion,
    )
    for network in networks:
        network.register_forward_hook(lambda module, *_: calls.update([module]))
    segmenter(IMAGE, 8, flow=FLOW)
    assert calls == dict.fromkeys(networks, 1)


@pytest.mark.slow
def test_extra_weight_scales_both_outputs():
    full, half = (load("fast_flow", extra_weight=weight) for weight in (1, 0.5))
    full, half = (each.encode(each.prepare(IMAGE, flow=FLOW), 8) for each in (full, half))
    torch.testing.assert_close(half.features[:, 20:], full.features[:, 20:] / 2)
    np.testing.assert_allclose(half.extra_contours, full.extra_contours / 2)
    assert full.features[:, 20:].std() > 10
    graphs = [load("fast_flow").oversegment(maps, 8) for maps in (full, half)]
    assert np.ptp(graphs[1].embedding) == pytest.approx(np.ptp(graphs[0].embedding) / 2, rel=0.1)


@pytest.mark.slow
def test_no_information_gives_exactly_the_rgb_result():
    rgb, zoom = load("fast")(IMAGE, 8).labels, np.dstack(np.indices(DISK.shape)) / 50 + 3
    np.testing.assert_array_equal(load("fast_flow", extra_weight=0)(IMAGE, 8, flow=FLOW).labels, rgb)
    np.testing.assert_array_equal(load("fast_flow", reduce=2)(IMAGE, 8, flow=zoom).labels, rgb)
    fine = load("fast", reduce=1)(IMAGE, 8).labels
    np.testing.assert_array_equal(load("fast_flow")(IMAGE, 8, flow=zoom).labels, fine)
    model, scales, _, merging = build_channel_composite(load_model("fast"), 2)
    segmenter = Segmenter(model, scales, merging=merging)
    np.testing.assert_array_equal(
        segmenter(IMAGE, 8, extra=np.full((*DISK.shape, 2), (3, np.nan))).labels, rgb
    )
    with pytest.raises(InputError, match="reads 2 extra channels, but the image has 1"):
        segmenter(IMAGE, 8, extra=1.0 * DISK)


@pytest.mark.slow
def test_the_learned_features_end_with_the_embedding():
    regions = load("fast_flow")(IMAGE, 8, flow=FLOW, with_features=True)
    embedding = regions.pixel_features[regions.n_base_features :]
    assert embedding.shape == (4, *DISK.shape)
    assert np.linalg.norm(embedding[:, DISK].mean(axis=1) - embedding[:, ~DISK].mean(axis=1)) > 0.7
    assert load("fast_flow")(IMAGE, 8, flow=0 * FLOW, with_features=True).features.shape == (8, 19)


@pytest.mark.slow
def test_one_click_selects_a_long_moving_object_and_not_its_twin():
    bar, twin = np.zeros((2, *DISK.shape), bool)
    bar[50:90, 20:300], twin[170:210, 20:300] = True, True
    image = IMAGE.copy()
    image[50:90, 20:160, 2] += 60  # Color alone would select only one half of the bar.
    image[50:90, 160:300, 0] += 60
    image[twin] = image[bar]
    mask = load("fast_flow")(image, 100, flow=(bar | twin)[..., None] * np.float32([5, 0])).select([(70, 50)])
    assert (mask & bar).sum() / (mask | bar).sum() > 0.9


@pytest.mark.slow
def test_each_part_of_an_occluded_object_needs_its_own_click():
    bar, pole = np.zeros((2, *DISK.shape), bool)
    bar[100:150, 60:260], pole[:, 150:166] = True, True
    bar &= ~pole
    image = IMAGE.copy()
    image[bar, 0] += 60
    image[pole] = 40
    regions = load("fast_flow")(image, 100, flow=bar[..., None] * np.float32([5, 0]))
    assert not regions.select([(125, 100)])[:, 166:].any()
    mask = regions.select([(125, 100), (125, 210)])
    assert (mask & bar).sum() / (mask | bar).sum() > 0.9


@pytest.mark.slow
def test_a_click_on_a_still_object_selects_what_rgb_selects():
    image = IMAGE.copy()
    image[30:130, 230:280, 0] += 60
    image[130:220, 230:280, 2] += 60
    expected = load("fast")(image, 100).select([(80, 255)])
    mask = load("fast_flow")(image, 100, flow=FLOW).select([(80, 255)])
    assert expected.sum() == pytest.approx(100 * 50, rel=0.05)
    assert (mask & expected).sum() / (mask | expected).sum() > 0.95


@pytest.mark.slow
def test_the_boundary_weight_acts_on_region_merging():
    segmenter, graphs = Segmenter.from_checkpoint("fast_flow"), []
    for weight in (0.1, 1):  # With higher weights, most of the boundary map is clipped.
        segmenter.model.boundary_weight = weight
        maps = segmenter.encode(segmenter.prepare(IMAGE, flow=FLOW), 8)
        graphs.append(segmenter.oversegment(maps, 8))
    weak, strong = (merge_graph(graph).costs.sum() for graph in graphs)
    assert strong > 1.3 * weak


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fast_flow", "fast"])
def test_a_small_fast_object_keeps_its_flow_under_parallax(name):
    image, flow, disk = make_scene(radius=0.06)  # 0.9 % of the frame
    rows, cols = np.indices(disk.shape)
    flow[..., 0], flow[..., 1] = np.where(disk, 20, np.sin(cols / 30) * np.sin(rows / 35)), 0
    assert best_iou(load(name)(image, 50, flow=flow).labels, disk) > 0.7
    assert best_iou(load("fast")(image, 50).labels, disk) < 0.5


def test_a_small_moving_object_survives_among_few_superpixels():
    image, flow, _ = make_scene(radius=0.0)
    cross = np.zeros(image.shape[:2], bool)
    cross[112:122, 100:130] = cross[102:132, 110:120] = True  # 0.6 % of the frame
    flow[cross] = 6, 2
    assert best_iou(load("fast_flow")(image, 4, flow=flow).labels, cross) > 0.5


def test_segment_of_a_fusion_model_points_to_the_segmenter():
    model, scales, *_ = load_model("fast_flow")
    with pytest.raises(InputError, match="use `Segmenter"):
        model.segment(torch.zeros(1, 3, 20, 31), 4, scales)
