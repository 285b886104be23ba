"""`VideoAnnotation` finds objects, corrects them, propagates the corrections, and takes every edit back."""

from copy import copy

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from PIL import Image

import propagate_masks
from helpers import write_frames
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.linking import N_SPIXELS
from lib.apps.video_masks.propagation.sweeps import Sweeper
from lib.files.marks import read_guessed
from lib.runtime.errors import InputError
from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoAnnotation, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
FRAMES, TRUTH = make_two_disks(7)
SQUARE = 20, 130


def iou(mask, other):
    return np.sum(mask & other) / np.sum(mask | other)


def center(frame, label):
    return tuple(np.argwhere(TRUTH[frame] == label).mean(axis=0).astype(int))


def all_labels(annotation):
    return np.stack([annotation.labels(idx) for idx in range(len(annotation))])


def test_clicks_need_no_graph(monkeypatch):
    monkeypatch.setattr(VideoSource, "connect", None)
    annotation = VideoAnnotation(SEGMENTER, FRAMES)
    labels = annotation.click(3, center(3, 1), label=300)
    assert iou(labels == 300, TRUTH[3] == 1) > 0.85
    assert (annotation.objects, annotation.keyframes, annotation.labels(2).any()) == ([300], [3], False)
    assert not annotation.click(3, center(3, 1), label=0).any()


@pytest.mark.slow
def test_objects_can_start_in_any_frame_and_with_any_tool(empty):
    empty.click(0, center(0, 1), 1)
    empty.add_mask(6, TRUTH[6] == 2, 2)
    empty.paint(3, [(12, 122), (12, 138), (20, 138), (20, 122), (28, 122), (28, 138)], 3, n_spixels=20)
    masks = empty.propagate()
    assert (masks.dtype, masks.shape) == (np.int32, TRUTH.shape)
    assert min(iou(masks[idx] == k, TRUTH[idx] == k) for idx in range(7) for k in (1, 2, 3)) > 0.8


@pytest.mark.slow
def test_without_an_edit_the_found_objects_are_those_of_the_graph(found):
    expected = VideoGraph(SEGMENTER, FRAMES, frame_gap="auto").moving_objects()
    np.testing.assert_array_equal(found.propagate(), expected)
    assert found.add_moving_objects() == []


def test_an_added_part_stays_and_spoils_nothing_else(found):
    before = found.propagate()
    seen = found.click(0, SQUARE, 1)
    after = found.propagate()
    np.testing.assert_array_equal(after[0], seen)
    assert (
        min(iou(new != old, truth == 3) for old, new, truth in zip(before, after, TRUTH, strict=True)) > 0.85
    )
    assert (after[after != before] == 1).all()


def test_a_removed_part_stays_away(found):
    disks = found.propagate()
    found.merge(2, into=1)
    found.click(6, np.argwhere(disks[6] == 2).mean(axis=0), 0)
    after = found.propagate()
    assert (after[disks == 1] == 1).all()
    assert after[disks == 2].mean() < 0.03


@pytest.mark.slow
def test_of_two_opposite_edits_the_nearer_one_holds(found):
    found.click(0, SQUARE, 1)
    found.propagate()
    found.click(5, SQUARE, 0)
    assert found.propagate()[:, *SQUARE].tolist() == [1, 1, 1, 0, 0, 0, 0]


def test_an_erased_object_that_was_found_is_erased_as_far_as_it_can_be_followed(found):
    before = found.propagate()
    found.erase(3, 1)
    np.testing.assert_array_equal(found.propagate(), before * (before != 1))


def test_a_manual_object_outranks_a_found_one_and_gives_its_pixels_back(found):
    before = found.propagate()
    found.add_mask(0, (TRUTH[0] == 1) & (np.arange(96) < 30)[:, None], 9)
    after = found.propagate()
    assert all(mask[24, 30 + 3 * idx] == 9 for idx, mask in enumerate(after))
    np.testing.assert_array_equal(after[after != 9], before[after != 9])
    found.remove(9)
    np.testing.assert_array_equal(found.propagate()[1:], before[1:])


def test_a_clicked_object_can_be_merged_with_a_found_one(found):
    found.click(0, SQUARE, 3)
    before = found.propagate()
    found.merge(1, into=3)
    assert found.objects == [2, 3]
    np.testing.assert_array_equal(found.propagate(), np.take([0, 3, 2, 3], before))


def test_merged_objects_of_different_keyframes_stay_whole(empty):
    empty.click(0, center(0, 1), 1)
    empty.click(6, center(6, 2), 2)
    empty.propagate()
    empty.merge(2, into=1)
    assert min(map(iou, empty.propagate() == 1, np.isin(TRUTH, [1, 2]), strict=True)) > 0.85


def test_a_click_takes_only_its_part_of_a_propagated_object():
    """Both halves of a disk move together, so a first click on its own would select the whole disk."""
    is_top, frames = (TRUTH == 1) & (np.arange(96) < 28)[:, None], FRAMES.copy()
    frames[is_top] = frames[is_top][:, [0, 0, 2]] * (0.8, 0.5, 1)
    annotation = VideoAnnotation(SEGMENTER, frames[:2])
    annotation.add_mask(0, TRUTH[0] == 1, 1)
    labels = annotation.click(0, (20, 30), 2)
    assert iou(labels == 2, is_top[0]) > 0.6
    assert iou(labels == 1, (TRUTH[0] == 1) & ~is_top[0]) > 0.6


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
def test_the_script_reproduces_manual_work_from_the_saved_keyframes(empty, is_erased, tmp_path):
    empty.click(0, center(0, 1), 1)
    empty.click(6, center(6, 2), 2)
    before = empty.propagate()
    seen = empty.erase(3, 1) if is_erased else empty.click(3, SQUARE, 1)
    saved = np.stack([Image.open(file) for file in empty.save(tmp_path / "out")])
    np.testing.assert_array_equal(saved, empty.propagate())
    np.testing.assert_array_equal(saved[3], seen)
    assert (saved[4:] == 1).any() != is_erased
    is_given = (seen != before[3]) & (seen > 0)  # An erased pixel may still belong to the other object.
    np.testing.assert_array_equal(read_guessed(tmp_path / "out/keyframes/00003.png"), ~is_given)

    write_frames(tmp_path / "clip", FRAMES)
    options = [f"--labels={tmp_path}/out/keyframes", "--corrections"]
    files = propagate_masks.main(
        [f"{tmp_path}/clip", *options, "--frame_gap=auto", f"--out_dir={tmp_path}/again"]
    )
    np.testing.assert_array_equal([Image.open(file) for file in files], saved)
    table = (tmp_path / "out/objects.csv").read_text().replace(",0000", ",")  # The frames are 0.png to 6.png.
    assert (tmp_path / "again/objects.csv").read_text() == table


@pytest.mark.slow
def test_clicking_an_object_out_of_its_own_keyframe_ends_it_there(empty):
    empty.click(0, center(0, 1), 1)
    empty.click(4, center(4, 1), 1)
    empty.propagate()
    assert not empty.click(4, center(4, 1), 0).any()
    assert empty.propagate().any(axis=(1, 2))[[0, 4, 5, 6]].tolist() == [True, False, False, False]


@pytest.mark.slow
def test_unchanged_pixels_of_a_keyframe_have_half_the_weight(empty, monkeypatch):
    weights, start = {}, Sweeper.start

    def record(self, idx, keyframes, *arguments):
        weights[idx] = set(keyframes.given[idx].sum(axis=1).round(3))
        return start(self, idx, keyframes, *arguments)

    empty.click(0, center(0, 1), 1)
    empty.propagate()
    empty.click(3, SQUARE, 1)
    monkeypatch.setattr(Sweeper, "start", record)
    empty.propagate()
    assert (weights[0], min(weights[3]), max(weights[3])) == ({1}, 0.5, 1)


@pytest.mark.slow
def test_saving_again_deletes_stale_keyframes_but_overwrites_no_edited_one(empty, tmp_path):
    empty.click(0, SQUARE, 1)
    empty.click(2, center(2, 2), 2)
    empty.save(tmp_path)
    empty.undo()
    empty.save(tmp_path)
    (file,) = (tmp_path / "keyframes").iterdir()
    Image.fromarray(np.uint8(TRUTH[0])).save(file)
    with pytest.raises(InputError, match=file.name):
        empty.save(tmp_path)


def test_a_cancelled_propagation_changes_nothing(empty):
    def progress(stage, n_finished, n_steps):
        if (stage, n_finished, n_steps) == ("propagating", 3, 7):
            raise KeyboardInterrupt

    empty.click(0, SQUARE, 1)
    with pytest.raises(KeyboardInterrupt):
        empty.propagate(progress=progress)
    assert not empty.labels(1).any()
    assert empty.propagate()[6].any()


@pytest.mark.release
@pytest.mark.slow
def test_a_gpu_gives_the_masks_of_a_cpu(found, gpu):
    annotation = VideoAnnotation(Segmenter.from_checkpoint("fast_flow", device=gpu), FRAMES)
    annotation.add_moving_objects()
    for each in (annotation, found):
        each.click(0, SQUARE, 1)
        each.click(6, (85, 20), 3)
    assert np.mean(annotation.propagate() == found.propagate()) > 0.99


@pytest.mark.parametrize(
    ("method", "arguments", "named"),
    [
        ("labels", [7], "frame"),
        ("click", [-1, SQUARE, 1], "frame"),
        ("click", [0, (96, 0), 1], "point"),
        ("click", [0, [SQUARE, SQUARE], 1], "point"),
        ("click", [0, SQUARE, 2**16], "label"),
        ("click", [0, SQUARE, "cat"], "label"),
        ("paint", [0, [], 1], "points"),
        ("add_mask", [0, TRUTH[0], 1], "mask"),
        ("add_mask", [0, TRUTH[0].T == 1, 1], "mask"),
        ("add_mask", [0, TRUTH[0] == 1, 0], "label"),
        ("erase", [0, 3], "label"),
        ("remove", [0], "label"),
        ("merge", [1, 1], "into"),
        ("merge", [1, 3], "into"),
        ("add_moving_objects", [0], "max_objects"),
    ],
)
def test_a_wrong_argument_is_named_and_is_no_edit(found, method, arguments, named):
    with pytest.raises(InputError, match=named):
        getattr(found, method)(*arguments)
    found.undo()
    assert found.objects == []


FRAME, LABEL = st.sampled_from([0, 3]), st.integers(0, 4)
POINT = st.tuples(st.integers(0, 95), st.integers(0, 159)) | st.sampled_from([SQUARE, (30, 35), (68, 125)])
EDITS = st.one_of(
    st.tuples(st.just("click"), FRAME, POINT, LABEL),
    st.tuples(st.just("paint"), FRAME, st.lists(POINT, min_size=1, max_size=3), LABEL),
    st.tuples(st.just("add_mask"), FRAME, st.sampled_from([TRUTH[1] == k for k in (1, 3)]), LABEL),
    st.tuples(st.just("erase"), FRAME, LABEL),
    st.tuples(st.just("remove"), LABEL),
    st.tuples(st.just("merge"), LABEL, LABEL),
)


@pytest.mark.release
@pytest.mark.slow
@settings(max_examples=20, derandomize=True, deadline=None)
@given(st.booleans(), st.lists(st.tuples(EDITS, st.booleans()), min_size=3, max_size=7))
def test_undoing_random_edits_restores_every_mask(shared, starts_found, edits):
    annotation, history = copy(shared[starts_found]), []
    for (method, *arguments), propagates in edits:
        before = all_labels(annotation), annotation.objects, annotation.keyframes
        try:
            seen = getattr(annotation, method)(*arguments)
        except InputError:
            continue
        history.append(before)
        if propagates:
            masks = annotation.propagate()
            assert set(np.unique(masks)) <= {0, *annotation.objects}
            if seen is not None and arguments[0] in annotation.keyframes:
                np.testing.assert_array_equal(masks[arguments[0]][seen > 0], seen[seen > 0])
    for masks, objects, keyframes in reversed(history):
        annotation.undo()
        np.testing.assert_array_equal(all_labels(annotation), masks)
        assert (annotation.objects, annotation.keyframes) == (objects, keyframes)


def test_another_annotation_replaces_only_keyframes_that_it_repeats(tmp_path):
    def annotate(frame, label):
        annotation = VideoAnnotation(SEGMENTER, FRAMES[:2])
        annotation.add_mask(frame, TRUTH[frame] == label, 1)
        return annotation

    annotate(0, 1).save(tmp_path)
    annotate(0, 1).save(tmp_path)
    for frame, label in (0, 2), (1, 1):
        with pytest.raises(InputError, match=r"00000\.png"):
            annotate(frame, label).save(tmp_path, progress=lambda *_: pytest.fail("The check comes first."))


@pytest.mark.parametrize("offset", [0, 9])
def test_a_new_label_takes_a_part_of_a_found_object_and_no_background(found, offset):
    before = found.labels(0)
    row, col = np.argwhere(before == 1).mean(axis=0).astype(int) + np.array([0, offset])
    spixels = found._source.segment(0, N_SPIXELS).labels
    part = found.click(0, (row, col), 5) == 5
    assert part[(spixels == spixels[row, col]) & (before == 1)].all()
    assert (before[part] == 1).all()
