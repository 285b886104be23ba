"""Evaluation of whole videos, end to end."""

import csv
import json
import re
import weakref
from dataclasses import replace

import h5py
import numpy as np
import pytest
from PIL import Image

import eval_base_model
import eval_optflow_composite_model
from helpers import fails_with, make_quadrants, translated_frames, write_frames
from lib.datasets.base import SegmentedImage
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.videos import add_flow
from lib.evaluation.methods import NetworkMethod, Setting
from lib.evaluation.whole_videos import VideoMethod, in_videos, score_videos
from lib.optflow.estimation import QUICK, estimate_flow_between
from lib.optflow.settings import choose_flow_settings
from lib.segmentation.segmenter import Segmenter
from scenes import make_clip

VIDEOS = ("car", "dogs")


@pytest.fixture
def argv(davis_root, base_weights):
    """Options for the miniature DAVIS of two videos with two frames."""
    argv = [f"--davis2017_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--video_metrics"]
    return [*argv, f"--base_model_weights={base_weights}", "--nspix=24", "--nworkers=0", "--device=cpu"]


def write_masks(root, folder, *, as_png=False):
    """Write the masks of both videos as label volumes."""
    folder.mkdir()
    dataset = DAVISDataset(root, str(root / "both.txt"))
    for video in VIDEOS:
        frames = [image.annotations[0] for image in dataset if image.name.startswith(video)]
        if as_png:
            (folder / video).mkdir()
            for idx, labels in enumerate(frames):
                Image.fromarray(labels.astype(np.uint16)).save(folder / video / f"{idx:05}.png")
        else:
            with h5py.File(folder / f"{video}.h5", "w") as file:
                file.create_dataset("labels", data=np.stack(frames))
    return folder


def test_shared_stages_give_the_labels_of_single_images(base_weights):
    """Tracking a frame first does not change its untracked labels, and a base model ignores the flow."""
    method = NetworkMethod("base", Segmenter.from_checkpoint(base_weights), with_extra=True)
    setting = Setting(24, method.pos_scales[0])
    alone, tracked = (each.start("car", setting) for each in in_videos(method, [24]))
    flow = np.random.default_rng(0).normal(size=(60, 92, 4)).astype(np.float32)
    for idx in range(2):
        image_rgb, labels = make_quadrants(seed=idx)
        image = SegmentedImage(f"car/{idx}", image_rgb, [labels], flow, n_vector_channels=4)
        tracked(image, np.zeros((60, 92, 4), np.float32) if idx else None)
        np.testing.assert_array_equal(alone(image, None) % 2**31, method.segmenter(image_rgb, 24).labels)


@pytest.mark.slow
def test_models_with_tracking_and_labels_of_other_software(
    argv, davis_root, optflow_folder, composite_weights, tmp_path, caplog, capsys
):
    caplog.set_level("INFO")
    masks, pngs = write_masks(davis_root, tmp_path / "h5"), tmp_path / "p"
    write_masks(davis_root, pngs, as_png=True)
    argv += [f"--davis_optflow_folder={optflow_folder}", f"--comp_model_weights={composite_weights}"]
    argv += [f"--out_dir={tmp_path / 'o'}", "--compare", f"masks={masks}", f"pngs={pngs}", "grid"]
    (rows,) = eval_optflow_composite_model.main(argv).values()
    means = {row["method"]: row for row in rows if not row["video"]}
    methods = [f"{name}{end}" for name in ("training_free", "base", "composite") for end in ("", "_tracked")]
    methods += ["masks", "pngs", "grid"]
    assert list(means) == methods
    perfect = {"sa3d": 1, "ue3d": 0, "br3d": 1, "tex": 1, "asa": 1, "boundary_recall": 1, "n_labels": 2.5}
    assert {name: means["masks"][name] for name in perfect} == perfect
    assert {**means["pngs"], "method": "masks"} == means["masks"]
    for name in ("base", "composite"):
        assert means[name]["tex"] == 1 / 2  # new labels in every frame
        assert means[f"{name}_tracked"]["tex"] > 0.7
        assert means[name]["n_spixels"] == means[f"{name}_tracked"]["n_spixels"] == 24

    with (tmp_path / "o/video_summary.csv").open() as file:
        table = list(csv.DictReader(file))
    assert [row["video"] for row in table] == ["", *VIDEOS] * len(methods)
    of_grid = [float(row["ue3d"]) for row in table if row["method"] == "grid"]
    assert of_grid[0] == pytest.approx(np.mean(of_grid[1:]))
    content = json.loads((tmp_path / "o/video_results.json").read_text())
    assert content["methods"]["composite_tracked"]["tracked"] is True
    assert content["summaries"][0]["size_variation"] is None  # of labels that end with their frame
    page = (tmp_path / "o/video_summary.md").read_text()
    assert page.startswith("# DAVIS both.txt\n\n2 videos, 4 frames\n\n## Videos\n\n| video | method ")
    assert "base.pth" in page
    last = (
        r"DAVIS both.txt, grid, 24 superpixels: SA3D \d\.\d{4} UE3D \d\.\d{4} UENP3D 0\.\d{4} BR3D \d\.\d{4} "
        r"EV3D 0\.\d{4} TEX 0\.5000 SV nan ASA 0\.\d{4} BR \d\.\d{4} superpixels [\d.]+ labels [\d.]+ "
        r"\(2 videos, 4 frames\)"
    )
    assert re.fullmatch(last, caplog.messages[-1])
    error = fails_with(eval_optflow_composite_model.main, argv, capsys)
    assert re.search(r"--out_dir .*o already contains results: --overwrite replaces them", error)


def test_sweep_without_merges_is_not_tracked(argv, caplog):
    caplog.set_level("INFO")
    options = ["--max_frames=1", "--fine_factor=1", "--pos_scale", "2", "20"]
    (rows,) = eval_base_model.main([*argv, *options]).values()
    means = [(row["method"], row["pos_scale"]) for row in rows if not row["video"]]
    assert means == [("base", 2), ("base", 20)]
    assert caplog.messages[-1].startswith("DAVIS both.txt, base, 24 superpixels, position scale 20: SA3D ")


def test_base_model_is_tracked_by_estimated_flow(argv):
    (rows,) = eval_base_model.main(argv).values()
    extent = {row["method"]: row["tex"] for row in rows if not row["video"]}
    assert extent["base"] == 0.5  # every label ends with its frame
    assert extent["base_tracked"] > 0.55


def test_frames_are_released_as_the_video_goes_on():
    """Also where their flow is stored, so that DIS reads none."""
    frames, n_held = [], []

    class Video:
        extras = ()

        def __len__(self):
            return 6

        def __getitem__(self, idx):
            image_rgb, labels = make_quadrants()
            frames.append(weakref.ref(image_rgb))
            return SegmentedImage(f"car/{idx}", image_rgb, [labels], np.zeros((60, 92, 4), np.float32), 4)

    def label(image, flow):
        n_held.append(sum(frame() is not None for frame in frames))
        return image.annotations[0]

    method = VideoMethod("count", {}, (None,), lambda video, setting: label, flow_preset="quick")
    list(score_videos([method], Video(), [4], title="Set"))
    assert max(n_held) <= 3


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        (["--metrics=asa"], "--metrics cannot be used with --video_metrics"),
        (["--eval_on_davis=False"], "--video_metrics evaluates on DAVIS; "),
        (["--video_metrics=False", "--compare", "a={masks}"], "--compare a: {masks} .*need --video_metrics"),
        (["--compare", "a={tmp}/none"], "--compare a={tmp}/none: no such method"),
        (["--compare", "a b={masks}"], "--compare a b={masks}: a name may only contain .* use NAME=FOLDER"),
        (["--compare", "base_tracked={masks}"], "two methods are named base_tracked"),
        (["--compare", "a={short}"], "{short}/dogs.h5 has labels for 1 frames, but dogs has 2$"),
    ],
)
def test_bad_options(argv, davis_root, tmp_path, capsys, more, expected):
    names = {"tmp": tmp_path, "masks": write_masks(davis_root, tmp_path / "masks")}
    names["short"] = write_masks(davis_root, tmp_path / "short")
    with h5py.File(names["short"] / "dogs.h5", "r+") as file:
        first = file["labels"][:1]
        del file["labels"]
        file["labels"] = first
    argv = [*argv, *(option.format(**names) for option in more)]
    assert re.search(expected.format(**names), fails_with(eval_base_model.main, argv, capsys))


def test_tracking_gets_the_flow_of_inference():
    class Video(list):
        extras = ()

    def label(image, step):
        steps.append(step)
        return image.annotations[0]

    frames, steps = translated_frames(2, 1, 2), []
    video = Video(SegmentedImage("car/0", frame, [np.tri(*frame.shape[:2], dtype=int)]) for frame in frames)
    _, tracked = in_videos(NetworkMethod("fast", Segmenter.from_checkpoint("fast")), [24])
    list(score_videos([replace(tracked, start=lambda video, setting: label)], video, [24], title="Set"))
    np.testing.assert_array_equal(steps[1], estimate_flow_between(*frames, QUICK))


def test_tracking_links_adjacent_frames_although_the_model_takes_a_gap(tmp_path):
    def label(image, step):
        steps.append(step)
        return image.annotations[0]

    (frames, masks), steps = make_clip(4), []
    for name, arrays in (("images", frames), ("masks", np.uint8(masks))):
        (tmp_path / name).mkdir()
        write_frames(tmp_path / name / "car", arrays)
    dataset, segmenter = FolderDataset(tmp_path, flow_paths=()), Segmenter.from_checkpoint("fast_flow")
    add_flow(dataset, choose_flow_settings(segmenter.model, frame_gap=3))
    _, tracked = in_videos(NetworkMethod("flow", segmenter), [24])
    list(score_videos([replace(tracked, start=lambda video, setting: label)], dataset, [24], title="Set"))
    np.testing.assert_array_equal(steps[1], estimate_flow_between(*frames[:2], QUICK))
