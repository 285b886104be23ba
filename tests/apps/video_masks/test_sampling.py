"""The masks of a video come from downsampled frames, from only some of them, and from a graph on disk."""

import shutil
import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.ndimage import map_coordinates

from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.regions import no_progress
from lib.apps.video_masks.sources import accept_video
from scenes import ASTRONAUT, move_disks
from ssn_superpixels import InputError, Segmenter, VideoGraph

FAST, FAST_FLOW = map(Segmenter.from_checkpoint, ("fast", "fast_flow"))
FRAMES, TRUTH = move_disks([[(48, 30 + 2 * t) for t in range(13)]], radius=16)


def open_source(frames, segmenter=FAST_FLOW, **options):
    return VideoSource(segmenter, accept_video(frames, None), **options)


def list_nodes(source, keyframes=()):
    return [
        idx for idx, each in enumerate(source.connect(no_progress, keyframes).frames) if not each.is_repeat
    ]


def propagate(source, masks):
    return np.stack(list(source.propagate(masks, {}, no_progress)))


def find(source):
    return np.stack(list(source.find_objects(None, no_progress)[1]))


def lowest_iou(masks, truth):
    return min(
        np.sum(one & other) / np.sum(one | other) for one, other in zip(masks > 0, truth > 0, strict=True)
    )


def enlarge(frames, factor):
    return frames.repeat(factor, axis=1).repeat(factor, axis=2)


@pytest.fixture(autouse=True)
def _sample_short_shots_too(monkeypatch):
    monkeypatch.setattr("lib.apps.video_masks.sampling._MIN_STEPS", 1)


@pytest.fixture(scope="module")
def source():
    return open_source(FRAMES)


@pytest.mark.slow
def test_skipped_frames_get_masks_as_good_as_the_others(source):
    assert list_nodes(source) == [0, 4, 8, 12]
    assert lowest_iou(find(source), TRUTH) > 0.88
    assert lowest_iou(propagate(source, {0: TRUTH[0]}), TRUTH) > 0.88


@pytest.mark.slow
def test_a_step_of_one_gives_the_masks_of_the_whole_graph():
    source, graph = open_source(FRAMES[:5], frame_step=1), VideoGraph(FAST_FLOW, FRAMES[:5])
    np.testing.assert_array_equal(find(source), graph.moving_objects())
    np.testing.assert_array_equal(propagate(source, {1: TRUTH[1]}), graph.propagate({1: TRUTH[1]}))


@pytest.mark.slow
def test_a_small_object_that_the_flow_misses_is_found():
    frames, truth = move_disks([[(48, 20 + 2 * t) for t in range(13)]], radius=5)
    assert lowest_iou(find(open_source(frames)), truth) > 0.7


@pytest.mark.slow
@pytest.mark.parametrize(("shift", "zoom"), [(0, 1), (1.3, 1), (3.3, 1), (0, 1.005)])
def test_a_video_without_objects_stays_empty(shift, zoom):
    offsets, noise = np.indices((96, 128)) - 56.0, np.random.default_rng(0).normal(0, 2, (21, 96, 128, 3))
    views = [offsets / zoom**t + np.reshape([200, 180 + shift * t], (2, 1, 1)) for t in range(21)]
    frames = [np.dstack([map_coordinates(each, view, order=1) for each in ASTRONAUT.T]) for view in views]
    assert not find(open_source(np.uint8((frames + noise).clip(0, 255)))).any()


def test_a_short_shot_keeps_every_frame(monkeypatch):
    monkeypatch.undo()
    assert list_nodes(open_source(FRAMES[:6], FAST)) == [0, 1, 2, 3, 4, 5]


@pytest.mark.slow
def test_only_the_fast_part_of_a_shot_keeps_every_frame():
    columns = np.cumsum([25, *8 * [1], *5 * [12], *8 * [1]])
    source = open_source(move_disks([[(48, each) for each in columns]], radius=20)[0], FAST)
    nodes = list_nodes(source)
    assert set(range(9, 13)) <= set(nodes)
    assert nodes[:3] == [0, 4, 8]
    assert len(nodes) <= 11


@pytest.mark.slow
def test_a_keyframe_is_segmented_and_changes_no_other_call(source):
    before, detailed = propagate(source, {0: TRUTH[0]}), TRUTH[5].copy()
    detailed[3, 7] = 1
    assert list_nodes(source, [5, 6, 9]) == [0, 4, 5, 6, 8, 9, 12]
    masks = propagate(source, {5: detailed, 6: TRUTH[6], 9: TRUTH[9]})
    np.testing.assert_array_equal(masks[5], detailed)
    assert lowest_iou(masks, TRUTH) > 0.88
    np.testing.assert_array_equal(propagate(source, {0: TRUTH[0]}), before)


def test_a_part_is_followed_through_the_skipped_frames(source):
    followed = dict(source.follow(6, TRUTH[6] > 0, np.zeros_like(TRUTH[6], bool), no_progress))
    assert list(followed) == list(range(len(FRAMES)))
    assert lowest_iou(np.stack(list(followed.values())), TRUTH) > 0.85


def test_each_side_of_an_occlusion_fills_what_it_shows():
    frames, truth = move_disks([[(48, 50 + 3 * t) for t in range(5)]], radius=20)
    frames[:, :, 62:80], truth[:, :, 62:80] = ASTRONAUT[:96, :18], 0
    source = open_source(frames, FAST)
    assert list_nodes(source) == [0, 4]
    assert lowest_iou(propagate(source, {0: truth[0], 4: truth[4]}), truth) > 0.9


def test_copies_of_a_frame_share_their_mask_and_may_be_annotated():
    order = [0, 0, 1, 1, 2, 2, 3, 3, *6 * [4], 5, 6]
    masks = propagate(open_source(FRAMES[order], FAST), {7: TRUTH[3]})
    assert lowest_iou(masks, TRUTH[order]) > 0.88
    for idx in np.flatnonzero(np.diff(order) == 0):
        np.testing.assert_array_equal(masks[idx], masks[idx + 1])


@pytest.mark.slow
def test_no_mask_is_filled_across_a_shot_change():
    other = [ASTRONAUT[60:156, left : left + 160] for left in range(150, 156)]
    source = open_source([*FRAMES[:6], *other], FAST)
    assert list_nodes(source) == [0, 4, 5, 6, 10, 11]
    masks = propagate(source, {0: TRUTH[0]})
    assert lowest_iou(masks[:6], TRUTH[:6]) > 0.88
    assert (masks[6:] <= 0).all()


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "reduce", "working"), [(8, None, (256, 427)), (2, 2, (96, 160))])
def test_large_frames_are_downsampled_and_their_masks_are_not(factor, reduce, working):
    frames, truth = (enlarge(each[:3], factor)[:, :-1, :-1] for each in (FRAMES, TRUTH))
    source, given = open_source(frames, FAST, reduce=reduce), truth[0].copy()
    given[5, 100:140] = 2  # thinner than a downsampled pixel
    assert source.connect(no_progress).frames[0].graph.leaves.shape == working
    masks = propagate(source, {0: given})
    np.testing.assert_array_equal(masks[0], given)
    assert lowest_iou(masks == 1, truth) > 0.9
    assert (masks[:, 5, 100:140] == 2).all()


def test_frames_of_16_bits_can_be_downsampled():
    frames, truth = enlarge(FRAMES[:3], 2).astype(np.uint16) * 16, enlarge(TRUTH[:3], 2)
    assert lowest_iou(propagate(open_source(frames, FAST, reduce=2), {0: truth[0]}), truth) > 0.88


@pytest.mark.slow
def test_threads_do_not_change_the_masks(source, monkeypatch):
    expected = find(source)
    for module in ("sampling", "mask_graph"):
        monkeypatch.setattr(f"lib.apps.video_masks.{module}.count_threads", lambda *_: 3)
    assert np.mean(find(open_source(FRAMES)) == expected) > 0.9999


@pytest.mark.slow
def test_a_longer_graph_takes_no_more_memory(monkeypatch):
    monkeypatch.setattr("lib.apps.video_masks.storage._MAX_IN_MEMORY", 1)
    sizes = []
    for n_repeats in (1, 1, 3):  # The first run fills the caches.
        source = open_source(n_repeats * [*FRAMES[:5], *FRAMES[5:0:-1]], FAST, frame_step=1)
        tracemalloc.start()
        source.connect(no_progress)
        sizes.append(tracemalloc.get_traced_memory()[0])
        tracemalloc.stop()
    assert sizes[2] - sizes[1] < 20 * 10_000  # The regions of a frame take 70 kB.


def test_a_video_that_cannot_fit_on_the_disk_is_rejected_before_it_is_read(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=10**8))
    monkeypatch.setattr("lib.apps.video_masks.sampling.survey_shots", None)
    with pytest.raises(InputError, match=r"needs at least .* GB .*TMPDIR.*`reduce`"):
        find(open_source(1000 * list(FRAMES)))


@pytest.mark.parametrize("options", [{"reduce": 0}, {"reduce": 1.5}, {"frame_step": 0}, {"frame_step": None}])
def test_invalid_options_are_rejected(options):
    with pytest.raises(InputError, match=f"`{next(iter(options))}` must be a positive integer"):
        open_source(FRAMES, **options)
