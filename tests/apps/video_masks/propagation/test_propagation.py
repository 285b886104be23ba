"""Masks of some frames are propagated to a whole video."""

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist
from skimage.data import astronaut, coffee

from benchmarks.benchmark_identities import MAX_STRAY, draw_clip
from lib.apps.video_masks.linking import LinkedVideo, default_flow
from lib.apps.video_masks.propagation.masks import measure_labels
from lib.apps.video_masks.propagation.memory import Memory
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.propagation.region_tensors import Links, Regions, to_tensor
from lib.apps.video_masks.regions import count_embedding
from lib.apps.video_masks.sources import accept_channels, accept_video
from lib.checkpoints.weights import add_contours, load_model
from lib.networks.detector import ContourNetwork
from lib.training.build_models import build_adapted_model
from scenes import make_clip, move_disks
from ssn_superpixels import InputError, Segmenter, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
FRAMES, MASKS = make_clip(9)


@pytest.fixture(scope="module")
def graph():
    return VideoGraph(SEGMENTER, FRAMES)


@pytest.fixture(scope="module")
def two_disks():
    frames, labels = move_disks([[(row, 20 + 4 * idx) for idx in range(9)] for row in (18, 50)], (68, 96))
    return VideoGraph(SEGMENTER, frames), labels


@pytest.fixture(scope="module")
def with_a_twin():
    frames, truth = draw_clip("twin enters", seed=2)
    return VideoGraph(SEGMENTER, frames, single_shot=True), truth


def worst_iou(found, expected):
    return ((found & expected).sum(axis=(1, 2)) / (found | expected).sum(axis=(1, 2))).min()


@pytest.mark.parametrize("keys", [[0], [4], [8], [7, 2, 3], range(9)])
def test_masks_spread_in_both_directions_without_the_model(graph, keys, caplog, monkeypatch):
    monkeypatch.setattr(SEGMENTER, "model", None)
    found = graph.propagate({idx: MASKS[idx] for idx in keys})
    assert found.dtype == bool
    assert worst_iou(found, MASKS) > 0.9
    np.testing.assert_array_equal(found[keys], MASKS[keys])
    assert not caplog.messages


@pytest.mark.parametrize("values", [np.uint16([0, 300]), np.int64([-7, 2**40]), np.uint8([255, 3])])
def test_any_labels_are_kept(graph, values):
    found = graph.propagate({0: values.take(MASKS[0])})
    assert (found.dtype, set(np.unique(found))) == (values.dtype, set(values))
    assert worst_iou(found == values[1], MASKS) > 0.9


def test_ignored_pixels_are_predicted(graph):
    half, stroke = np.uint8(MASKS[0]), np.full(MASKS[0].shape, 255, np.uint8)
    half[32:], stroke[2, :9] = 255, 0
    found = graph.propagate({0: half, 4: stroke, 6: np.full_like(half, 255)}, ignore_label=255)
    assert found.max() == 1
    assert worst_iou(found == 1, MASKS) > 0.9


def test_two_objects_of_one_color_keep_their_labels_when_they_cross():
    steps = range(17)
    frames, labels = move_disks(
        [[(40, 32 + 6 * idx) for idx in steps], [(54, 128 - 6 * idx) for idx in steps]]
    )
    found = VideoGraph(SEGMENTER, frames).propagate({0: labels[0]})
    for label in (1, 2):
        assert worst_iou(found[-3:] == label, labels[-3:] == label) > 0.8


@pytest.mark.slow
def test_an_object_that_leaves_does_not_jump_to_its_twin():
    steps = range(12)
    frames, labels = move_disks(
        [[(25, 130 + 6 * idx) for idx in steps], [(70, 70 + 4 * idx) for idx in steps]]
    )
    found = VideoGraph(SEGMENTER, frames).propagate({0: labels[0] == 1})
    assert worst_iou(found[:4], labels[:4] == 1) > 0.85
    assert not found[9:].any()


@pytest.mark.slow
def test_the_nearer_of_two_keyframes_that_disagree_wins(two_disks):
    graph, labels = two_disks
    swapped = np.uint8([0, 2, 1])[labels]
    found = graph.propagate({0: labels[0], 8: swapped[8]})
    for label in (1, 2):
        assert worst_iou(found[:3] == label, labels[:3] == label) > 0.85
        assert worst_iou(found[6:] == label, swapped[6:] == label) > 0.85


def link(frames, flow=None):
    """Return the regions of each frame."""
    video, settings = accept_video(frames, None), default_flow(SEGMENTER)
    files = accept_channels(frames, video, settings, flow, None)
    return LinkedVideo(SEGMENTER, video, files, settings, single_shot=True).frames


def test_the_context_tells_textures_of_one_mean_color_apart():
    rows, cols = np.indices((96, 192))
    (frame,) = link([np.uint8(40 + 180 * (np.where(cols < 96, rows, cols) // 4 % 2))])
    offsets = frame.factor * frame.centers[:, 1] - 96
    context, is_left = frame.context[abs(offsets) > 16].astype(float), offsets[abs(offsets) > 16] < 0
    means = np.stack([context[~is_left].mean(axis=0), context[is_left].mean(axis=0)])
    assert np.mean(cdist(context, means).argmin(axis=1) == is_left) > 0.95


def test_one_step_carries_labels_along_the_links():
    """Two equal disks swap their places. All features are hidden, so only the links tell them apart."""
    frames, labels = move_disks([[(26, 20), (38, 76)], [(26, 76), (38, 20)]], (64, 96))
    flow = np.float32([[0, 0], [56, 12], [-56, 12]])[labels]
    linked = link(frames, (flow[:1], -flow[1:]))
    previous, frame = (Regions.from_frame(each, count_embedding(linked)) for each in linked)
    hidden = "centers", "color", "embedding", "context", "incoming", "outgoing"
    previous, frame = (
        each._replace(**{name: 0 * getattr(each, name) for name in hidden}) for each in (previous, frame)
    )
    given, truth = (
        to_tensor(measure_labels(*each, 3).toarray()) for each in zip(linked, labels, strict=True)
    )
    references = Memory([(previous, given)], torch.arange(3) == 0).references()
    found = load_propagator()(frame, previous, Links.between(*linked), given, references)[-1]
    is_object = truth[:, 0] < 0.5
    assert (found[:, 1:].argmax(dim=1) == truth[:, 1:].argmax(dim=1))[is_object].float().mean() > 0.8


def make_segmenter(kind):
    loaded = load_model("fast")
    torch.manual_seed(0)
    if kind == "adapted":
        loaded = build_adapted_model(loaded)
    elif kind == "another detector":
        loaded = add_contours(loaded, ContourNetwork())
    else:
        return Segmenter.from_checkpoint(kind)
    return Segmenter(loaded.model.eval(), loaded.scales, merging=loaded.merging)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fast", "base", "adapted", "another detector"])
def test_other_models_propagate_too(kind):
    assert worst_iou(VideoGraph(make_segmenter(kind), FRAMES[:5]).propagate({2: MASKS[2]}), MASKS[:5]) > 0.85


def test_depth_carries_a_camouflaged_object():
    ground = make_clip(1, start=-50)[0][0]
    frames = [np.where(MASKS[idx, ..., None], np.roll(ground[::-1], 3 * idx, 1), ground) for idx in range(4)]
    graph = VideoGraph(Segmenter.from_checkpoint(reduce=2), frames, extra=5.0 - 3 * MASKS[:4])
    assert worst_iou(graph.propagate({0: MASKS[0]}), MASKS[:4]) > 0.85


def test_a_second_call_gives_equal_masks_also_under_autocast(graph):
    expected = graph.propagate({4: MASKS[4]})
    with torch.autocast("cpu", torch.bfloat16):
        np.testing.assert_array_equal(graph.propagate({4: MASKS[4]}), expected)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(0, 5), (8, 2)])
def test_a_partial_mask_adds_its_object(two_disks, keys, caplog):
    graph, labels = two_disks
    masks = {idx: labels[idx] * (labels[idx] == label) for label, idx in enumerate(keys, 1)}
    found = graph.propagate({**masks, 4: np.zeros_like(labels[4])}, partial=True)
    for label, idx in enumerate(keys, 1):
        assert worst_iou(found == label, labels == label) > 0.85
        np.testing.assert_array_equal(found[idx] == label, masks[idx] == label)
        assert set(np.unique(masks[idx])) == {0, label}  # The given arrays are not changed.
    (message,) = caplog.messages
    assert message.startswith("blank partial masks are ignored: frame 4;")


@pytest.fixture(scope="module")
def behind_a_post():
    """The first of two disks is hidden in the frames 5 to 7."""
    frames, labels = move_disks([[(row, 16 + 6 * idx) for idx in range(14)] for row in (18, 52)], (68, 112))
    frames[labels == 2] = 40, 200, 60
    frames[:, :35, 32:73], labels[:, :35, 32:73] = 200, 0
    assert not (labels[5:8] == 1).any()
    return VideoGraph(SEGMENTER, frames), labels


@pytest.mark.slow
@pytest.mark.parametrize(("key", "others"), [(0, [6, 12]), (0, [5, 6, 7]), (13, [1, 5, 6, 7, 8])])
def test_partial_masks_of_another_object_do_not_end_a_hidden_one(behind_a_post, key, others, caplog):
    graph, labels = behind_a_post
    masks = {idx: labels[idx] * (labels[idx] == 2) for idx in others}
    found = graph.propagate({key: labels[key] * (labels[key] == 1), **masks}, partial=True)
    assert worst_iou(found[[0, -1]] == 1, labels[[0, -1]] == 1) > 0.8
    assert not (found[5:8] == 1).any()
    assert not caplog.messages


def test_an_object_that_ends_abruptly_is_named(two_disks, caplog):
    graph, labels = two_disks
    second = labels[5] * (labels[5] == 2)
    with pytest.raises(InputError, match="set partial=True or partial=False"):
        graph.propagate({0: labels[0], 5: second})
    np.testing.assert_array_equal(graph.propagate({0: labels[0], 5: second}, partial=False)[5], second)
    (message,) = caplog.messages
    assert message.endswith("at frame 5, whose mask lacks them: label 1")


@pytest.mark.slow
def test_a_fast_pan_is_followed_in_a_single_shot(caplog):
    frames = np.stack([coffee()[100:164, left : left + 96] for left in range(100, 244, 24)])
    frames[MASKS[:6]] = 40, 70, 220
    assert not VideoGraph(SEGMENTER, frames).propagate({0: MASKS[0]})[-1].any()
    assert "single_shot=True" in caplog.text
    graph = VideoGraph(SEGMENTER, frames, single_shot=True)
    assert graph.shots == [range(6)]
    assert worst_iou(graph.propagate({0: MASKS[0]}), MASKS[:6]) > 0.8


@pytest.mark.slow
def test_an_object_that_enters_later_is_found_from_its_entry():
    frames, masks = make_clip(14, start=-16)
    found = VideoGraph(SEGMENTER, frames).propagate({0: masks[0], 13: masks[13]})
    assert not found[:2].any()
    assert worst_iou(found[4:], masks[4:]) > 0.8


@pytest.mark.slow
def test_a_keyframe_without_an_object_does_not_outvote_the_keyframe_with_it(graph):
    found = graph.propagate({0: np.zeros_like(MASKS[0]), 8: MASKS[8]})
    assert worst_iou(found[1:], MASKS[1:]) > 0.9


@pytest.mark.slow
def test_an_object_that_is_occluded_in_a_keyframe_is_found_again():
    frames, masks = make_clip(26, (64, 128), start=18)
    frames[:, :, 40:72], masks[:, :, 40:72] = (30, 60, 200), False
    assert not masks[13].any()
    graph, visible = VideoGraph(SEGMENTER, frames), np.r_[:10, 16:26]
    for keys in ([0, 13], [13, 25]):
        found = graph.propagate({idx: masks[idx] for idx in keys})
        assert worst_iou(found[visible], masks[visible]) > 0.9, keys


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shown", "blank", "empty"),
    [
        ([0], [3], np.s_[3:]),
        ([15], [12], np.s_[:13]),
        ([15], [0, 12], np.s_[:13]),
        ([0, 15], [2, 13], np.s_[2:14]),
    ],
)
def test_an_erased_object_does_not_return_in_either_direction(with_a_twin, shown, blank, empty):
    graph, truth = with_a_twin
    found = graph.propagate({idx: truth[idx] & (idx in shown) for idx in shown + blank})
    assert not found[empty].any()
    assert worst_iou(np.delete(found, empty, axis=0), np.delete(truth, empty, axis=0)) > 0.5


@pytest.mark.slow
@pytest.mark.parametrize(("step", "shown", "blank"), [(1, 0, 13), (1, 0, 15), (-1, 15, 2)])
def test_a_mask_stops_a_twin_that_enters_after_the_object_has_left(step, shown, blank):
    frames, truth = (each[::step] for each in draw_clip("twin enters later", seed=6))
    graph = VideoGraph(SEGMENTER, frames, single_shot=True)
    found = graph.propagate({idx: truth[idx] for idx in (shown, blank)})
    assert found[::step][13:].sum(axis=(1, 2)).max() < MAX_STRAY * truth[shown].sum()


@pytest.mark.slow
def test_a_hidden_object_is_found_again_after_a_keyframe_that_adds_another_one():
    frames, truth = draw_clip("hidden", seed=7)
    other = np.zeros(truth.shape[1:], int)
    other[:8, 70:90] = 2
    found = VideoGraph(SEGMENTER, frames, single_shot=True).propagate({0: 1 * truth[0], 8: other})
    assert worst_iou(found[12:] == 1, truth[12:]) > 0.8


def test_a_corrected_label_holds_against_earlier_keyframes(graph):
    found = graph.propagate({0: 1 * MASKS[0], 1: 1 * MASKS[1], 2: 2 * MASKS[2]}, partial=False)
    assert worst_iou(found[2:] == 2, MASKS[2:]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize(("ignore_label", "expected"), [(None, 0), (255, 255), (-1, -1)])
def test_a_shot_without_a_mask_is_reported(ignore_label, expected, caplog):
    graph = VideoGraph(SEGMENTER, [*FRAMES[:2], astronaut()[60:124, 150:246]])
    found = graph.propagate({0: MASKS[0]}, ignore_label=ignore_label)
    assert np.unique(found[2]).tolist() == [expected]
    assert worst_iou(found[:2] == 1, MASKS[:2]) > 0.9
    assert "frames 2 to 2 form a shot without a mask" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("noise", "blinks"), [(0, False), (0, True), (4, True)])
def test_a_mask_does_not_drift_or_shrink_in_a_still_scene(noise, blinks):
    frames = astronaut()[60:124, 150:246] + np.random.default_rng(0).normal(0, noise, (10, 64, 96, 3))
    if blinks:  # No frame is then a repeat.
        frames[::2, :8, -8:] = 255, 0, 255
    mask = np.zeros((64, 96), bool)
    mask[11:30, 20:61] = mask[30:60, 40:42] = True  # It follows no edge of the image.
    found = VideoGraph(SEGMENTER, np.uint8(frames.clip(0, 255))).propagate({2: mask})
    assert worst_iou(found, mask[None]) > 0.99


def test_an_object_that_is_too_small_is_named(graph, caplog):
    mask = np.uint8(MASKS[0])
    mask[32, 24] = 77
    assert graph.propagate({0: mask})[0, 32, 24] == 77
    assert caplog.messages[0].endswith("to be carried: label 77")


def test_a_large_object_that_is_lost_is_not_called_small(caplog):
    frames = [FRAMES[0], make_clip(1, start=-99)[0][0]]
    assert not VideoGraph(SEGMENTER, frames, single_shot=True).propagate({0: MASKS[0]})[1].any()
    assert caplog.messages == ["in frames 0 to 1, these objects are lost outside their keyframes: label 1"]


def test_a_tiny_object_that_a_still_scene_keeps_is_not_reported(caplog):
    mask = np.zeros_like(MASKS[0])
    mask[32, 24] = True
    assert VideoGraph(SEGMENTER, FRAMES[[0, 0]]).propagate({0: mask})[1, 32, 24]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("masks", "message"),
    [
        ({9: MASKS[0]}, "frames are 0 to 8"),
        ({-1: MASKS[0]}, "frames are 0 to 8"),
        ({0: MASKS[0].T}, r"shape \(96, 64\)"),
        ({0: 0.5 * MASKS[0]}, "booleans or integers"),
        ({}, "no mask"),
        (MASKS[0], "must map frame indices"),
    ],
)
def test_wrong_masks(graph, masks, message):
    with pytest.raises(InputError, match=message):
        graph.propagate(masks)
