"""The search follows each object that no track covers, and follows no object twice for long."""

from unittest.mock import Mock

import numpy as np
import pytest

from lib.apps.video_masks.discovery import fixed_camera, objects, tracks
from lib.apps.video_masks.discovery.proposals import Proposal
from lib.apps.video_masks.discovery.ratings import MovingObject
from lib.apps.video_masks.propagation.masks import measure_labels
from scenes import move_disks
from ssn_superpixels import Segmenter, VideoGraph

FRAMES, TRUTH = move_disks([[(25, 20 + 5 * t) for t in range(8)], [(72, 20 + 5 * t) for t in range(8)]])


@pytest.fixture(scope="module")
def graph():
    return VideoGraph(Segmenter.from_checkpoint("fast_flow"), FRAMES)


def true_track(graph, *labels):
    pairs = enumerate(zip(graph._linked.frames, TRUTH.astype(int), strict=True))
    return {idx: np.isin(measure_labels(frame, own, 3).argmax(axis=1), labels) for idx, (frame, own) in pairs}


@pytest.mark.slow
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


def test_an_object_is_kept_if_a_better_track_has_spread_over_its_keyframe(graph, monkeypatch):
    spread = true_track(graph, 1) | {3: true_track(graph, 1, 2)[3]}
    rate = objects._rate_track

    def prefer_spread(key_idx, *others):
        rated = rate(key_idx, *others)
        return rated._replace(certainty=rated.certainty + (key_idx == 1))

    monkeypatch.setattr(objects, "_follow_seeds", lambda *_: [(1, spread), (3, true_track(graph, 2))])
    monkeypatch.setattr(objects, "_rate_track", prefer_spread)
    monkeypatch.setattr(objects, "complete_objects", lambda found, *_: found)
    assert (graph.moving_objects()[TRUTH == 2] > 0).mean() > 0.9


def test_a_part_that_the_grouping_splits_off_a_track_needs_no_new_evidence(graph, monkeypatch):
    jumping = true_track(graph, 1) | {idx: mask for idx, mask in true_track(graph, 2).items() if idx > 0}
    monkeypatch.setattr(objects, "search_shot", lambda *_: [MovingObject(0, jumping, 0.8, 0.8)])
    monkeypatch.setattr(
        fixed_camera, "rate_object", lambda idx, track, *_: MovingObject(idx, track, 0.3, 0.3)
    )
    assert (graph.moving_objects()[TRUTH == 2] > 0).mean() > 0.8
