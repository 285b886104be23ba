"""SegTrack v2 and ViSal are read in their official layouts, and evaluated by the documented protocol."""

import csv

import numpy as np
import pytest
from PIL import Image

from benchmarks import benchmark_test_sets as benchmark, convert_videos
from helpers import fails_with
from scenes import make_clip, make_two_disks

pytestmark = pytest.mark.benchmark

SHAPE = 40, 60


def save(array, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array.astype(np.uint8)).convert("RGB").save(path)


def columns(start, stop, value=255):
    mask = np.zeros(SHAPE)
    mask[:, start:stop] = value
    return mask


def convert(dataset, source):
    """Return the converted masks by their video and frame."""
    convert_videos.main([dataset, str(source), str(source / "out")])
    files = source.glob("out/masks/*/*.png")
    return {(file.parent.name, int(file.stem)): np.asarray(Image.open(file)) for file in files}


def test_segtrack_skips_development_videos_and_masks_without_a_frame(tmp_path):
    for video in ("worm", "girl"):
        for number in (0, 1, 2):
            save(columns(0, 5 + number), tmp_path / f"GroundTruth/{video}/{number:04}.png")
        for number in (1, 2):
            save(columns(0, 5 + number), tmp_path / f"JPEGImages/{video}/{number:04}.bmp")
    (tmp_path / "JPEGImages/worm/._0001.bmp").touch()
    widths = {key: mask[0].sum() for key, mask in convert("segtrack", tmp_path).items()}
    assert widths == {("worm", 0): 6, ("worm", 1): 7}


def test_a_pixel_of_segtrack_belongs_to_its_brightest_mask(tmp_path):
    save(np.zeros(SHAPE), tmp_path / "JPEGImages/cheetah/frame_1.bmp")
    save(columns(0, 20, 200) + columns(50, 60, 127), tmp_path / "GroundTruth/cheetah/1/frame_1.bmp")
    save(columns(5, 10) + columns(10, 30, 128), tmp_path / "GroundTruth/cheetah/2/frame_1.png")
    labels = convert("segtrack", tmp_path)["cheetah", 0]
    assert labels[0, [0, 5, 10, 20, 30, 50]].tolist() == [1, 2, 1, 2, 0, 0]


def test_the_masks_of_visal_follow_the_names_of_the_frames_and_not_of_the_folders(tmp_path):
    for video, prefix, width in (("horse", "horse2_", 10), ("horse2", "horse3_", 20)):
        for number in (9, 10, 11):
            save(np.zeros(SHAPE), tmp_path / f"ViSal/{video}/{prefix}{number}.bmp")
        save(columns(0, width), tmp_path / f"GroundTruth/{prefix}10.bmp")
    widths = {key: mask[0].sum() for key, mask in convert("visal", tmp_path).items()}
    assert widths == {("horse", 1): 10, ("horse2", 1): 20}


@pytest.mark.parametrize(
    ("annotated", "expected"), [(range(39), range(0, 39, 2)), (range(2, 30, 5), range(2, 30, 5))]
)
def test_at_most_twenty_annotated_frames_are_evenly_spaced(annotated, expected):
    video = convert_videos.Video("video", [], {idx: [] for idx in annotated}, np.asarray)
    assert benchmark.choose_frames(video) == list(expected)


@pytest.mark.slow
def test_scores_are_averaged_over_objects_then_frames_then_videos(tmp_path, capsys):
    """In the last frame of one video, one of two objects moves by half its width, which gives a J of 1/3."""
    videos = {"moving": [(0, 30), (0, 30), (0, 40)], "still": [(0,), (0,)]}
    for video, frames in videos.items():
        for idx, starts in enumerate(frames):
            masks = [columns(start, start + 20) for start in starts]
            save(sum(masks), tmp_path / f"JPEGImages/{video}/{idx:02}.png")
            for label, mask in enumerate(masks, 1):
                save(mask, tmp_path / f"GroundTruth/{video}/{label}/{idx:02}.png")
    benchmark.main(["segtrack", str(tmp_path)])
    assert f"| J | copying | {11 / 12:.3f} ± {1 / 12:.3f} |" in capsys.readouterr().out


def test_the_standard_error_of_a_difference_is_paired(capsys):
    scores = {("a", "fast_flow"): 0.9, ("b", "fast_flow"): 0.3, ("b", "copying"): 0.2, ("a", "copying"): 0.8}
    rows = [
        {"video": video, "method": method, "measure": "J", "score": score}
        for (video, method), score in scores.items()
    ]
    benchmark.print_table(rows)
    assert "| J | copying | 0.500 ± 0.300 | 0.100 ± 0.000 |" in capsys.readouterr().out


@pytest.mark.slow
def test_every_method_and_task_is_written_to_the_scores(tmp_path):
    for idx, (frame, mask) in enumerate(zip(*make_clip(3), strict=True)):
        save(frame, tmp_path / f"ViSal/disk/disk{idx}.png")
        if idx != 1:
            save(255 * (mask > 0), tmp_path / f"GroundTruth/disk{idx}.png")
    options = ["--control=fast", "--predecessor=composite", f"--scores={tmp_path / 'scores.csv'}"]
    benchmark.main(["visal", str(tmp_path), *options])
    with open(tmp_path / "scores.csv") as file:
        scores = {(row["method"], row["measure"]): float(row["score"]) for row in csv.DictReader(file)}
    assert scores["control", "object IoU at 10"] == scores["fast", "object IoU at 10"]
    assert scores["fast_flow", "object IoU at 10"] > scores["SLIC", "object IoU at 10"]
    assert scores["predecessor", "superpixels at 53"] == pytest.approx(53, rel=0.15)
    assert scores["fast_flow", "IoU after click 5"] > 0.85
    assert scores["fast_flow", "J"] > scores["copying", "J"]


@pytest.mark.slow
def test_the_moving_objects_are_evaluated_as_one_foreground(tmp_path):
    for idx, (frame, labels) in enumerate(zip(*make_two_disks(8), strict=True)):
        save(frame, tmp_path / f"JPEGImages/disks/{idx:02}.png")
        for label in (1, 2):
            save(255 * (labels == label), tmp_path / f"GroundTruth/disks/{label}/{idx:02}.png")
    (video,) = convert_videos.read_videos("segtrack", tmp_path)
    scores = benchmark.score_moving_objects(video, benchmark.open_source("fast_flow", video))
    j = {method: score for method, measure, score in scores if measure == "J without a mask"}
    assert j == pytest.approx({"fast_flow": 1, "first object": 0.5, "motion threshold": 1}, abs=0.1)


def test_a_flow_model_is_rejected_as_the_control(tmp_path, capsys):
    argv = ["visal", str(tmp_path), "--control=fast_flow"]
    assert "must not take flow" in fails_with(benchmark.main, argv, capsys)
