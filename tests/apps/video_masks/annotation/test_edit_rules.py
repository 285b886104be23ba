"""An edit changes only what it names, for found and manual objects alike."""

from contextlib import suppress
from copy import copy
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import example, given, settings, strategies as st

from lib.apps.video_masks.annotation.corrections import propagate_edits
from lib.apps.video_masks.annotation.runs import Runs
from lib.apps.video_masks.annotation.state import State
from lib.runtime.errors import InputError
from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoAnnotation

FRAMES, TRUTH = make_two_disks(7)
# Two disks, a still square, the top of the first disk, and both disks.
THINGS = [TRUTH == 1, TRUTH == 2, TRUTH == 3, (TRUTH == 1) & (np.arange(96) < 30)[:, None], TRUTH % 3 > 0]
FRAME, LABEL, THING = st.sampled_from([0, 2, 3, 6]), st.integers(1, 4), st.integers(0, len(THINGS) - 1)
EDIT = st.one_of(
    st.tuples(st.just("add_mask"), LABEL, FRAME, THING),
    st.tuples(st.just("add_mask"), st.integers(1, 2), FRAME, THING),
    st.tuples(st.just("erase"), LABEL, FRAME),
    st.tuples(st.just("remove"), LABEL),
    st.tuples(st.just("merge"), LABEL, LABEL),
)
CLICK = st.tuples(st.just("click"), LABEL, FRAME, THING)
SEEDED = settings(max_examples=12, derandomize=True, deadline=None)


def all_labels(annotation):
    return np.stack([annotation.labels(idx) for idx in range(len(annotation))])


def apply(annotation, method, label, other=None, thing=None):
    """Apply an edit of the object `label`, unless an object is missing. `other` is a frame or a label."""
    with suppress(InputError):
        if method == "add_mask":
            annotation.add_mask(other, THINGS[thing][other], label)
        elif method == "click":
            annotation.click(
                other, np.quantile(np.argwhere(THINGS[thing][other]), 0.4, axis=0).round(), label
            )
        elif method == "erase":
            annotation.erase(other, label)
        elif method == "merge":
            annotation.merge(other, into=label)
        else:
            annotation.remove(label)


@pytest.mark.release
@pytest.mark.slow
@SEEDED
@given(st.booleans(), st.lists(EDIT | CLICK, min_size=3, max_size=6))
def test_an_edit_changes_others_only_where_it_takes_or_returns_their_pixels(shared, starts_found, edits):
    annotation = copy(shared[starts_found])
    for edit in edits:
        before, label = annotation.propagate(), edit[1]
        apply(annotation, *edit)
        for after in (all_labels(annotation), annotation.propagate()):
            assert np.all((before == after) | (before == label) | (after == label))


@pytest.mark.slow
@SEEDED
@given(
    st.booleans(),
    st.lists(EDIT, max_size=3),
    st.lists(st.tuples(FRAME, THING, st.booleans()), min_size=1, max_size=2),
)
@example(True, [], [(3, 0, False)])
def test_adding_an_object_and_removing_it_restores_the_masks(shared, starts_found, edits, additions):
    annotation = copy(shared[starts_found])
    for edit in edits:
        apply(annotation, *edit)
    before = annotation.propagate()
    for frame, thing, propagates in additions:
        apply(annotation, "add_mask", 9, frame, thing)
        if propagates:
            annotation.propagate()
    annotation.remove(9)
    np.testing.assert_array_equal(all_labels(annotation), before)
    np.testing.assert_array_equal(annotation.propagate(), before)


@pytest.mark.slow
@SEEDED
@given(st.booleans(), st.lists(st.tuples(EDIT, st.booleans()), min_size=3, max_size=7))
@example(False, [(("add_mask", 1, 0, 0), False), (("add_mask", 2, 6, 1), True), (("merge", 1, 2), False)])
def test_the_result_does_not_depend_on_when_it_was_propagated(shared, starts_found, edits):
    once, often = copy(shared[starts_found]), copy(shared[starts_found])
    for edit, propagates in edits:
        apply(once, *edit)
        apply(often, *edit)
        if propagates:
            often.propagate()
    np.testing.assert_array_equal(once.propagate(), often.propagate())


@pytest.mark.parametrize("is_found", [False, True])
def test_a_correction_reaches_the_frames_that_were_edited_for_another_object(shared, is_found):
    annotation = copy(shared[is_found])
    first, second = (annotation.labels(3)[TRUTH[3] == k].max() or k for k in (1, 2))
    annotation.add_mask(2, np.isin(TRUTH[2], [1, 3]), first)
    annotation.add_mask(5, TRUTH[5] == 2, second)
    assert (annotation.propagate()[:, 20, 130] == first).all()


@pytest.mark.slow
@pytest.mark.parametrize("is_found", [False, True])
def test_an_object_can_take_back_what_another_one_hides(shared, is_found):
    annotation = copy(shared[is_found])
    disk = annotation.labels(0)[TRUTH[0] == 1].max() or 1
    annotation.add_mask(0, TRUTH[0] == 1, disk)
    annotation.add_mask(0, THINGS[3][0], 9)
    annotation.add_mask(6, TRUTH[6] == 1, disk)
    masks = annotation.propagate()
    assert [masks[idx, 24, 30 + 3 * idx] for idx in (0, 5, 6)] == [9, disk, disk]


@pytest.mark.parametrize(("added", "shown"), [(slice(20, 30), 2), (slice(10, 30), 1)])
def test_an_added_part_covers_a_passing_object_only_if_it_was_taken_from_one(added, shown):
    def draw(columns):
        mask = np.zeros((10, 48), bool)
        mask[:, columns] = True
        return mask

    class Source:
        def follow(self, idx, part, *_):
            return enumerate([part, part])

    resting, passing = [slice(40, 48)] * 2, [slice(10, 20), slice(20, 30)]
    tracks = {
        label: [Runs.encode(draw(each)) for each in track] for label, track in ((1, resting), (2, passing))
    }
    state = State((2, 10, 48)).add_found(tracks).set_mask(0, 1, draw(resting[0]) | draw(added))
    assert propagate_edits(state, Source(), None).labels(1)[5, 25] == shown


def test_a_removed_part_that_has_dwindled_does_not_return():
    class Source:
        def follow(self, *_):
            return enumerate(np.tile(np.arange(48) < width, (10, 1)) for width in (16, 6, 16, 16))

    state = State((4, 10, 48)).add_found({1: 4 * [Runs.encode(np.ones((10, 48), bool))]})
    state = propagate_edits(state.set_mask(0, 1, np.tile(np.arange(48) >= 16, (10, 1))), Source(), None)
    assert [state.labels(idx).sum() / 10 for idx in range(4)] == [32, 42, 48, 48]


def test_a_manual_object_can_be_split_in_a_later_frame(empty):
    empty.add_mask(0, TRUTH[0] == 1, 1)
    empty.add_mask(6, THINGS[3][6], 2)
    assert [mask[24, 30 + 3 * idx] for idx, mask in enumerate(empty.propagate())] == [1, 2, 2, 2, 2, 2, 2]


def test_a_correction_outlasts_a_later_edit_of_the_other_object(empty):
    empty.add_mask(0, TRUTH[0] == 1, 1)
    empty.add_mask(5, TRUTH[5] == 2, 2)
    empty.add_mask(5, (TRUTH[5] == 2) | THINGS[3][5], 2)
    empty.add_mask(1, TRUTH[1] == 1, 1)
    assert [mask[24, 30 + 3 * idx] for idx, mask in enumerate(empty.propagate())][4:] == [2, 2, 2]


def test_an_object_that_is_too_small_is_named(empty, caplog):
    empty.add_mask(0, np.pad([[True]], ((30, 65), (30, 129))), 7)
    empty.add_mask(0, TRUTH[0] == 2, 8)
    empty.propagate()
    assert ["object 7 is lost" in caplog.text, "object 8" in caplog.text] == [True, False]


@pytest.mark.slow
def test_an_erased_object_ends_whatever_was_edited_later(empty):
    empty.add_mask(0, TRUTH[0] == 1, 1)
    empty.propagate()
    empty.add_mask(5, TRUTH[5] == 2, 2)
    empty.erase(3, 1)
    assert not np.any(empty.propagate()[3:] == 1)


@pytest.mark.slow
def test_a_merged_object_keeps_both_parts_after_a_correction(empty):
    empty.add_mask(0, TRUTH[0] == 1, 1)
    empty.add_mask(6, TRUTH[6] == 2, 2)
    empty.merge(2, into=1)
    empty.add_mask(3, THINGS[4][3], 1)
    assert min(mask[thing].mean() for mask, thing in zip(empty.propagate(), THINGS[4], strict=True)) > 0.85


@pytest.mark.parametrize(
    ("widths", "followed", "remaining"),
    [
        (
            [8, 8, 0, 8, 8],
            [8, 8, 8, 8, 8],
            [0, 0, 0, 8, 8],
        ),  # The object ends, and another thing gets its label.
        ([8, 8, 8, 8, 8], [8, 8, 0, 8, 8], [0, 0, 8, 8, 8]),  # The removed thing is lost.
        ([8, 8, 30, 30, 30], [8, 8, 30, 30, 30], [0, 0, 30, 30, 30]),  # It jumps to a larger one.
        ([8, 30, 40, 40, 40], [8, 12, 20, 30, 40], [0, 30, 40, 40, 40]),  # It meets a larger one.
        ([8, 12, 20, 30, 40], [8, 12, 20, 30, 40], [0, 0, 0, 0, 0]),  # It approaches.
    ],
)
def test_a_removal_never_jumps_to_another_thing(widths, followed, remaining):
    def draw(width):
        return np.tile(np.arange(48) < width, (10, 1))

    class Source:
        def follow(self, *_):
            return ((idx, draw(width)) for idx, width in enumerate(followed) if width)

    state = State((5, 10, 48)).add_found({1: [Runs.encode(draw(width)) for width in widths]})
    state = propagate_edits(state.set_mask(0, 1, draw(0)), Source(), None)
    assert [state.labels(idx).sum() / 10 for idx in range(5)] == remaining


@pytest.mark.parametrize(
    ("columns", "lost"),
    [
        ([(10, 18), (10, 18), (0, 0), (10, 18), (10, 18)], 2),  # It vanishes.
        ([(10, 18), (10, 18), (10, 12), (10, 18), (10, 18)], 3),  # It dwindles, and grows again.
        ([(10, 18), (14, 22), (30, 38), (10, 18), (10, 18)], 2),  # It stays behind on the background.
        ([(30, 38), (34, 42), (38, 46), (38, 46), (38, 46)], None),  # It is a separate piece.
    ],
)
def test_an_added_part_ends_where_it_is_lost(columns, lost, caplog):
    def draw(start, stop):
        return np.tile(np.isin(np.arange(48), range(start, stop)), (10, 1))

    source = Mock(**{"video.first_number": 100})
    source.follow.return_value = enumerate(draw(*each) for each in columns)
    source.carry = lambda part, *frames: part.nonzero()  # Nothing moves.
    state = State((5, 10, 48)).add_found({1: 5 * [Runs.encode(draw(0, 10))]})
    state = propagate_edits(state.set_mask(0, 1, draw(0, 10) | draw(*columns[0])), source, None)
    assert [state.labels(idx)[:, 10:].any() for idx in range(5)] == [idx < (lost or 5) for idx in range(5)]
    # In each case, most of the part is missing in frame 2, even if a rest is still selected there.
    expected = ["the part that was added to object 1 in frame 100 is lost in frame 102"]
    assert caplog.messages == (expected if lost else [])


@pytest.mark.parametrize("is_found", [False, True])
def test_a_new_object_does_not_take_over_an_earlier_one(shared, is_found, caplog, tmp_path):
    annotation = copy(shared[is_found])
    if not is_found:
        annotation.click(0, (30, 30), 1)
    earlier = int(annotation.labels(0)[30, 30])
    annotation.add_mask(4, TRUTH[4] == 1, 9)
    masks = annotation.propagate()
    assert [mask[30, 30 + 3 * idx] for idx, mask in enumerate(masks)] == [*4 * [earlier], 9, earlier, earlier]
    assert f"object {earlier} keeps the pixels that object 9 also claims" in caplog.text
    annotation.save(tmp_path)
    loaded = VideoAnnotation.load(Segmenter.from_checkpoint("fast_flow"), FRAMES, tmp_path)
    assert loaded.keyframes == annotation.keyframes
    np.testing.assert_array_equal(all_labels(loaded), masks)
    loaded.remove(earlier)
    assert np.mean(all_labels(loaded)[TRUTH == 1] == 9) > 0.9


def test_an_object_that_is_replaced_in_its_own_keyframe_is_gone(empty, caplog):
    empty.add_mask(0, TRUTH[0] == 1, 1)
    empty.add_mask(0, TRUTH[0] == 1, 2)
    empty.propagate()
    assert (empty.objects, caplog.messages) == ([2], [])


@pytest.mark.parametrize("shape", [(1, 1), (5, 9), (40, 31)])
def test_runs_count_their_shared_pixels(shape):
    for first, second in np.random.default_rng(0).integers(-1, 3, (10, 2, *shape)):
        assert Runs.encode(first).count_shared(Runs.encode(second)) == np.sum((first > 0) & (second > 0))
