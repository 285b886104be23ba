"""Segmenting a video into an overlay video and labels."""

import os
import re
import signal

import h5py
import numpy as np
import pytest
from PIL import Image

import inference_base_model
import inference_optflow_composite_model
from helpers import fails_with, full_disk, make_quadrants
from lib.files.videos import Video, open_video
from lib.jobs.options import VideoOptions
from lib.jobs.video_files import segment_video
from lib.networks.inputs import InputScales
from lib.optflow.settings import FlowSettings
from lib.outputs.writing import OutputStyle
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.runtime.errors import InputError, RunError
from lib.runtime.signals import Stop, stop_flag
from lib.segmentation.segmenter import Segmenter
from model import SSNPix

pytest.importorskip("av", reason="needs PyAV")

SEGMENTER = Segmenter(SSNPix(), InputScales(0.26, 10.0))
BASE = ["--base_model_weights=none", "--video=clip", "--save_labels=labels.h5"]


@pytest.fixture
def clip(tmp_path, monkeypatch):
    """Make a folder with four frames of 61x92 in the current one; the odd number of rows tests the codec."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "clip"
    folder.mkdir()
    for idx in range(4):
        Image.fromarray(np.roll(make_quadrants(61, 92)[0], idx, axis=1)).save(folder / f"{idx}.png")
    return folder


def moving_frames(n_frames):
    return (np.roll(make_quadrants()[0], idx, axis=1) for idx in range(n_frames))


def segment(frames, folder, frame_rate=24, nspix=24, **options):
    """Segment frames in memory into a file `o.mp4` of a folder."""
    args = VideoOptions(video=folder / "clip", nspix=nspix, out=str(folder / "o.mp4"), **options)
    video = Video("clip", np.arange(31) / frame_rate, lambda: map(accept_image, frames))
    return segment_video(SEGMENTER, args, video, FlowSettings("medium"))


def read_labels(path, name="labels"):
    with h5py.File(path) as file:
        return file[name][:]


def check_table(rows, labels, frames):
    """Compare the table of tracks with the labels, which are numbered without gaps."""
    np.testing.assert_array_equal(np.unique(labels), np.arange(len(rows)))
    for track_id, row in enumerate(rows):
        where = np.flatnonzero((labels == track_id).any(axis=(1, 2)))
        assert (row["first_frame"], row["last_frame"], row["n_frames"]) == (where[0], where[-1], len(where))
        assert row["mean_size"] == pytest.approx((labels == track_id).sum() / len(where))
        pixels = np.concatenate([frames[idx][labels[idx] == track_id] for idx in where])
        np.testing.assert_allclose(row["mean_rgb"], pixels.mean(axis=0), atol=0.01)


def test_each_frame_is_segmented_as_an_image(clip, caplog):
    caplog.set_level("INFO")
    summary = inference_base_model.main([*BASE, "--nspix=24"])
    assert (summary.n_frames, summary.n_measured, summary.n_tracks) == (4, 24, None)
    assert "clip: 4 frames, 24 superpixels requested" in caplog.text
    frames, labels = list(open_video(clip).read()), read_labels("labels.h5")
    for frame, frame_labels in zip(frames, labels, strict=True):
        np.testing.assert_array_equal(frame_labels, SEGMENTER(frame, 24).labels)
    overlays = list(open_video(clip.parent / "results.mp4").read())
    assert [overlay.shape for overlay in overlays] == 4 * [(60, 92, 3)]
    assert np.median(np.abs(overlays[3].astype(int) - frames[3][:60])) < 20
    inference_base_model.main([*BASE, "--nspix=24", "--every=2", "--out=take:1.mp4"])
    np.testing.assert_array_equal(read_labels("labels.h5"), labels[::2])
    assert open_video(clip.parent / "take:1.mp4").frame_rate == 12


def test_overlays_keep_the_times_of_frames(tmp_path):
    """Of an animation whose second frame stands for two seconds."""
    frames = [Image.fromarray(frame) for frame in moving_frames(5)]
    durations = [100, 2000, 40, 30, 500]
    frames[0].save(tmp_path / "a.gif", save_all=True, append_images=frames[1:], duration=durations)
    for every, expected in ((1, [0, 0.1, 2.1, 2.14, 2.17, 2.67]), (2, [0, 2.1, 2.17, 2.67])):
        options = [f"--video={tmp_path / 'a.gif'}", f"--out={tmp_path / 'o.mp4'}", f"--every={every}"]
        inference_base_model.main([*options, "--base_model_weights=none", "--nspix=6"])
        np.testing.assert_allclose(open_video(tmp_path / "o.mp4").times, expected, atol=1e-5)


@pytest.mark.slow
def test_levels_with_tracks(clip):
    summary = inference_base_model.main(
        [*BASE, "--levels", "24", "8", "--temporal", "--save_lifetimes=life.png"]
    )
    fine, coarse = (read_labels("labels.h5", f"level_{level}") for level in (24, 8))
    for of_fine, of_coarse in zip(fine, coarse, strict=True):
        assert (len(np.unique(of_fine)), len(np.unique(of_coarse))) == (24, 8)
        assert np.unique(np.stack([of_fine, of_coarse]).reshape(2, -1), axis=1).shape[1] == 24
    for level, labels in ((24, fine), (8, coarse)):
        assert len(np.intersect1d(labels[0], labels[-1])) > level / 2
        check_table(read_labels("labels.h5", f"tracks_{level}"), labels, list(open_video(clip).read()))
    assert summary.n_tracks == fine.max() + 1
    assert Image.open("life.png").format == "PNG"


def test_cuts_and_repeated_frames(clip, caplog):
    caplog.set_level("INFO")
    noise = np.random.default_rng(0).integers(0, 256, (16, 23, 3), dtype=np.uint8)
    for idx in (2, 3):
        Image.fromarray(noise).resize((92, 61), Image.Resampling.BICUBIC).save(clip / f"{idx}.png")
    assert inference_base_model.main([*BASE, "--nspix=24", "--temporal"]).cuts == [2]
    assert "frame 2 follows a shot change" in caplog.text
    labels = read_labels("labels.h5")
    assert labels[2].min() == labels[:2].max() + 1
    np.testing.assert_array_equal(labels[3], labels[2])


@pytest.mark.slow
def test_composite_estimates_or_reads_its_flow(clip, composite_weights, capsys):
    argv = [f"--comp_model_weights={composite_weights}", *BASE[1:], "--nspix=24", "--device=cpu"]
    main = inference_optflow_composite_model.main
    main(argv)
    estimated = read_labels("labels.h5")
    flow = np.full((3, 61, 92, 2), (0, 1), np.float16)
    flow[:, 5:20, 5:20] = 0, 20  # In a plain area, the frames do not contradict this motion.
    with h5py.File("flow.h5", "w") as file:
        file["flows"], file["inv_flows"] = flow, -flow
    main([*argv, "--optflow_data=flow.h5"])
    assert not np.array_equal(estimated, read_labels("labels.h5"))
    (clip / "3.png").unlink()
    error = fails_with(main, [*argv, "--optflow_data=flow.h5", "--out=other.mp4"], capsys)
    assert "flow.h5 covers 4 frames, but clip has 3" in error
    assert not (clip.parent / "other.mp4").exists()
    for name in ("1.png", "2.png"):
        (clip / name).unlink()
    assert main([*argv, "--temporal"]).n_frames == 1  # without any flow


def test_frames_before_a_broken_one_are_kept(clip):
    (clip / "2.png").write_bytes(b"broken")
    with pytest.raises(RunError, match=r"2\.png .*; 2 frames are in results\.mp4 and labels\.h5"):
        inference_base_model.main([*BASE, "--nspix=24"])
    assert len(read_labels("labels.h5")) == len(open_video(clip.parent / "results.mp4")) == 2
    Image.fromarray(make_quadrants()[0]).save(clip / "2.png")
    with pytest.raises(RunError, match="frame 2 is 92x60, but earlier frames are 92x61"):
        inference_base_model.main([*BASE, "--nspix=24"])


@pytest.mark.posix_signals
def test_ctrl_c_keeps_the_frames_before(tmp_path, caplog):
    def frames():
        for idx, frame in enumerate(moving_frames(10)):
            if idx == 3:
                os.kill(os.getpid(), signal.SIGINT)
            yield frame

    labels = tmp_path / "labels.h5"
    with pytest.raises(Stop), stop_flag.set_by_signals():
        segment(frames(), tmp_path, save_labels=str(labels))
    n_frames = len(open_video(tmp_path / "o.mp4"))
    assert 1 <= n_frames <= 4
    assert len(read_labels(labels)) == n_frames
    assert f"stopped; {n_frames} frames are in" in caplog.text


def test_a_part_replaces_no_earlier_result(clip):
    inference_base_model.main([*BASE, "--nspix=24"])
    (clip / "2.png").write_bytes(b"broken")
    for number in (1, 2):
        names = f"results.part{number}.mp4 and labels.part{number}.h5"
        with pytest.raises(RunError, match=f"; 2 frames are in {names}"):
            inference_base_model.main([*BASE, "--nspix=24"])
    assert [len(read_labels(f"labels{part}.h5")) for part in ("", ".part1", ".part2")] == [4, 2, 2]
    (clip / "2.png").unlink()
    inference_base_model.main([*BASE, "--nspix=24"])
    assert len(read_labels("labels.h5")) == len(open_video(clip.parent / "results.mp4")) == 3


@pytest.mark.slow
def test_a_full_disk_for_labels_leaves_the_overlay(tmp_path):
    labels = tmp_path / "labels.h5"
    options = {"style": OutputStyle("mean_colors"), "nspix": 600, "save_labels": str(labels)}
    with full_disk(30_000), pytest.raises(RunError, match=r"cannot write .*labels\.h5") as caught:
        segment(moving_frames(30), tmp_path, **options)
    n_frames = len(open_video(tmp_path / "o.mp4"))
    assert n_frames > 1
    assert str(caught.value).endswith(f"; {n_frames} frames are in {tmp_path / 'o.mp4'}")
    assert not labels.exists()


@pytest.mark.slow
def test_files_appear_whole_or_not_at_all(tmp_path):
    def frames():
        yield from moving_frames(2)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        segment(frames(), tmp_path, save_labels=str(tmp_path / "labels.h5"))
    noise = np.random.default_rng(0).integers(0, 256, (30, 60, 92, 3), dtype=np.uint8)
    with full_disk(100_000), pytest.raises(RunError, match=r"cannot write .*o\.mp4"):
        segment(iter(noise), tmp_path)
    with pytest.raises(RunError, match="cannot encode frames of 20000x4"):
        segment(iter([np.zeros((4, 20_000, 3), np.uint8)]), tmp_path)
    with pytest.raises(InputError, match="the video has no frame"):
        segment(iter(()), tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("shape", [(720, 1280), (480, 640)])
def test_colours_and_rate_of_the_overlay(tmp_path, shape):
    color = (30, 200, 60)
    frames = iter([np.full((*shape, 3), color, np.uint8)])
    segment(frames, tmp_path, frame_rate=29.97003)
    video = open_video(tmp_path / "o.mp4")
    assert video.frame_rate == pytest.approx(30000 / 1001)
    np.testing.assert_allclose(next(iter(video.read()))[5, 5], color, atol=4)


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--video=no.mp4"], "no.mp4"),
        (["--video=clip", "--out=o.png"], "--out o.png: "),
        (["--video=clip", "--nspix=10000", "--temporal"], "--nspix 10000 "),
        (["--video=clip", "--levels", "5", "10000"], "--levels 10000 "),
        (["--video=clip", "--temporal", "--fine_factor=1"], "--temporal .*--fine_factor 1"),
    ],
)
def test_bad_options(clip, argv, message, capsys):
    argv = ["--base_model_weights=none", *argv]
    assert re.search(message, fails_with(inference_base_model.main, argv, capsys))
    assert os.listdir() == ["clip"]


def test_boundaries_stay_yellow_despite_chroma_subsampling(tmp_path):
    frame = np.full((120, 160, 3), (120, 110, 150), np.uint8)
    segment(iter([frame]), tmp_path, nspix=12)
    overlay = next(iter(open_video(tmp_path / "o.mp4").read())).astype(int)
    is_boundary = (SEGMENTER(frame, 12).overlay() == (255, 255, 0)).all(axis=2)
    assert np.mean(overlay[is_boundary, 0] - overlay[is_boundary, 2]) > 130
