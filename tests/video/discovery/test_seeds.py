"""The search follows each object that no track covers, and follows no object twice for long."""

from unittest.mock import Mock

import numpy as np
import pytest

from lib.video.discovery import objects, tracks
from lib.video.discovery.proposals import Proposal
from lib.video.propagation.masks import measure_labels
from scenes import move_disks
from ssn_superpixels import Segmenter, VideoGraph

FRAMES, TRUTH = move_disks([[(25, 20 + 5 * t) for t in range(8)], [(72, 20 + 5 * t) for t in range(8)]])


@pytest.fixture(scope="module")
def graph():
    return VideoGraph(Segmenter.from_checkpoint("fast_flow"), FRAMES)


def true_track(graph, *labels):
    pairs = enumerate(zip(graph._linked.frames, TRUTH.astype(int), strict=True))
    return {idx: np.isin(measure_labels(frame, own, 3).argmax(axis=1), labels) for idx, (frame, own) in pairs}


def test_an_object_that_the_members_of_its_group_lack_is_found(graph, monkeypatch):
    group, first, second = (Proposal(3, true_track(graph, *each)[3], 1) for each in ([1, 2], [1], [2]))
    monkeypatch.setattr(objects, "rank_seeds", lambda *_: [group, second])
    monkeypatch.setattr(objects, "find_members", Mock(side_effect=[[first], [], []]))
    monkeypatch.setattr(objects, "complete_objects", lambda found, *_: found)
    found = graph.moving_objects()
    assert found.max() == 2
    assert found[TRUTH > 0].astype(bool).mean() > 0.9


@pytest.mark.parametrize(("label", "n_left"), [(1, 5), (2, 0)])
def test_a_sweep_ends_where_it_coincides_with_an_earlier_track(graph, label, n_left, monkeypatch):
    monkeypatch.setattr(tracks, "_MIN_SHARED", 3)
    own = true_track(graph, 1)
    sweep = iter(own.items())
    joined = dict(tracks.join_tracks(sweep, 1, [true_track(graph, label)], graph._linked.frames))
    np.testing.assert_equal(joined, own)
    assert len(list(sweep)) == n_left
