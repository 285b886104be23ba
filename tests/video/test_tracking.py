"""Superpixels that keep their label from frame to frame."""

import pickle
from itertools import pairwise

import numpy as np
import pytest
import torch
from PIL import Image
from scipy.ndimage import gaussian_filter
from skimage.data import astronaut, gravel
from skimage.measure import label

from helpers import agreement
from lib.networks.fusion import N_CHANNEL_DESCRIPTORS
from lib.networks.inputs import InputScales
from lib.optflow.consistency import NO_PIXEL, find_origins
from lib.pipeline.merging.hierarchy import Hierarchy
from lib.runtime.errors import InputError
from lib.video.tracks import link_pairs
from model import CompositeSSNModel, SSNPix
from ssn_superpixels import Segmenter, Tracker, estimate_flow, shipped_weights

SCALES = InputScales(0.26, 2.5)
SEGMENTER = Segmenter(SSNPix(), SCALES)
ASTRONAUT = astronaut()
N_SPIXELS = 54


def make_scene(width=90, seed=0):
    scene = gaussian_filter(np.random.default_rng(seed).normal(size=(60, width, 3)), (5, 5, 0))
    return np.uint8(255 * (scene - scene.min()) / np.ptp(scene))


def moving_frames(n_frames, speed):
    """Move a window to the right over random colours, so that the content moves to the left."""
    scene = make_scene(90 + n_frames * speed)
    return [scene[:, idx * speed : idx * speed + 90] for idx in range(n_frames)]


def uniform_flow(dx):
    """Return the flow (dx, dy) of a motion of the whole frame, and back."""
    flow = np.full((60, 90, 2), (dx, 0), np.float32)
    return flow, -flow


def track(frames, flows, levels=(N_SPIXELS,), device="cpu"):
    """Return the tracked frames; `flows` are between neighbours."""
    tracker = Tracker(Segmenter(SSNPix(), SCALES, device=device), levels)
    return [tracker(frame, flow=flow) for frame, flow in zip(frames, [None, *flows], strict=True)]


def labels_of(frames, level=0):
    return [frame.levels[level].labels for frame in frames]


def share_that_stays(last, now, speed):
    """Share of the pixels that keep their label when the content moves to the left."""
    return (last[:, speed:] == now[:, : last.shape[1] - speed]).mean()


@pytest.mark.slow
@pytest.mark.parametrize("speed", [0, 4])
def test_labels_follow_the_motion(speed, device):
    frames = track(moving_frames(12, speed), 11 * [uniform_flow(-speed)], (N_SPIXELS, 12), device)
    for level, n_spixels in enumerate((12, N_SPIXELS)):
        labels = labels_of(frames, level)
        assert min(share_that_stays(*pair, speed) for pair in pairwise(labels)) > 0.6
        ids = np.unique(labels)
        np.testing.assert_array_equal(ids, np.arange(len(ids)))
        for each in labels:
            assert len(np.unique(each)) == n_spixels
            assert label(each + 1, background=0, connectivity=1).max() == n_spixels
    assert share_that_stays(labels[0], labels[-1], 11 * speed) > 0.15


def test_what_leaves_or_is_cut_never_returns():
    frames = moving_frames(8, 15)
    labels = labels_of(track(frames, 7 * [uniform_flow(-15)]))
    assert not set(np.unique(labels[0])) & set(np.unique(labels[-1]))  # after 105 pixels everything is new
    inconsistent = 2 * (np.full((60, 90, 2), 3, np.float32),)
    first, second, third = track([*2 * [frames[0]], make_scene(seed=1)], [uniform_flow(0), inconsistent])
    assert [each.is_shot_change for each in (first, second, third)] == [False, False, True]
    assert third.levels[0].labels.min() == second.levels[0].labels.max() + 1


@pytest.mark.slow
@pytest.mark.parametrize(("n_covered", "returns"), [(3, True), (12, False)])
def test_superpixels_return_after_they_were_covered(n_covered, returns):
    """Something appears in front for some frames; there, the flow of both directions does not agree."""
    scene, still, changed = make_scene(), uniform_flow(0), uniform_flow(0)
    changed[1][20:40, 30:60] = 20
    covered = scene.copy()
    covered[20:40, 30:60] = (255, 0, 0)
    frames = [scene, *n_covered * [covered], scene]
    labels = labels_of(track(frames, [changed, *(n_covered - 1) * [still], changed]))
    assert ((labels[0] == labels[-1])[22:38, 32:58].mean() > 0.5) == returns


def test_bad_settings_are_rejected():
    with pytest.raises(InputError, match="`fine_factor` of 1 disables region merging"):
        Tracker(Segmenter(SSNPix(), SCALES, fine_factor=1), 24)
    for n_spixels in (0, [], 2.5):
        with pytest.raises(InputError, match="`n_spixels` must be a positive integer"):
            Tracker(SEGMENTER, n_spixels)


def pan(n_frames=3):
    """Return frames of a real image whose content moves 6 pixels to the left."""
    return [ASTRONAUT[60:140, 150 + 6 * idx : 270 + 6 * idx] for idx in range(n_frames)]


GIVEN_FLOWS = {
    "estimated": lambda last, now: None,
    "forward": estimate_flow,
    "backward": lambda last, now: (None, estimate_flow(now, last)),
    "both": lambda last, now: (estimate_flow(last, now), estimate_flow(now, last)),
    "tensor": lambda last, now: torch.from_numpy(estimate_flow(last, now)).movedim(-1, 0)[None],
}


@pytest.mark.slow
@pytest.mark.parametrize("find_flow", GIVEN_FLOWS.values(), ids=GIVEN_FLOWS)
def test_tracks_follow_a_pan_and_end_at_a_shot_change(find_flow):
    frames = [*pan(), np.dstack(3 * [gravel()[:80, :120]])]
    results = track(frames, [find_flow(*pair) for pair in pairwise(frames)], 24)
    assert [each.is_shot_change for each in results] == [False, False, False, True]
    assert share_that_stays(results[0].labels, results[2].labels, 12) > 0.65
    assert results[3].track_ids.min() > results[2].track_ids.max()
    np.testing.assert_array_equal(results[3].superpixels.labels, SEGMENTER(frames[3], 24).labels)


def test_unknown_flow_ends_no_shot():
    flow = estimate_flow(*pan(2))
    flow[:10], flow[-5:] = np.nan, np.inf
    first, second = track(pan(2), [flow], 24)
    assert share_that_stays(first.labels, second.labels, 6) > 0.65


def test_given_flow_is_used():
    """The content moves horizontally, so flow with swapped axes must link other superpixels."""
    flow = estimate_flow(*pan(2))
    right, swapped = (track(pan(2), [(each, -each)], 96) for each in (flow, flow[..., ::-1]))
    shares = [share_that_stays(first.labels, second.labels, 6) for first, second in (right, swapped)]
    assert shares[0] > 0.7 > 0.5 > shares[1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["buffer", "tensor", "pillow"])
def test_formats_of_frames(kind):
    expected = track(pan(), [None, None], 24)
    tracker, buffer, results = Tracker(SEGMENTER, 24), np.empty_like(pan()[0]), []
    for frame in pan():
        buffer[:] = frame
        given = {"buffer": buffer, "tensor": torch.from_numpy(buffer).movedim(-1, 0)}
        results.append(tracker(given.get(kind, Image.fromarray(frame))))
    for result, wanted, frame in zip(results, expected, pan(), strict=True):
        np.testing.assert_array_equal(result.labels, wanted.labels)
        np.testing.assert_array_equal(result.superpixels.image_rgb, frame)


def test_a_hot_pixel_does_not_change_the_range_of_16_bits():
    frames = [frame.astype(np.uint16) * 4 for frame in pan()]
    frames[1][0, 0] = 4000
    _, second, third = track(frames, [None, None], 24)
    assert not second.is_shot_change
    np.testing.assert_allclose(third.superpixels.image_rgb, frames[2] / 4, atol=1.5)


def test_repeated_frames_other_sizes_and_reset():
    tracker, (first, second) = Tracker(SEGMENTER, 24), pan(2)
    tracker(first)
    moved = tracker(second)
    np.testing.assert_array_equal(tracker(second).labels, moved.labels)
    smaller = tracker(second[:60])
    assert smaller.is_shot_change
    tracker.reset()
    assert tracker(second[:60]).track_ids.min() > smaller.track_ids.max() > moved.track_ids.max()


def test_a_flow_model_gets_the_flow_from_the_previous_frame():
    segmenter = Segmenter.from_checkpoint(shipped_weights("fast_flow"))
    frame, is_object = np.dstack(3 * [gravel()[:96, :128]]), np.zeros((96, 128), bool)
    is_object[27:70, 37:85] = True  # only its motion shows it
    flow = np.dstack([3.0 * is_object, 0 * is_object])
    tracker = Tracker(segmenter, 12)
    previous = np.where(np.roll(is_object, -3, axis=1)[..., None], np.roll(frame, -3, axis=1), frame)
    first, second = tracker(previous), tracker(frame, flow=(np.roll(flow, -3, axis=1), -flow))
    without, with_flow = (
        ((each.superpixels.mean_of(is_object) > 0.5)[each.superpixels.labels] != is_object).mean()
        for each in (first, second)
    )
    assert with_flow < 0.7 * without


@pytest.mark.slow
@pytest.mark.parametrize("is_composite", [False, True])
def test_depth_may_be_missing_in_some_frames(is_composite):
    base = segmenter = Segmenter.from_checkpoint(shipped_weights("fast"))
    if is_composite:
        model = CompositeSSNModel.on_top_of(
            base.model, 2, n_extra_channels=1, n_descriptors=N_CHANNEL_DESCRIPTORS
        )
        scales = base.scales._replace(extra_scale=1.0, extra_name="depth")
        segmenter = Segmenter(model, scales, merging=base.merging)
    depth = np.where(np.hypot(*(np.indices((80, 150)) - 45)) < 25, 1.0, 3.0)
    tracker, results = Tracker(segmenter, 24), []
    for idx, frame in enumerate(pan(5)):
        results.append(tracker(frame, extra=depth[:, 6 * idx : 6 * idx + 120] if idx in (1, 2, 4) else None))
    assert agreement(results[0].superpixels.labels, base(pan()[0], 24).labels) > 0.99
    assert min(share_that_stays(last.labels, now.labels, 6) for last, now in pairwise(results)) > 0.5


def test_a_single_level_never_builds_the_hierarchy(monkeypatch):
    """Building it at the size of the frame would cost much of the time that half resolution saves."""
    for name in ("graph", "tree"):
        monkeypatch.setattr(Hierarchy, name, property(lambda _: pytest.fail("the hierarchy was built")))
    tracker = Tracker(Segmenter.from_checkpoint(shipped_weights("fast")), 30)
    first, second = (tracker(ASTRONAUT[:240, left : left + 320]) for left in (100, 106))
    assert second.superpixels.reduced_by == 2
    assert share_that_stays(first.labels, second.labels, 6) > 0.8


@pytest.mark.slow
def test_memory_is_constant():
    """Noise ends tracks in every frame. Any record of all frames or tracks would exceed the limit."""
    rng, flow = np.random.default_rng(0), np.zeros((12, 16, 2), np.float32)
    tracker = Tracker(Segmenter(SSNPix(), SCALES, n_iter=1), 6)
    sizes = []
    for _ in range(100):
        tracker(rng.integers(0, 256, (12, 16, 3), dtype=np.uint8), flow=(flow, flow))
        sizes.append(len(pickle.dumps(tracker)))
    assert max(sizes[50:]) < max(sizes[:50]) + 2000


def test_origins_equal_a_loop():
    rng = np.random.default_rng(0)
    backward = rng.normal(0, 3, (20, 31, 2)).astype(np.float32)
    forward = np.roll(-backward, 1, axis=1) + rng.normal(0, 0.5, backward.shape).astype(np.float32)
    for (row, col), origin in np.ndenumerate(find_origins(forward, backward)):
        back = backward[row, col].astype(float)
        y, x = round(row + back[0]), round(col + back[1])
        expected = NO_PIXEL
        if 0 <= y < 20 and 0 <= x < 31:
            there = forward[y, x].astype(float)
            if ((back + there) ** 2).sum() < 0.01 * ((back**2).sum() + (there**2).sum()) + 0.5:
                expected = y * 31 + x
        assert origin == expected


def test_the_best_pairs_are_linked():
    one, other = np.array([2, 1, 1, 0, 0]), np.array([1, 1, 0, 0, 2])
    one, other = link_pairs(one, other, np.array([0.4, 0.2, 0.3, 0.3, 0.1]))
    assert (one.tolist(), other.tolist()) == ([2, 0], [1, 0])


def test_numpy_scalars_give_the_same_tracks():
    frame = pan(1)[0].astype(np.int16) - 100
    expected = Tracker(SEGMENTER, [12, 200])(frame, value_range=(-100, 100))
    tracker = Tracker(SEGMENTER, [np.int8(12), np.uint8(200)])
    found = tracker(frame, value_range=(np.int8(-100), np.int8(100)))
    np.testing.assert_array_equal(found.labels, expected.labels)


@pytest.mark.parametrize("arguments", [(40,), ("fast", 40)])
def test_the_first_argument_must_be_a_segmenter(arguments):
    with pytest.raises(InputError, match=r"must be a Segmenter, such as Segmenter\.from_checkpoint"):
        Tracker(*arguments)
