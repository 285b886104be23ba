"""Propagated labels stay with their objects: in crowds, behind occluders, and when twins enter."""

import numpy as np
import pytest

from benchmarks.benchmark_identities import SITUATIONS, draw_clip, score_clip
from ssn_superpixels import Segmenter, VideoGraph


@pytest.mark.slow
@pytest.mark.parametrize("situation", SITUATIONS)
def test_labels_stay_with_their_objects(situation):
    frames, truth = draw_clip(situation, seed=0)
    graph = VideoGraph(Segmenter.from_checkpoint("fast_flow"), frames, single_shot=True)
    assert score_clip(situation, graph, truth) > 0.9


@pytest.mark.parametrize("situation", ["hidden", "returns"])
def test_an_object_that_must_be_found_again_vanishes_completely(situation):
    _, truth = draw_clip(situation, seed=0)
    np.testing.assert_array_equal(truth.any(axis=(1, 2))[[0, 7, 8, -1]], [True, False, False, True])
