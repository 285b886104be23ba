"""A part that is added to a found object does not return on something similar."""

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from helpers import write_frames
from scenes import move_disks
from ssn_superpixels import Segmenter, VideoAnnotation

ROWS, COLS = np.indices((96, 160))


@pytest.mark.slow
def test_a_racket_does_not_return_on_a_logo(tmp_path, caplog):
    frames, truth = move_disks([[(40, 30 + 4 * idx) for idx in range(10)]], radius=16)
    for idx in (0, 1, 2, 3, 6, 7, 8, 9):  # The racket vanishes, and a still logo appears below its path.
        frames[idx][np.hypot(ROWS - (62 if idx < 4 else 72), COLS - min(30 + 4 * idx, 50)) < 7] = 240, 230, 40
    write_frames(tmp_path / "clip", frames)
    # The masks of a command count as found objects. These lack the racket.
    (tmp_path / "labels").mkdir()
    for idx, mask in enumerate(truth):
        Image.fromarray(mask).save(tmp_path / f"labels/{idx}.png")
    argv = [str(tmp_path / "clip"), "--device=cpu", "--frame_step=1"]
    propagate_masks.main([*argv, f"--labels={tmp_path}/labels", f"--out_dir={tmp_path}/found"])
    annotation = VideoAnnotation.load(Segmenter.from_checkpoint("fast_flow"), argv[0], tmp_path / "found")
    annotation.click(1, (62, 34), 1)
    annotation.save(tmp_path / "edited")

    caplog.clear()
    files = propagate_masks.main(
        [*argv, f"--labels={tmp_path}/edited/annotation.json", f"--out_dir={tmp_path}/again"]
    )
    masks = np.stack([Image.open(file) for file in files])
    assert [mask[62, 30 + 4 * idx] for idx, mask in enumerate(masks[:4])] == [1, 1, 1, 1]
    assert not masks[4:, 64:].any()
    assert "added to object 1 in frame 1 is lost in frame 4" in caplog.text
