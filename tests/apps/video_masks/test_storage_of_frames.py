"""The temporary storage of a graph works in forked processes."""

import os

import pytest

from lib.apps.video_masks.storage import FrameStore


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_parent_and_its_child_read_and_append_at_the_same_time(monkeypatch):
    monkeypatch.setattr("lib.apps.video_masks.storage._MAX_IN_MEMORY", 10_000)
    store = FrameStore()
    frames = {store.add(frame): frame for frame in (1000 * [idx] for idx in range(100))}
    child, is_right = os.fork(), False
    try:
        frames |= {store.add(frame): frame for frame in (700 * [child, idx] for idx in range(300))}
        is_right = len(frames) == 400 and all(store.load(key) == frame for key, frame in frames.items())
    finally:
        if not child:
            os._exit(int(not is_right))
    assert (is_right, os.waitpid(child, 0)[1]) == (True, 0)
