"""A click changes only its surroundings, and it is kept even if it changes nothing."""

from copy import copy

import numpy as np
import pytest
from scipy import ndimage

from scenes import make_two_disks, move_disks
from ssn_superpixels import Segmenter, VideoAnnotation

_, TRUTH = make_two_disks(7)


@pytest.fixture(scope="module")
def twins():
    """Two equal disks that move alike, 8 pixels apart."""
    frames, truth = move_disks([[(row, 50 + 4 * t) for t in range(4)] for row in (30, 64)])
    return VideoAnnotation(Segmenter.from_checkpoint("fast_flow"), frames), truth


@pytest.mark.slow
def test_the_first_click_of_an_object_does_not_take_its_neighbor(twins):
    annotation, truth = copy(twins[0]), twins[1]
    annotation.click(0, (30, 50), 1)
    assert not annotation.click(2, (64, 58), 2)[truth[2] == 1].any()
    masks = annotation.propagate()
    assert min(np.mean(masks[truth == label] == label) for label in (1, 2)) > 0.9


def test_a_correction_adds_no_distant_piece(twins):
    annotation, truth = copy(twins[0]), twins[1]
    before = annotation.add_mask(1, (truth[1] == 1) & (np.arange(160) < 56), 1)
    after = annotation.click(1, (30, 61), 1)
    assert np.mean(after[truth[1] == 1]) > 0.9
    assert not after[truth[1] == 2].any()
    assert ndimage.label(after != before, np.ones((3, 3)))[1] == 1


@pytest.mark.parametrize("is_found", [False, True])
@pytest.mark.parametrize("method", ["click", "paint"])
def test_an_edit_inside_a_mask_outlasts_a_removal_in_the_next_frame(shared, is_found, method):
    annotation = copy(shared[is_found])
    if not is_found:
        annotation.add_mask(0, TRUTH[0] == 1, 1)
    before = annotation.propagate()[5]
    label = int(before[30, 45])
    np.testing.assert_array_equal(getattr(annotation, method)(5, (30, 45), label), before)
    assert 5 in annotation.keyframes
    annotation.erase(4, label)
    assert annotation.propagate()[[4, 5], 30, 45].tolist() == [0, label]
