"""A part that is added to a found object does not return on something similar, and its loss is reported."""

import re

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from helpers import write_frames
from lib.apps.video_masks.annotation.source import VideoSource
from scenes import move_disks
from ssn_superpixels import Segmenter, VideoAnnotation

ROWS, COLS = np.indices((96, 160))


def add_parts(frames, masks, points, tmp_path):
    """Click on parts in frame 1 of an object with the found `masks`, and return the resulting masks."""
    write_frames(tmp_path / "clip", frames)
    (tmp_path / "labels").mkdir()  # The masks of a command count as found objects.
    for idx, mask in enumerate(masks):
        Image.fromarray(mask).save(tmp_path / f"labels/{idx}.png")
    argv = [str(tmp_path / "clip"), "--device=cpu", "--frame_step=1"]
    propagate_masks.main([*argv, f"--labels={tmp_path}/labels", f"--out_dir={tmp_path}/found"])
    annotation = VideoAnnotation.load(Segmenter.from_checkpoint("fast_flow"), argv[0], tmp_path / "found")
    for point in points:
        annotation.click(1, point, 1)
    annotation.save(tmp_path / "edited")
    return np.stack([Image.open(file) for file in sorted((tmp_path / "edited/masks").glob("*.png"))])


def draw_part(idx, row):
    return np.hypot(ROWS - row, COLS - 30 - 4 * idx) < 7


@pytest.mark.slow
def test_a_racket_does_not_return_on_a_logo(tmp_path, caplog):
    frames, truth = move_disks([[(40, 30 + 4 * idx) for idx in range(10)]], radius=16)
    for idx in (0, 1, 2, 3, 6, 7, 8, 9):  # The racket vanishes, and a still logo appears below its path.
        frames[idx][np.hypot(ROWS - (62 if idx < 4 else 72), COLS - min(30 + 4 * idx, 50)) < 7] = 240, 230, 40
    add_parts(frames, truth, [(62, 34)], tmp_path)  # The found masks lack the racket.

    caplog.clear()
    argv = [str(tmp_path / "clip"), "--device=cpu", "--frame_step=1"]
    files = propagate_masks.main(
        [*argv, f"--labels={tmp_path}/edited/annotation.json", f"--out_dir={tmp_path}/again"]
    )
    masks = np.stack([Image.open(file) for file in files])
    assert [mask[62, 30 + 4 * idx] for idx, mask in enumerate(masks[:4])] == [1, 1, 1, 1]
    assert not masks[4:, 64:].any()
    assert "added to object 1 in frame 1 is lost in frame 4" in caplog.text


@pytest.mark.slow
def test_the_loss_of_one_of_two_parts_is_reported(tmp_path, caplog):
    frames, truth = move_disks([[(40, 30 + 4 * idx) for idx in range(8)]], radius=16)
    for idx, frame in enumerate(frames):
        frame[draw_part(idx, 18)] = 40, 230, 240
        frame[draw_part(idx, 62) & (idx < 4)] = 240, 230, 40
    masks = add_parts(frames, truth, [(18, 34), (62, 34)], tmp_path)
    assert all(mask[18, 30 + 4 * idx] for idx, mask in enumerate(masks))
    assert re.findall(r"is lost in frame (\d+)", caplog.text) == ["4"]


@pytest.mark.slow
def test_a_part_that_the_found_object_has_is_not_lost(tmp_path, caplog, monkeypatch):
    frames, truth = move_disks([[(40, 30 + 4 * idx) for idx in range(4)]], radius=16)
    for idx, frame in enumerate(frames):
        frame[draw_part(idx, 62)] = 240, 230, 40
        truth[idx][draw_part(idx, 62) & (idx > 1)] = 1
    monkeypatch.setattr(VideoSource, "follow", lambda *arguments: iter(()))
    add_parts(frames, truth, [(62, 34)], tmp_path)
    assert re.findall(r"is lost in frame (\d+)", caplog.text) == ["0"]
