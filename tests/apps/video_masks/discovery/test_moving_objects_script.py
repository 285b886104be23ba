"""`propagate_masks.py --moving_objects` writes the outputs of a propagation, without annotations."""

import csv
import logging
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from helpers import fails_with, write_frames, write_video
from lib.apps.video_masks.annotation import mask_files
from lib.files.videos import open_video
from lib.runtime.errors import InputError
from scenes import make_two_disks

av = pytest.importorskip("av")

FRAMES, TRUTH = make_two_disks(4)


@pytest.fixture(autouse=True)
def _in_a_folder_with_frames(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_frames(Path("clip"), FRAMES)


def run(*argv):
    return np.stack([Image.open(file) for file in propagate_masks.main(argv)])


@pytest.mark.slow
def test_the_masks_the_overlay_and_the_log(caplog):
    write_video(av, Path("clip.mp4"), FRAMES, shape=FRAMES.shape[1:3])
    with caplog.at_level(logging.INFO):
        masks = run("clip.mp4", "--moving_objects", "--out_dir=out")
    assert masks.max() == 2
    assert np.mean((masks > 0) == np.isin(TRUTH, [1, 2])) > 0.98
    assert Image.open("out/masks/00000.png").mode == "P"
    assert len(open_video(Path("out/overlay.mp4"))) == 4
    for label in (1, 2):
        assert f"object {label}: frames 00000 to 00003" in caplog.text


@pytest.mark.slow
def test_a_second_run_with_a_limit_replaces_the_masks():
    first = run("clip", "--moving_objects")
    assert np.mean(run("clip", "--moving_objects", "1") == (first == 1)) > 0.999


@pytest.mark.slow
def test_an_edited_mask_corrects_the_objects():
    found = run("clip", "--moving_objects", "--out_dir=found")
    edited = Image.open("found/masks/1.png")
    edited.putdata(np.where(TRUTH[1] == 3, 3, found[1] * (found[1] == 2)).ravel().tolist())
    Path("keyframes").mkdir()
    edited.save("keyframes/1.png")
    assert np.mean(run("clip", "--labels=keyframes") == np.where(TRUTH == 3, 3, found * (found == 2))) > 0.99


@pytest.mark.slow
@pytest.mark.parametrize("labels", ["found/masks", "keyframes"])
def test_unedited_masks_work_as_labels(labels):
    found = run("clip", "--moving_objects", "--out_dir=found")
    Path("keyframes").mkdir()
    shutil.copy("found/masks/2.png", "keyframes")
    assert np.mean(run("clip", f"--labels={labels}") == found) > 0.99


def test_a_still_video_gets_empty_masks(caplog):
    write_frames(Path("still"), FRAMES[[0, 0]])
    assert not run("still", "--moving_objects").any()
    assert caplog.text.count("no moving object") == 1


def test_a_model_without_motion_is_rejected_before_the_graph_is_built(monkeypatch):
    monkeypatch.setattr(mask_files, "VideoAnnotation", None)
    with pytest.raises(InputError, match="channels of motion"):
        run("clip", "--moving_objects", "--weights=fast")
    assert not Path("propagated").exists()


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ([], "--moving_objects"),
        (["--moving_objects", "0"], "--moving_objects"),
        (["--moving_objects", "--labels=clip"], "--labels"),
        (["--moving_objects", "--corrections"], "--corrections"),
        (["--moving_objects", "--partial_masks"], "--partial_masks"),
    ],
)
def test_wrong_options_are_named(options, named, capsys):
    assert named in fails_with(propagate_masks.main, ["clip", *options], capsys)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["--moving_objects", "--labels=00000.png"])
def test_the_table_describes_the_masks(source):
    write_video(av, Path("clip.mp4"), FRAMES, shape=FRAMES.shape[1:3])
    Image.fromarray(np.uint8(50 * TRUTH[0])).save("00000.png")
    masks, times = run("clip.mp4", source), open_video(Path("clip.mp4")).times
    with Path("propagated/objects.csv").open(encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert [row.pop("mask") for row in rows] == [f"{int(row['frame']):05}.png" for row in rows]
    rows = [{name: float(value) for name, value in row.items()} for row in rows]
    expected = []
    for idx, mask in enumerate(masks):
        for label in np.unique(mask)[1:]:
            y, x = np.nonzero(mask == label)
            row = {"frame": idx, "time": times[idx], "label": label, "area": len(x)}
            row |= {
                "centroid_x": x.mean() + 0.5,
                "centroid_y": y.mean() + 0.5,
                "box_x": x.min(),
                "box_y": y.min(),
            }
            row |= {"box_width": np.ptp(x) + 1, "box_height": np.ptp(y) + 1}
            expected.append(pytest.approx(row, abs=0.01))
    assert len(rows) >= 8
    assert rows == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_chosen"),
    [
        (["--moving_objects"], True),
        (["--moving_objects", "--frame_gap=1"], False),
        (["--labels=0.png"], True),
        (["--labels=0.png", "--frame_gap=auto"], True),
    ],
)
def test_the_gap_is_chosen_by_default(options, is_chosen, caplog):
    Image.fromarray(np.uint8(TRUTH[0])).save("0.png")
    with caplog.at_level(logging.INFO):
        run("clip", *options)
    assert ("chose a frame gap" in caplog.text) == is_chosen
