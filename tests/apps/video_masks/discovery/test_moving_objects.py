"""`VideoGraph.moving_objects` finds what moves, without an annotation."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy.ndimage import affine_transform
from skimage import data
from skimage.draw import ellipse

from lib.apps.video_masks.discovery.motion import resembles_parallax
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.runtime.errors import InputError
from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
HEIGHT, WIDTH = 112, 192
GROUND = data.immunohistochemistry()
COATS = data.astronaut()[300:, 100:], data.rocket()[200:, 250:], data.coffee()[200:, 200:]


def film(paths, ground=GROUND):
    """Return frames and labels of textured ellipses, given the (row, column) of each one in each frame."""
    frames = np.stack(len(paths[0]) * [ground[100 : 100 + HEIGHT, :WIDTH]])
    truth = np.zeros(frames.shape[:3], int)
    for label, path in enumerate(paths, 1):
        for idx, (row, col) in enumerate(path):
            y, x = ellipse(row, col, 15, 19, shape=(HEIGHT, WIDTH))
            frames[idx, y, x], truth[idx, y, x] = COATS[label % 3][y - row + 40, x - col + 40], label
    return add_noise(frames), truth


def add_noise(frames):
    return np.random.default_rng(0).normal(frames, 2).clip(0, 255).astype(np.uint8)


def match(found, truth):
    """Return the highest IoU of each true object with a found one, over the whole video."""
    return [
        max(np.sum(own & (truth == label)) / np.sum(own | (truth == label)) for own in split(found))
        for label in range(1, truth.max() + 1)
    ]


def split(labels):
    return [labels == label for label in range(1, max(labels.max(), 1) + 1)]


@pytest.fixture(scope="module")
def disks():
    """The graph of two disks that move and a square that does not, and the labels of the disks."""
    frames, truth = make_two_disks(6)
    return VideoGraph(SEGMENTER, frames), truth * (truth < 3)


def test_each_moving_object_gets_a_label_and_a_still_one_gets_none(disks):
    graph, truth = disks
    found = graph.moving_objects()
    assert (found.shape, found.dtype, found.max()) == (truth.shape, np.int32, 2)
    assert min(match(found, truth)) > 0.85


@pytest.mark.slow
def test_the_limit_keeps_the_most_certain_object(disks):
    graph, _ = disks
    assert np.mean(graph.moving_objects(max_objects=1) == (graph.moving_objects() == 1)) > 0.999


@pytest.mark.slow
def test_a_gpu_finds_the_objects_of_a_cpu(disks, gpu):
    graph = VideoGraph(Segmenter.from_checkpoint("fast_flow", device=gpu), make_two_disks(6)[0])
    assert min(match(graph.moving_objects(), disks[0].moving_objects())) > 0.95


@pytest.mark.parametrize("limit", [0, -1, "all"])
def test_an_invalid_limit_is_rejected(disks, limit):
    with pytest.raises(InputError, match="max_objects"):
        disks[0].moving_objects(limit)


@pytest.mark.parametrize("name", ["fast", "composite"])
def test_a_model_without_channels_of_motion_is_rejected(name):
    graph = VideoGraph(Segmenter.from_checkpoint(name), make_two_disks(2)[0])
    with pytest.raises(InputError, match="channels of motion.*fast_flow"):
        graph.moving_objects()


@pytest.mark.slow
def test_an_object_keeps_its_label_while_it_rests():
    cols = [30, 36, 42, 48, 54, *8 * [60], 66, 72, 78, 84]
    frames, truth = film([[(56, col) for col in cols]])
    found = VideoGraph(SEGMENTER, frames).moving_objects()
    assert found.max() == 1
    assert min(match(*pair)[0] for pair in zip(found, truth, strict=True)) > 0.8


PASSING = [[(44, 55 + 6 * t) for t in range(14)], [(68, 135 - 6 * t) for t in range(14)]]
PARTING = [
    [(row + side * max(0, 3 * t - 27), 35 + 5 * t) for t in range(18)] for row, side in ((42, -1), (68, 1))
]


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("paths", [PASSING, PARTING], ids=["they pass each other", "they start together"])
def test_objects_that_touch_for_a_while_keep_their_own_labels(paths):
    frames, truth = film(paths)
    found = VideoGraph(SEGMENTER, frames).moving_objects()
    assert found.max() == 2
    assert min(match(found, truth)) > 0.8


def film_traffic(n_objects):
    """Return a clip in which an object enters on the left every ten frames, in one of two lanes."""
    times = range(10 * n_objects + 10)
    return film(
        [[(30 + 52 * (idx % 2), 12 * (t - 10 * idx) - 20) for t in times] for idx in range(n_objects)]
    )


@pytest.mark.release
@pytest.mark.slow
def test_passing_objects_get_their_own_labels_and_are_followed_only_while_they_are_visible(monkeypatch):
    frames, truth = film_traffic(4)
    graph, steps, forward = VideoGraph(SEGMENTER, frames), [], Propagator.forward
    monkeypatch.setattr(Propagator, "forward", lambda *args: steps.append(1) or forward(*args))
    found = graph.moving_objects()
    assert found.max() == 4
    assert min(match(found, truth)) > 0.75
    assert len(steps) < 4 * len(frames) / 2


@pytest.mark.parametrize(
    ("camera_speed", "relief", "own_speed", "is_parallax"),
    [(6, 1, 2, True), (6, 1, 12, False), (6, 0, 2, False), (0, 1, 2, False)],
    ids=["near a moving camera", "too fast", "a flat scene", "a fixed camera"],
)
def test_only_a_moving_camera_in_a_deep_scene_explains_a_motion(camera_speed, relief, own_speed, is_parallax):
    regions = np.arange(24 * 32)
    leaves = regions.reshape(24, 32).repeat(4, axis=0).repeat(4, axis=1)
    mask = np.isin(regions, leaves[40:56, 56:72])
    parallax = np.random.default_rng(0).uniform(-relief, relief, len(regions))
    speeds = camera_speed + np.where(mask, own_speed, parallax)
    flow = np.column_stack([np.zeros_like(speeds), speeds])
    graph = SimpleNamespace(leaves=leaves, sizes=np.bincount(leaves.ravel()))
    frame = SimpleNamespace(graph=graph, forward=flow, backward=-flow)
    assert resembles_parallax({0: mask}, [frame], [mask.astype(float)]) == is_parallax


@pytest.mark.slow
def test_an_object_that_enters_where_its_twin_has_left_gets_a_new_label():
    leaving, entering = range(120, 230, 10), range(230, 110, -10)
    frames, truth = film([[(56, col) for col in (*leaving, *entering)]])
    found = VideoGraph(SEGMENTER, frames).moving_objects()
    truth[len(leaving) :] *= 2
    assert found.max() == 2
    assert min(match(found, truth)) > 0.8


@pytest.mark.slow
def test_each_shot_has_its_own_objects_and_its_own_limit():
    paths = [[(30, 40 + 5 * t) for t in range(5)], [(82, 150 - 5 * t) for t in range(5)]]
    first, second = film(paths)[0], film(paths, ground=data.chelsea())[0]
    graph = VideoGraph(SEGMENTER, [*first, *second])
    assert graph.shots == [range(5), range(5, 10)]
    for limit, n_objects in ((None, 2), (1, 1)):
        found = graph.moving_objects(limit)
        before, after = (set(np.unique(found[shot])) - {0} for shot in graph.shots)
        assert (len(before), len(after)) == (n_objects, n_objects)
        assert before | after == set(range(1, 2 * n_objects + 1))


@pytest.mark.parametrize("order", [[0, 1], [0, 0, 1, 1, 1, 2, 3, 3]], ids=["two frames", "repeats"])
def test_short_videos_and_repeated_frames(order):
    frames, truth = make_two_disks(4)
    found = VideoGraph(SEGMENTER, frames[order]).moving_objects()
    assert min(match(found, truth[order] * (truth[order] < 3))) > 0.85


def move_camera(n_frames, zoom=1.0, shift=0.0):
    return np.stack(
        [
            affine_transform(
                GROUND, [zoom**t, zoom**t, 1], (90, 50 + shift * t, 0), (HEIGHT, WIDTH, 3), order=1
            )
            for t in range(n_frames)
        ]
    )


STILL_SCENES = {
    "one frame": lambda: move_camera(1),
    "identical frames": lambda: move_camera(3),
    "noise": lambda: add_noise(move_camera(4)),
    "pan": lambda: add_noise(move_camera(5, shift=3.3)),
    "zoom": lambda: add_noise(move_camera(5, zoom=1.01)),
}


@pytest.mark.slow
@pytest.mark.parametrize("scene", STILL_SCENES)
def test_a_video_without_objects_gets_empty_masks_and_one_warning(scene, caplog):
    graph = VideoGraph(SEGMENTER, STILL_SCENES[scene]())
    caplog.clear()
    found = graph.moving_objects()
    assert found.shape == graph.shape
    assert not found.any()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "no moving object" in caplog.text
