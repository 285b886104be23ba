"""An object that has left the frame returns only near its exit, whatever the network predicts."""

import numpy as np
import pytest
import torch

from lib.apps.video_masks.propagation.propagator import Propagator
from scenes import ASTRONAUT, move_disks
from ssn_superpixels import Segmenter, VideoGraph

SEGMENTER = Segmenter.from_checkpoint("fast_flow")
LEAVING = [(48, col) for col in range(18, -19, -6)]
ABSENT = (-200, -200)


@pytest.fixture(autouse=True)
def network_that_selects_everything_red(monkeypatch):
    def forward(self, frame, previous, links, probabilities, references):
        is_red = frame.color[:, 1] > 0.4
        return [torch.eye(probabilities.shape[1])[is_red.long()]]

    monkeypatch.setattr(Propagator, "forward", forward)


def film(path, radius=13):
    frames, truth = move_disks([path], radius=radius)
    return VideoGraph(SEGMENTER, frames, single_shot=True), truth


def recall(found, truth):
    return np.mean(found[truth == 1] == 1)


@pytest.fixture(scope="module")
def with_a_twin():
    return film([*LEAVING, *((48, col) for col in range(166, 135, -6))])


@pytest.mark.slow
@pytest.mark.parametrize(("key", "own", "other"), [(0, 1, -1), (12, -2, 0)])
def test_a_twin_on_the_other_side_gets_no_label(with_a_twin, key, own, other):
    graph, truth = with_a_twin
    found = graph.propagate({key: truth[key]})
    assert recall(found[own], truth[own]) > 0.9
    assert not found[other].any()


@pytest.mark.parametrize("is_shown_later", [False, True])
def test_the_exit_holds_across_keyframes_unless_one_shows_the_object(with_a_twin, is_shown_later):
    graph, truth = with_a_twin
    corner = np.zeros_like(truth[0])
    corner[:15, 70:90] = 2
    masks = {0: truth[0], 6: corner, 10: corner} | ({12: truth[12]} if is_shown_later else {})
    found = graph.propagate(masks, partial=True)
    for idx in (9, 10, 11):
        assert recall(found[idx], truth[idx]) == pytest.approx(float(is_shown_later), abs=0.15)


def test_a_class_may_return_anywhere(with_a_twin):
    graph, truth = with_a_twin
    assert recall(graph.propagate({0: truth[0] + 1})[-1] - 1, truth[-1]) > 0.9


def test_a_class_may_return_anywhere_if_another_class_has_the_label_0(with_a_twin):
    graph, truth = with_a_twin
    classes = np.where(truth[0], 1, 2)
    classes[:10] = 0
    assert recall(graph.propagate({0: classes})[-1], truth[-1]) > 0.9


@pytest.mark.slow
def test_an_object_leaves_although_the_flow_misses_it():
    frames, truth = move_disks([[(48, col) for col in (*range(50, -31, -16), 166, 150, 134)]])
    graph = VideoGraph(SEGMENTER, frames, flow=np.zeros((*truth.shape, 2)), single_shot=True)
    found = graph.propagate({0: truth[0]})
    assert recall(found[2], truth[2]) > 0.9
    assert not found[-1].any()


@pytest.mark.parametrize(
    ("path", "radius"),
    [
        pytest.param([*LEAVING, (30, 4), (30, 10)], 13, id="returns near its exit"),
        pytest.param([(90, 15), (90, 21), (90, 27), ABSENT, (90, 140)], 13, id="hidden along the border"),
        pytest.param([(48, 0), (48, 4), (48, 8), ABSENT, (48, 140)], 13, id="hidden while it enters"),
        pytest.param([*((48, col) for col in range(40, -50, -8)), (48, 150)], 40, id="large"),
    ],
)
@pytest.mark.slow
def test_other_objects_are_not_held_back(path, radius):
    graph, truth = film(path, radius)
    assert recall(graph.propagate({0: truth[0]})[-1], truth[-1]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("partial", [False, True])
def test_a_shot_is_propagated_with_its_own_labels_only(partial):
    """The network gives red the second label that it knows, which would be that of the first shot."""
    frames, truth = move_disks([[(48, 40), (48, 46), (48, 52)]])
    other = np.where(truth[..., None], frames, ASTRONAUT[:96, 300:460, :1] // 2 + np.uint8([0, 60, 120]))
    graph = VideoGraph(SEGMENTER, [*frames, *other[:, ::-1, ::-1]])
    found = graph.propagate({0: truth[0], 3: 7 * truth[0, ::-1, ::-1]}, partial=partial)
    assert [np.unique(found[shot]).tolist() for shot in graph.shots] == [[0, 1], [0, 7]]
