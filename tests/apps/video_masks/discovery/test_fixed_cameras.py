"""The background image of a fixed camera completes the moving objects, and gives each one its own label."""

import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter, map_coordinates

from lib.apps.video_masks.discovery import grouping, objects
from lib.apps.video_masks.discovery.background import estimate_background
from lib.apps.video_masks.discovery.ratings import MovingObject
from lib.apps.video_masks.propagation.masks import measure_labels
from lib.runtime.errors import InputError
from scenes import ASTRONAUT, GRAVEL, make_two_disks, move_disks
from ssn_superpixels import Segmenter, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
ROWS, COLS = np.indices((96, 160))


def add_noise(frames, sigma=2):
    return np.random.default_rng(0).normal(frames, sigma).clip(0, 255).astype(np.uint8)


def count_found(found, truth, min_iou=0.5):
    """Return how many true objects have a label of their own."""
    masks = [found == label for label in range(1, found.max() + 1)]
    return sum(
        any(np.sum(mask & own) > min_iou * np.sum(mask | own) for mask in masks)
        for own in (truth == label for label in range(1, truth.max() + 1))
    )


def complete(graph, tracked, monkeypatch):
    """Return the moving objects if the search has found the labels (T, H, W)."""

    def search(network, frames, *_):
        pairs = zip(frames, tracked.astype(int), strict=True)
        labels = [measure_labels(frame, each, 3).argmax(axis=1) for frame, each in pairs]
        tracks = [{idx: own == k for idx, own in enumerate(labels) if k in own} for k in (1, 2)]
        return [MovingObject(min(track), track, 0.8, 0.8) for track in tracks if track]

    monkeypatch.setattr(objects, "search_shot", search)
    return graph.moving_objects()


@pytest.fixture(scope="module")
def passing():
    """The graph of two equal disks that cross the frame in opposite directions, and their labels."""
    frames, truth = move_disks(
        [[(25, 20 + 8 * t) for t in range(16)], [(72, 140 - 8 * t) for t in range(16)]]
    )
    return VideoGraph(SEGMENTER, add_noise(frames)), truth


FAULTY_SEARCHES = {
    "nothing": lambda truth: 0 * truth,
    "one of them": lambda truth: truth == 1,
    "only their upper halves": lambda truth: truth * ((ROWS < 25) | ((ROWS > 50) & (ROWS < 72))),
    "one label for both": lambda truth: truth > 0,
    "a label that jumps": lambda truth: np.concatenate([truth[:8] == 1, truth[8:] == 2]),
    "a patch of the ground": lambda truth: np.maximum(truth == 1, 2 * ((abs(ROWS - 48) < 8) & (COLS < 30))),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTY_SEARCHES)
def test_each_object_gets_one_whole_label_whatever_the_search_has_found(passing, fault, monkeypatch):
    graph, truth = passing
    found = complete(graph, FAULTY_SEARCHES[fault](truth), monkeypatch)
    assert found.max() == count_found(found, truth, min_iou=0.8) == 2


@pytest.fixture(scope="module")
def latecomer():
    """A large disk that moves throughout, and a small one that steps out slowly in the last frames."""
    frames, truth = move_disks([[(48, 30 + t) for t in range(28)]], radius=24)
    late, is_late = move_disks([[(48, 125 + t) for t in range(7)]], radius=12)
    frames[-7:][is_late > 0], truth[-7:][is_late > 0] = late[is_late > 0], 2
    return VideoGraph(SEGMENTER, add_noise(frames)), truth


@pytest.mark.slow
@pytest.mark.parametrize("n_tracked", [1, 2])
def test_an_object_that_enters_late_gets_its_own_label(latecomer, n_tracked, monkeypatch):
    graph, truth = latecomer
    found = complete(graph, (truth > 0) & (truth <= n_tracked), monkeypatch)
    assert found.max() == count_found(found, truth) == 2


def test_a_fragment_is_near_only_one_of_two_objects():
    frame = SimpleNamespace(
        centers=np.array([[40, 40], [40, 110], [47, 110]]),
        graph=SimpleNamespace(sizes=np.array([600, 120, 1])),
    )
    compared = grouping._compare_pieces(frame, np.array([1, 2, 3]), np.array([1, 0, 0]))
    assert [pair for pair, is_near, _ in compared if is_near] == [(2, 3)]


@pytest.mark.slow
@pytest.mark.parametrize("is_tracked", [False, True])
def test_a_shadow_neither_joins_its_object_nor_becomes_one(is_tracked, monkeypatch):
    frames, truth = move_disks([[(35, 20 + 8 * t) for t in range(14)]])
    is_shadow = np.roll(truth, (20, 8), axis=(1, 2)) > truth
    graph = VideoGraph(SEGMENTER, add_noise(np.where(is_shadow[..., None], 0.55 * frames, frames), 1))
    found = complete(graph, truth + (is_shadow & is_tracked), monkeypatch)
    assert found.max() == count_found(found, truth) == 1
    assert found[is_shadow].mean() < 0.2


@pytest.mark.slow
def test_an_object_that_only_appears_is_not_a_moving_one(monkeypatch):
    frames, truth = move_disks([[(20, 20 + 8 * t) for t in range(16)], [*9 * [(-99, -99)], *7 * [(75, 80)]]])
    found = complete(VideoGraph(SEGMENTER, add_noise(frames)), truth == 1, monkeypatch)
    assert found.max() == 1
    assert not found[truth == 2].any()


@pytest.mark.slow
def test_a_waving_tree_is_not_an_object():
    frames, truth = move_disks([[(75, 20 + 7 * t) for t in range(16)]])
    gusts = gaussian_filter(np.random.default_rng(0).normal(size=(16, 2, 40, 60)), (0.7, 0, 6, 6))
    for frame, gust in zip(frames, 1.5 * gusts / gusts.std(), strict=True):
        leaves = map_coordinates(GRAVEL, np.indices((40, 60)) + gust + 100, order=1)
        frame[:40, :60] = leaves[..., None] * (0.3, 0.8, 0.2)
    found = VideoGraph(SEGMENTER, add_noise(frames)).moving_objects()
    assert found.max() == count_found(found, truth) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "gains", [np.linspace(0.9, 1.3, 6), [0.9, 1, 1.1, 0.7, 0.6, 0.7]], ids=["fade", "flicker"]
)
def test_a_change_of_exposure_does_not_move_a_resting_object(gains, monkeypatch):
    frames, truth = move_disks([6 * [(48, 80)]], radius=25)
    graph = VideoGraph(SEGMENTER, add_noise(frames * np.reshape(gains, (-1, 1, 1, 1))))
    assert not complete(graph, truth, monkeypatch).any()


@pytest.mark.slow
def test_a_slow_object_that_never_uncovers_its_background_is_kept(monkeypatch):
    frames, truth = move_disks([[(48, 80 + t) for t in range(5)]], radius=25)
    found = complete(VideoGraph(SEGMENTER, add_noise(frames)), truth, monkeypatch)
    assert count_found(found, truth, min_iou=0.85) == 1


@pytest.mark.slow
@pytest.mark.parametrize("lefts", [range(0, 12, 2), [0, 2, 1, 3, 0, 2], [0, 1]], ids=["pan", "shake", "two"])
def test_a_camera_that_is_not_fixed_gets_no_background(lefts):
    frames = VideoGraph(SEGMENTER, [ASTRONAUT[:96, left : left + 160] for left in lefts])._linked.frames
    nothing = [np.zeros(len(frame), bool) for frame in frames]
    assert estimate_background(frames, nothing, nothing) is None


def test_the_background_of_a_longer_shot_takes_no_more_memory(passing):
    peaks = []
    for n_repeats in (3, 30):
        frames = n_repeats * passing[0]._linked.frames
        nothing = [np.zeros(len(frame), bool) for frame in frames]
        tracemalloc.start()
        assert estimate_background(frames, nothing, nothing)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.1 * peaks[0]


def film_animals(floor, n_rows, n_cols, n_frames):
    """Return frames and labels of dark animals that walk in small circles on a floor (H, W)."""
    rows, cols = np.indices(floor.shape)
    truth = np.zeros((n_frames, *floor.shape), int)
    for label, cell in enumerate(np.ndindex(n_rows, n_cols), 1):
        row, col = (np.add(cell, 0.5) * floor.shape) / (n_rows, n_cols)
        for labels, angle in zip(truth, 2 * label + 0.25 * np.arange(n_frames), strict=True):
            offsets = (rows - row - 10 * np.sin(angle)) / 8, (cols - col - 10 * np.cos(angle)) / 13
            labels[np.hypot(*offsets) < 1] = label
    return add_noise(np.where(truth, 50, floor)[..., None].repeat(3, axis=3)), truth


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("floor", "grid"),
    [(160 + GRAVEL[:216, :320] / 3.2, (4, 6)), (np.full((216, 320), 200), (2, 3))],
    ids=["two dozen on gravel", "six on a plain floor"],
)
def test_all_animals_are_found(floor, grid):
    frames, truth = film_animals(floor, *grid, n_frames=10)
    found = VideoGraph(SEGMENTER, frames).moving_objects()
    assert found.max() == count_found(found, truth) == truth.max()


@pytest.mark.slow
@pytest.mark.parametrize("weight", [0.3, 2])
def test_the_weight_of_the_flow_does_not_hide_the_objects(weight):
    frames, truth = make_two_disks(5)
    found = VideoGraph(Segmenter.from_checkpoint("fast_flow", extra_weight=weight), frames).moving_objects()
    assert found.max() == count_found(found, truth * (truth < 3), min_iou=0.85) == 2


def test_a_weight_of_zero_is_rejected():
    graph = VideoGraph(Segmenter.from_checkpoint("fast_flow", extra_weight=0), make_two_disks(2)[0])
    with pytest.raises(InputError, match="extra_weight"):
        graph.moving_objects()
