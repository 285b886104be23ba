"""The embedding of the flow model changes with the motion of an object, but its labels must not."""

import numpy as np
import pytest

from scenes import ASTRONAUT, move_disks
from ssn_superpixels import Segmenter, Tracker, VideoGraph

STEPS = {
    "bounces": 7 * [(3, 1)] + 8 * [(-3, 1)],
    "reverses": 7 * [(0, 3)] + 8 * [(0, -3)],
    "stops and starts": 5 * [(0, 3)] + 5 * [(0, 0)] + 5 * [(0, 3)],
}


@pytest.fixture(scope="module", params=STEPS)
def clip(request):
    """The frames, the graph and the masks of a ball. Another ball keeps moving, so no frame is a repeat."""
    paths = np.cumsum([[(30, 40), *STEPS[request.param]], [(105, 150), *15 * [(0, -3)]]], axis=1)
    frames, labels = move_disks(paths.tolist(), (136, 192), radius=22)
    frames = np.where(labels[..., None], frames, ASTRONAUT[:272:2, :384:2])
    frames = np.random.default_rng(0).normal(frames, 2).clip(0, 255).astype(np.uint8)
    return frames, VideoGraph(Segmenter.from_checkpoint("fast_flow"), frames), labels == 1


def follow(labels, is_ball):
    """Return the IoU of the ball in the last frame with the labels that it had in the second one."""
    own = [label for label in np.unique(labels[1]) if is_ball[1][labels[1] == label].mean() > 0.5]
    found = np.isin(labels[-1], own)
    return np.sum(found & is_ball[-1]) / np.sum(found | is_ball[-1])


@pytest.mark.slow
def test_the_ball_keeps_its_supervoxel(clip):
    _, graph, is_ball = clip
    assert follow(graph.supervoxels(32), is_ball) > 0.8


@pytest.mark.slow
def test_the_ball_keeps_its_track(clip):
    frames, _, is_ball = clip
    tracker = Tracker(Segmenter.from_checkpoint("fast_flow"), 12)
    assert follow([tracker(frame).labels for frame in frames], is_ball) > 0.8


def test_the_ball_keeps_its_propagated_mask(clip):
    _, graph, is_ball = clip
    assert follow(graph.propagate({0: is_ball[0]}), is_ball) > 0.8
