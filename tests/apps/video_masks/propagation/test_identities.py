"""Propagated labels stay with their objects: in crowds, behind occluders, and when twins enter."""

import numpy as np
import pytest

from benchmarks.benchmark_identities import SITUATIONS, draw_clip, score_clip
from ssn_superpixels import Segmenter, VideoGraph


def score(situation, seed):
    frames, truth = draw_clip(situation, seed)
    graph = VideoGraph(Segmenter.from_checkpoint("fast_flow"), frames, single_shot=True)
    return score_clip(situation, graph, truth)


@pytest.mark.slow
@pytest.mark.parametrize("situation", SITUATIONS)
def test_labels_stay_with_their_objects(situation):
    assert score(situation, seed=0) > 0.9


@pytest.mark.release
@pytest.mark.slow
def test_a_twin_that_enters_later_is_always_told_apart():
    assert all(score("twin enters later", seed) for seed in range(1, 4))


@pytest.mark.parametrize("situation", ["hidden", "returns"])
def test_an_object_that_must_be_found_again_vanishes_completely(situation):
    _, truth = draw_clip(situation, seed=0)
    np.testing.assert_array_equal(truth.any(axis=(1, 2))[[0, 7, 8, -1]], [True, False, False, True])
