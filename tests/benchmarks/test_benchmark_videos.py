"""Published video datasets are converted into folders, on which the benchmarks run."""

import csv

import numpy as np
import pytest
from PIL import Image
from scipy.io import savemat

from benchmarks import (
    benchmark_extra_channels,
    benchmark_own_videos,
    benchmark_propagation,
    benchmark_tracking,
    convert_videos,
    tune_baselines,
)
from demo import make_videos
from helpers import make_texture, write_frames
from lib.checkpoints.weights import load_model
from lib.datasets.folder import FolderDataset
from lib.runtime.defaults import VOID
from scenes import make_clip, make_two_disks

pytestmark = pytest.mark.benchmark

SHAPE, N_FRAMES = (160, 240), 12


def draw(idx):
    """Return a frame, and the mask of a square that moves to the right."""
    image, is_object = make_texture(*SHAPE).astype(np.uint8), np.zeros(SHAPE, bool)
    is_object[40:100, 30 + 4 * idx : 90 + 4 * idx] = True
    image[is_object] = make_texture(60, 60, seed=1).ravel()
    return np.dstack(3 * [image]), is_object


def save(array, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array.astype(np.uint8)).save(path)


def write_bms26(root):
    """Frames count from 1, and a definition file lists the gray level of each region."""
    for idx in range(N_FRAMES):
        save(draw(idx)[0], root / f"cars1/cars1_{idx + 1:02}.jpg")
    for idx in (0, 9, 5):
        save(128 * draw(idx)[1], root / f"cars1/cars1_{idx + 1:02}.pgm")
    regions = "Scale of region 0:\n0\nScale of region 1:\n128\n"
    (root / "cars1/cars1Def.dat").write_text(f"{regions}File name:\ncars1_01.pgm\nFile name:\ncars1_10.pgm\n")
    return "cars1", [0, 9], (0, 1)


def write_xiph(root, n_frames=N_FRAMES):
    """Frames count from 1 and masks from 0. The masks are larger, and 0 is unlabeled."""
    for idx in range(n_frames):
        image, is_object = draw(idx)
        save(image, root / f"dataset/Chen_png/bus/{idx + 1:05}.png")
        mask = np.kron(7 * is_object, np.ones((2, 2)))
        save(mask, root / f"groundtruth/Chen_gt/bus/bus_cif{idx:06}_GT_index.png")
    return "bus", range(n_frames), (VOID, 7)


def write_sbi2015(root):
    """Shadows are dark gray, and count as background."""
    for idx in range(N_FRAMES):
        image, is_object = draw(idx)
        save(image, root / f"Candela_m1.10/input/Candela_m1.10_{idx:06}.png")
        save(np.where(is_object, 255, 50), root / f"Candela_m1.10/groundtruth/gt{idx:06}.png")
    return "Candela", range(N_FRAMES), (0, 1)


@pytest.mark.parametrize("write", [write_bms26, write_xiph, write_sbi2015])
def test_each_mask_lands_on_its_frame(write, tmp_path):
    video, annotated, (background, foreground) = write(tmp_path / "source")
    dataset = write.__name__.removeprefix("write_")
    convert_videos.main([dataset, str(tmp_path / "source"), str(tmp_path / "out")])
    converted = FolderDataset(tmp_path / "out", flow_paths=(), ignore_label=255)
    assert [(file.parent.name, int(file.stem)) for file in converted.image_files] == [
        (video, idx) for idx in annotated
    ]
    samples = benchmark_extra_channels.read_annotated_frames(tmp_path / "out", is_binary=False)
    for idx, sample in zip(annotated, samples, strict=True):
        image, is_object = draw(idx)
        assert np.abs(sample.image_rgb - image.astype(int)).mean() < 5
        np.testing.assert_array_equal(sample.gt_labels, np.where(is_object, foreground, background))
        assert [not flow.any() for flow in np.dsplit(sample.flow.channels, 2)] == [
            idx == N_FRAMES - 1,
            idx == 0,
        ]


def test_a_wrong_source_is_named(tmp_path):
    with pytest.raises(SystemExit, match="has no video of xiph"):
        convert_videos.main(["xiph", str(tmp_path), str(tmp_path / "out")])


def test_the_scores_of_each_frame_give_the_table(tmp_path):
    write_bms26(tmp_path)
    convert_videos.main(["bms26", str(tmp_path), str(tmp_path / "out")])
    options = [
        f"--videos={tmp_path / 'out'}",
        "--binary_masks",
        "--nspix=4",
        f"--scores={tmp_path}/scores.csv",
    ]
    results = benchmark_extra_channels.main(options)
    with open(tmp_path / "scores.csv") as file:
        rows = [row for row in csv.DictReader(file) if row["method"] == "fast_flow_model.pth"]
    assert [row["frame"] for row in rows] == ["00000", "00009"]
    score = np.mean([float(row["mean_iou_foreground"]) for row in rows])
    assert score == pytest.approx(results["fast_flow_model.pth", 4].accuracy, abs=1e-5)
    assert score > results["RGB alone", 4].accuracy


def test_own_videos_are_tested_on_later_frames(tmp_path, monkeypatch, capsys):
    write_sbi2015(tmp_path / "source")
    monkeypatch.setattr(make_videos, "N_VIDEOS", dict.fromkeys(["train", "val", "test"], 1))
    monkeypatch.setattr(
        benchmark_own_videos, "train", lambda method, *_: f"fast{'_flow' * (method == 'flow')}"
    )
    results = benchmark_own_videos.main([f"--sbi2015={tmp_path / 'source'}", f"--out_dir={tmp_path}"])
    train, val, test = (
        [int(mask.stem) for mask in tmp_path.glob(f"sbi2015/videos/{split}/masks/*/*")]
        for split in ("train", "val", "test")
    )
    assert max(train) < min(val) <= max(val) < min(test)
    assert results["sbi2015"]["flow"] == 2 * results["sbi2015"]["fast_flow"] != results["sbi2015"]["control"]
    assert "| sbi2015 (2, 3) | object IoU |" in capsys.readouterr().out


@pytest.mark.parametrize(("method", "n_extra_channels"), [("control", 0), ("flow", 4)])
def test_only_the_control_is_trained_without_flow(method, n_extra_channels, tmp_path):
    write_sbi2015(tmp_path / "source")
    benchmark_own_videos.lay_out("sbi2015", tmp_path / "source", tmp_path / "videos")
    options = ["--train_iter=1", "--batchsize=1"]
    weights = benchmark_own_videos.train(method, tmp_path / "videos", tmp_path / "run", options)
    assert load_model(weights).model.n_extra_channels == n_extra_channels


def test_published_supervoxels_are_compared_at_our_number_of_labels(tmp_path):
    write_xiph(tmp_path, n_frames=3)
    (tmp_path / "XuCorso_CVPR2012_mat").mkdir()
    curve = np.outer(np.arange(1, 8), [0, 100])  # Row i is i + 1 times the number of labels.
    videos = np.array([{"name": name, "stat_sorted": curve} for name in ("ice", "bus")])
    for file in ("Chen", "Chen_EV", "Chen_Length"):
        savemat(tmp_path / f"XuCorso_CVPR2012_mat/{file}.mat", {"gbh": videos, "swa": videos})
    results = benchmark_tracking.main([f"--svxbench={tmp_path}", "--nspix=10", "--supervoxels=12"])
    tracked = results["tracks of 10 superpixels"]
    assert results["12 supervoxels"]["n_labels"] == 12
    assert tracked["pieces"] == 1
    assert tracked["length"] == pytest.approx(30 / tracked["n_labels"])
    assert tracked["length"] > 1.5
    assert results["GBH at 12"]["sa3d"] == pytest.approx(6 * 12)


def test_propagation_is_evaluated_without_the_given_and_the_last_frame(tmp_path):
    frames, masks = make_clip(5)
    files = (
        write_frames(tmp_path / "frames", frames),
        {idx: [file] for idx, file in enumerate(write_frames(tmp_path / "masks", masks))},
    )
    video = convert_videos.Video("disk", *files, np.asarray)
    given = benchmark_propagation.choose_masks(video, 3)
    only_second = masks * (np.arange(5) == 1)[:, None, None]
    np.testing.assert_allclose(benchmark_propagation.score_objects(video, given, only_second)[1], 0.5)
    copied = benchmark_propagation.score_video("copying", video).scores[1][0]
    for method in ("fast", "warping", "tracks"):
        assert benchmark_propagation.score_video(method, video, 3).scores[1][0] > max(copied, 0.6)


def test_moving_objects_are_evaluated_as_one_foreground(tmp_path):
    frames, labels = make_two_disks(5)
    labels[labels == 3] = 0  # The square does not move.
    labels[[0, -1]] = 0  # These frames do not count.
    masks = write_frames(tmp_path / "masks", labels.astype(np.uint8))
    files = write_frames(tmp_path / "frames", frames), {idx: [file] for idx, file in enumerate(masks)}
    video = convert_videos.Video("disks", *files, np.asarray)
    results = benchmark_propagation.score_moving_objects("fast_flow", video, None, threshold=0.5)
    first, both, thresholded = (result.scores[1][0] for result in results.values())
    assert first == pytest.approx(0.5, abs=0.05)
    assert min(both, thresholded) > 0.85


def test_davis_2017_is_averaged_over_objects(tmp_path):
    """Of three objects in two videos, one moves by half its width, so that copying gives it a J of 1/3."""
    for video, n_objects in (("one", 1), ("two", 2)):
        for idx in range(3):
            labels = np.zeros((60, 100))
            labels[5:25, 10:30], labels[35:55, 10 + 10 * idx : 30 + 10 * idx] = 1, 2 * (n_objects > 1)
            save(np.dstack(3 * [labels]), tmp_path / f"JPEGImages/480p/{video}/{idx:05}.jpg")
            save(labels, tmp_path / f"Annotations/480p/{video}/{idx:05}.png")
    (tmp_path / "ImageSets/2017").mkdir(parents=True)
    (tmp_path / "ImageSets/2017/val.txt").write_text("one\ntwo\nabsent\n")
    summary = benchmark_propagation.main(["davis2017", str(tmp_path), "--methods=copying"])["copying"]
    assert summary["J"] == pytest.approx((1 + 1 + 1 / 3) / 3)
    assert summary["J of videos"] == pytest.approx((1 + 2 / 3) / 2)
    # Within one pixel, 12 pixels of two sides and 2 of a third one match, of 80 in each boundary.
    assert summary["F"] == pytest.approx((1 + 1 + 26 / 80) / 3)


def test_the_search_on_xiph_compares_settings_at_equal_numbers(tmp_path, capsys):
    write_xiph(tmp_path, 3)
    tune_baselines.main(["xiph", str(tmp_path), "--nspix=40"])
    *tries, best = capsys.readouterr().out.splitlines()
    assert {line.partition(" with ")[2] for line in tries} == {"40.0 superpixels"}
    assert "frame_distance" in best
