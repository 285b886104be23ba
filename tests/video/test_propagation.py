"""Masks of some frames are propagated to a whole video."""

import numpy as np
import pytest
from skimage.data import astronaut

from scenes import make_clip
from ssn_superpixels import InputError, Segmenter, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
FRAMES, MASKS = make_clip(9)


@pytest.fixture(scope="module")
def graph():
    return VideoGraph(SEGMENTER, FRAMES)


def worst_iou(found, expected):
    return ((found & expected).sum(axis=(1, 2)) / (found | expected).sum(axis=(1, 2))).min()


@pytest.mark.parametrize("keys", [[0], [4], [8], [7, 2, 3], range(9)])
def test_masks_spread_in_both_directions_without_a_network(graph, keys, caplog, monkeypatch):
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


def test_an_object_that_enters_later_is_found_from_its_entry():
    frames, masks = make_clip(14, start=-16)
    found = VideoGraph(SEGMENTER, frames).propagate({0: masks[0], 13: masks[13]})
    assert not found[:2].any()
    assert worst_iou(found[4:], masks[4:]) > 0.8


def test_a_keyframe_without_an_object_does_not_outvote_the_keyframe_with_it(graph):
    found = graph.propagate({0: np.zeros_like(MASKS[0]), 8: MASKS[8]})
    assert worst_iou(found[1:], MASKS[1:]) > 0.9


@pytest.mark.parametrize("keys", [[0, 13], [13, 25]])
def test_an_object_that_is_occluded_in_a_keyframe_is_found_again(keys):
    frames, masks = make_clip(26, (64, 128), start=18)
    frames[:, :, 40:72], masks[:, :, 40:72] = (30, 60, 200), False
    assert not masks[13].any()
    found = VideoGraph(SEGMENTER, frames).propagate({idx: masks[idx] for idx in keys})
    visible = np.r_[:10, 16:26]
    assert worst_iou(found[visible], masks[visible]) > 0.9


def test_a_corrected_label_holds_against_earlier_keyframes(graph):
    found = graph.propagate({0: 1 * MASKS[0], 1: 1 * MASKS[1], 2: 2 * MASKS[2]})
    assert worst_iou(found[2:] == 2, MASKS[2:]) > 0.9


@pytest.mark.parametrize(("ignore_label", "expected"), [(None, 0), (255, 255), (-1, -1)])
def test_a_shot_without_a_mask_is_reported(ignore_label, expected, caplog):
    graph = VideoGraph(SEGMENTER, [*FRAMES[:2], astronaut()[60:124, 150:246]])
    found = graph.propagate({0: MASKS[0]}, ignore_label=ignore_label)
    assert np.unique(found[2]).tolist() == [expected]
    assert worst_iou(found[:2] == 1, MASKS[:2]) > 0.9
    assert "frames 2 to 2 form a shot without a mask" in caplog.text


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
