"""propagate_masks.py and `VideoAnnotation` work on a range of frames, whose masks keep their numbers."""

import csv
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from helpers import fails_with, write_frames, write_video
from lib.files.videos import open_video
from lib.runtime.errors import InputError
from scenes import move_disks
from ssn_superpixels import Segmenter, VideoAnnotation

av = pytest.importorskip("av")

FRAMES, TRUTH = move_disks([[(48, 30 + 3 * t) for t in range(12)]])


@pytest.fixture(autouse=True)
def _clip(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_frames(Path("frames"), FRAMES)
    write_video(av, Path("clip.mp4"), list(FRAMES), shape=FRAMES.shape[1:3])
    Path("masks").mkdir()
    for idx in (0, 6):
        Image.fromarray(TRUTH[idx]).save(f"masks/{idx:05}.png")


@pytest.mark.slow
@pytest.mark.parametrize("video", ["frames", "clip.mp4"])
@pytest.mark.parametrize("objects", ["--labels=masks", "--moving_objects"])
def test_the_results_of_a_range_keep_their_frame_numbers(video, objects):
    files = propagate_masks.main([video, objects, "--first=4", "--last=9", "--out_dir=out"])
    assert files == sorted(Path("out/masks").iterdir())
    assert [int(file.stem) for file in files] == [4, 5, 6, 7, 8, 9]
    masks = np.stack([np.array(Image.open(file)) for file in files])
    assert ((masks & TRUTH[4:10]).sum(axis=(1, 2)) > 0.85 * (masks | TRUTH[4:10]).sum(axis=(1, 2))).all()
    rows = csv.DictReader(Path("out/objects.csv").read_text(encoding="utf-8-sig").splitlines())
    assert [int(row["frame"]) for row in rows] == [4, 5, 6, 7, 8, 9]
    assert len(open_video(Path("out/overlay.mp4"))) == 6
    loaded = VideoAnnotation.load(Segmenter.from_checkpoint(), video, "out")
    np.testing.assert_array_equal(loaded.propagate(), masks)


@pytest.mark.slow
def test_a_trial_does_not_block_the_full_run_and_an_error_names_the_range(capsys):
    argv = ["clip.mp4", "--labels=masks"]
    propagate_masks.main([*argv, "--first=5", "--last=7"])
    with pytest.raises(InputError, match=r"frames 5 to 7, but `first` and `last` select the frames 5 to 8"):
        VideoAnnotation.load(Segmenter.from_checkpoint(), "clip.mp4", "propagated", last=8)
    assert len(propagate_masks.main(argv)) == 12
    assert "frames 0 to 11, but --first and --last" in fails_with(
        propagate_masks.main, [*argv, "--last=1"], capsys
    )
    assert propagate_masks.main([*argv, "--last=1", "--overwrite"]) == sorted(
        Path("propagated/masks").iterdir()
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--first=12"], "--first must be a frame from 0 to 11"),
        (["--first=5", "--last=4"], "--last must be a frame from 5 on"),
        (["--first=1", "--last=5"], "no frame from --first to --last is annotated"),
    ],
)
def test_an_unusable_range_is_rejected(options, message, capsys):
    assert message in fails_with(propagate_masks.main, ["clip.mp4", "--labels=masks", *options], capsys)
    assert not Path("propagated").exists()


@pytest.mark.slow
@pytest.mark.parametrize("objects", ["--labels=masks", "--moving_objects"])
def test_a_file_that_cannot_fit_is_rejected_before_it_is_decoded(objects, monkeypatch, capsys):
    write_video(av, Path("clip.mp4"), 4 * list(FRAMES), shape=FRAMES.shape[1:3])
    monkeypatch.setattr("lib.apps.video_masks.storage._MAX_IN_MEMORY", 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=1_000_000))
    with monkeypatch.context() as patch:
        patch.setattr("lib.apps.video_masks.annotation.mask_files.open_video", None)
        error = fails_with(propagate_masks.main, ["clip.mp4", objects], capsys)
    assert all(advice in error for advice in ("TMPDIR", "--first", "--last", "--reduce"))
    assert len(propagate_masks.main(["clip.mp4", objects, "--last=1"])) == 2
