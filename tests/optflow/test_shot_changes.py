"""Shot changes are detected, but noise, a change of exposure and dropped frames are not taken for one."""

import numpy as np
import pytest
from PIL import Image
from skimage.data import astronaut, coffee

import inference_base_model
from lib.optflow.estimation import QUICK, estimate_flow_between
from lib.optflow.shot_changes import is_shot_change
from ssn_superpixels import Segmenter, Tracker

SCENE, OTHER_SCENE = astronaut()[:360:2, ::2], coffee()[:360:2, :480:2]
FRAME = SCENE[:, :240]


def before_a_wall(idx, noise=3):
    """Return a frame in which a small textured object moves in front of a plain wall."""
    frame = np.full((180, 240, 3), 170.0)
    frame[60:120, 40 + 2 * idx : 100 + 2 * idx] = SCENE[30:90, 80:140]
    return (frame + np.random.default_rng(idx).normal(0, noise, frame.shape)).clip(0, 255).astype(np.uint8)


def exposed(frame, gain):
    return (gain * frame).clip(0, 255).astype(np.uint8)


def with_bars(frame):
    return np.pad(frame, ((0, 0), (70, 70), (0, 0)))


PAIRS = {
    "noise": (before_a_wall(0), before_a_wall(1), False),
    "strong noise": (before_a_wall(0, 8), before_a_wall(1, 8), False),
    "dropped frames": (before_a_wall(0), before_a_wall(45), False),
    "brighter": (FRAME, exposed(SCENE[:, 2:242], 1.6), False),
    "darker": (FRAME, exposed(SCENE[:, 2:242], 0.5), False),
    "clipped wall": (before_a_wall(0), exposed(before_a_wall(1), 1.7), False),
    "other scene": (FRAME, OTHER_SCENE, True),
    "wall to scene": (before_a_wall(0), OTHER_SCENE, True),
    "to black": (FRAME, np.zeros_like(FRAME), True),
    "black bars": (with_bars(FRAME), with_bars(OTHER_SCENE), True),
    "gray scenes": (FRAME[..., [1, 1, 1]], OTHER_SCENE[..., [1, 1, 1]], True),
    "dark scenes": (exposed(FRAME, 0.2), exposed(OTHER_SCENE, 0.2), True),
}


@pytest.mark.parametrize("is_inverted", [False, True])
@pytest.mark.parametrize(("first", "second", "expected"), PAIRS.values(), ids=PAIRS)
def test_a_shot_change_needs_other_content(first, second, expected, is_inverted):
    step = estimate_flow_between(first, second, QUICK)
    assert is_shot_change(step[..., :2], step[..., 2:], (first, second), is_inverted=is_inverted) == expected


@pytest.mark.slow
@pytest.mark.parametrize("has_stored_flow", [False, True])
def test_the_tracker_and_the_command_agree(tmp_path, monkeypatch, has_stored_flow):
    monkeypatch.chdir(tmp_path)
    frames = [before_a_wall(0), before_a_wall(1), exposed(before_a_wall(2), 1.3), OTHER_SCENE]
    flow = np.zeros((180, 240, 2), np.float32) if has_stored_flow else None
    for name in ("frames", "flow"):
        (tmp_path / name).mkdir()
    for idx, frame in enumerate(frames):
        Image.fromarray(frame).save(f"frames/{idx}.png")
        if has_stored_flow and idx > 0:
            np.save(f"flow/{idx - 1}.npy", flow)

    tracker = Tracker(Segmenter.from_checkpoint(), 20)
    assert [tracker(frame, flow=flow).is_shot_change for frame in frames] == [False, False, False, True]
    options = ["--flow", "flow"] if has_stored_flow else []
    assert inference_base_model.main(["frames", "--nspix=20", "--temporal", *options]).cuts == [3]
