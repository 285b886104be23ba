from copy import copy

import pytest

from scenes import make_two_disks
from ssn_superpixels import Segmenter, VideoAnnotation


@pytest.fixture(scope="session")
def shared():
    """An empty annotation, and one with the moving objects. Their copies share one graph."""
    empty = VideoAnnotation(Segmenter.from_checkpoint("fast_flow"), make_two_disks(7)[0])
    found = copy(empty)
    assert found.add_moving_objects() == found.objects == [1, 2]
    return empty, found


@pytest.fixture
def empty(shared):
    return copy(shared[0])


@pytest.fixture
def found(shared):
    return copy(shared[1])
