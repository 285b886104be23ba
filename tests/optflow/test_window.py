"""Single frames, folders and videos get the same neighbors and flow, at any frame gap."""

import pickle
import tracemalloc
import weakref
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import cv2
import h5py
import numpy as np
import pytest
from PIL import Image

import segment
from helpers import fails_with, write_frames
from lib.apps.video_masks.sources import accept_video
from lib.files.videos import _read_image_file, open_video
from lib.optflow import window
from lib.optflow.estimation import estimate_direction
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import flows_of_images, open_video_flow
from lib.optflow.speed import LocalGaps, choose_frame_gaps, measure_speeds
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.runtime.errors import InputError
from lib.runtime.threads import worker_threads
from lib.segmentation.segmenter import Segmenter
from lib.video.frames import FrameFiles, read_frames
from scenes import ASTRONAUT, GRAVEL, make_clip
from ssn_superpixels import VideoGraph

SHAPE = 96, 128
SETTINGS = FlowSettings("quick", drops_invalid=True)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def film(n_frames, speed, *, pan=0, noise=1):
    """Return frames of a camouflaged disk, and its masks. Speeds are in pixels per frame."""

    def move(values, distance):
        matrix = np.float32([[1, 0, distance], [0, 1, 0]])
        return cv2.warpAffine(np.float32(values), matrix, SHAPE[::-1], borderMode=cv2.BORDER_REFLECT)

    rng, disk = np.random.default_rng(0), np.hypot(*np.ogrid[-48:48, -44:84]) < 24
    frames, masks = [], []
    for idx in range(n_frames):
        alpha, coat = (move(each, (speed + pan) * idx) for each in (disk, GRAVEL[300:, 300:]))
        gray = alpha * coat + (1 - alpha) * move(GRAVEL, pan * idx) + rng.normal(0, noise, SHAPE)
        frames.append(np.dstack(3 * [gray.clip(0, 255).astype(np.uint8)]))
        masks.append(alpha > 0.5)
    return frames, masks


def stream(folder, settings, mapper=map):
    video = open_video(folder)
    return read_frames(video, video.read_raw(), FrameFiles(), settings, mapper)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["fast_flow", "composite"])
@pytest.mark.parametrize("gap", [1, 3])
def test_neighbors_at_the_gap_give_the_labels_of_the_command(gap, model, tmp_path):
    frames, _ = film(5, 1)
    write_frames(tmp_path / "clip", frames)
    options = ["--flow", "--nspix=12", f"--frame_gap={gap}", f"--comp_model_weights={model}"]
    segment.main(["--video=clip", *options, "--save_labels=video.h5"])
    segment.main(["clip", *options, "--save_labels=labels/{name}.png"])
    segmenter = Segmenter.from_checkpoint(model)
    with h5py.File("video.h5") as video:
        for idx, frame in enumerate(frames):
            others = np.clip([idx - gap, idx + gap], 0, 4)
            labels = segmenter(frame, 12, neighbors=[None if t == idx else frames[t] for t in others]).labels
            np.testing.assert_array_equal(video["labels"][idx], labels)
            np.testing.assert_array_equal(Image.open(f"labels/{idx}.png"), labels)


def test_a_gap_ends_with_its_shot_and_tracks_link_adjacent_frames(tmp_path):
    disk, other = make_clip(8, SHAPE)[0], ASTRONAUT[100:196, 200:328]
    frames = [*disk[:5], other, *disk[5:]]
    files, settings = write_frames(tmp_path / "clip", frames), SETTINGS._replace(frame_gap=3)
    expected = [(None, 3), (0, 4), (0, 4), (0, 4), (1, None), (None, None), (None, 8), (6, 8), (6, None)]
    videos = (stream(tmp_path / "clip", each) for each in (settings, SETTINGS))
    for pair, source, far, near in zip(expected, flows_of_images(files, settings), *videos, strict=True):
        for flow in (source.read(SHAPE), far.flow):
            np.testing.assert_array_equal(flow.channels, far.flow.channels)
            for neighbor, idx in zip(flow.neighbors, pair, strict=True):
                assert neighbor is None if idx is None else (neighbor.colors == frames[idx]).all()
        np.testing.assert_array_equal(far.step, near.step)


def test_a_gap_ends_before_a_damaged_frame(tmp_path):
    frames, _ = film(5, 1)
    files = write_frames(tmp_path / "clip", frames)
    files[3].write_bytes(b"damaged")
    (source,) = flows_of_images(files[:1], SETTINGS._replace(frame_gap=4))
    np.testing.assert_array_equal(source.read(SHAPE).neighbors[1].colors, frames[2])


@pytest.mark.parametrize("n_threads", [1, 2])
@pytest.mark.parametrize(("gap", "n_pairs"), [(1, 11), (4, 11 + 8 + 4)])
def test_each_pair_is_estimated_once_per_direction(gap, n_pairs, n_threads, tmp_path, monkeypatch):
    files, settings = write_frames(tmp_path / "clip", film(12, 1)[0]), SETTINGS._replace(frame_gap=gap)
    monkeypatch.setattr(window, "estimate_direction", estimate := Mock(wraps=window.estimate_direction))
    with worker_threads(n_threads) as mapper:
        list(mapper(lambda source: source.read(SHAPE), flows_of_images(files, settings)))
        assert len(estimate.call_args_list) == 2 * n_pairs
        list(stream(tmp_path / "clip", settings, mapper))
        assert len(estimate.call_args_list) == 4 * n_pairs


@pytest.mark.parametrize("idx", [0, 10, 50, 99])
def test_the_search_in_a_still_scene_is_bounded(idx, tmp_path, monkeypatch):
    files = write_frames(tmp_path / "clip", 100 * [ASTRONAUT[:32, :48]])
    monkeypatch.setattr("lib.files.videos._read_image_file", read := Mock(wraps=_read_image_file))
    (source,) = flows_of_images([files[idx]], SETTINGS)
    assert not source.read((32, 48)).channels.any()
    assert read.call_count <= window.MAX_COPIES + 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["video", "folder", "many folders"])
def test_memory_does_not_grow_with_the_number_of_frames(kind, tmp_path):
    settings, peaks = SETTINGS._replace(frame_gap=3), []
    for n_frames in (12, 36):
        parts = np.split(np.stack(film(n_frames, 1)[0]), n_frames // 6 if kind == "many folders" else 1)
        folders = [write_frames(tmp_path / f"{n_frames}_{idx}", part) for idx, part in enumerate(parts)]
        sources = flows_of_images([file for files in folders for file in files], settings)
        flows = (each.read(SHAPE) for each in sources)
        flows = stream(folders[0][0].parent, settings) if kind == "video" else flows
        tracemalloc.start()
        assert sum(1 for _ in flows) == n_frames
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.25 * peaks[0]


def test_a_worker_gets_the_window_without_its_cache(tmp_path):
    source = flows_of_images(write_frames(tmp_path / "clip", film(3, 1)[0]), SETTINGS)[1]
    expected, pickled = source.read(SHAPE).channels, pickle.dumps(source)
    assert len(pickled) < 5000
    np.testing.assert_array_equal(pickle.loads(pickled).read(SHAPE).channels, expected)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "--frame_gap needs optical flow"),
        (["--temporal"], "--frame_gap needs optical flow"),
        (["--extra=clip"], "--frame_gap needs optical flow"),
        (["--flow=clip"], "--frame_gap needs estimated flow"),
        (["--flow", "--frame_gap=31"], "at most 30"),
    ],
)
def test_one_line_explains_a_conflict(options, message, tmp_path, capsys):
    write_frames(tmp_path / "clip", film(2, 1)[0])
    assert message in fails_with(segment.main, ["clip", "--frame_gap=4", *options], capsys)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("motion", "options", "n_lines"),
    [
        ({"speed": 0.4}, ["--video=clip"], 1),
        ({"speed": 1.5, "pan": 3}, ["clip"], 1),
        ({"speed": 0.4}, ["clip", "--frame_gap=2"], 0),
        ({"speed": 4}, ["clip"], 0),
        ({"speed": 0, "pan": 0.7}, ["clip"], 0),
        ({"speed": 0, "noise": 0}, ["--video=clip"], 0),
        ({"speed": 0, "noise": 12}, ["--video=clip"], 0),
    ],
)
def test_only_slow_objects_get_the_advice(motion, options, n_lines, tmp_path, caplog):
    write_frames(tmp_path / "clip", film(5, **motion)[0])
    segment.main([*options, "--flow", "--nspix=8"])
    assert caplog.text.count("--frame_gap") == n_lines


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(("speed", "noise", "is_slow"), [(0.2, 2, True), (0, 8, False)])
def test_the_advice_reaches_hd_videos(speed, noise, is_slow, tmp_path, caplog):
    rng, frames = np.random.default_rng(0), []
    ground = cv2.resize(GRAVEL, (1280, 720))
    for idx in range(8):
        frame, shift = ground.copy(), np.float32([[1, 0, speed * idx - 9], [0, 1, 0]])
        frame[200:500, 400:800] = cv2.warpAffine(ground, shift, (400, 300))
        frames.append(rng.normal(frame, noise).clip(0, 255).astype(np.uint8))
    write_frames(tmp_path / "clip", frames)
    list(stream(tmp_path / "clip", SETTINGS._replace(suggests_gap=True)))
    assert ("--frame_gap auto" in caplog.text) == is_slow


@pytest.mark.parametrize("kind", ["video", "folder"])
def test_flows_that_only_test_for_a_shot_change_are_not_kept(kind, tmp_path, monkeypatch):
    def estimate(*arguments):
        flow = estimate_direction(*arguments)
        estimated.append(weakref.ref(flow))
        return flow

    monkeypatch.setattr(window, "estimate_direction", estimate)
    files, estimated = write_frames(tmp_path / "clip", film(20, 1)[0]), []
    settings = SETTINGS._replace(frame_gap=8, needs_steps=False)
    flows = (each.read(SHAPE) for each in flows_of_images(files[10:], settings))
    flows = stream(tmp_path / "clip", settings) if kind == "video" else flows
    next(flows)
    assert len(estimated) > 16
    assert sum(each() is not None for each in estimated) <= 4


def test_noise_in_a_plain_sky_does_not_make_a_still_object_move():
    rng, sky = np.random.default_rng(0), np.full((240, 320, 3), 150.0)
    sky[90:150, 120:200] = GRAVEL[:60, :80, None]
    frames = [rng.normal(sky, 20).clip(0, 255).astype(np.uint8) for _ in range(4)]
    speeds = [measure_speeds(pair).objects for pair in pairwise(frames)]
    assert speeds == [0, 0, 0]


@pytest.mark.parametrize(
    "options", [["clip", "--flow"], ["clip", "--temporal"], ["--video=clip", "--every=2"]]
)
@pytest.mark.parametrize(("numbers", "n_warnings"), [((9998, 9999, 1), 1), ((7, 8, 9), 0)])
def test_a_counter_that_wraps_does_not_reorder_frames_silently(
    numbers, n_warnings, options, tmp_path, caplog
):
    for file, number in zip(write_frames(tmp_path / "clip", film(3, 3)[0]), numbers, strict=True):
        file.rename(file.with_stem(f"DSC_{number:04}"))
    segment.main([*options, "--nspix=8"])
    assert caplog.text.count("have gaps") == caplog.text.count("DSC_0001.png to DSC_9998.png") == n_warnings


def choose_gaps(frames, **settings):
    return list(choose_frame_gaps(accept_video(frames, None), SETTINGS._replace(**settings)).chosen_gaps)


@pytest.mark.parametrize(
    ("motion", "gap"),
    [
        ({"speed": 0.3}, 5),
        ({"speed": 2.3}, 3),
        ({"speed": 6}, 1),
        ({"speed": 1, "pan": 1.5}, 2),
        ({"speed": 0, "noise": 8}, 1),
    ],
)
def test_the_chosen_gap_follows_the_speed_of_the_objects_and_of_the_camera(motion, gap):
    frames = film(8, **motion)[0]
    assert choose_gaps([*frames, *frames[::-1][1:], *frames[1:]]) == 22 * [gap]


@pytest.mark.parametrize(("speed", "gap"), [(0.3, 5), (2.3, 1)])
def test_a_short_shot_gets_a_gap_only_for_slow_objects(speed, gap):
    assert choose_gaps(film(8, speed)[0]) == 8 * [gap]


def test_the_gap_for_a_click_comes_from_the_block_of_its_frame(monkeypatch, caplog):
    monkeypatch.setattr("lib.optflow.speed._BLOCK_FRAMES", 8)
    video = accept_video([*film(8, 6)[0], *film(8, 0.3)[0]], None)
    gaps = LocalGaps(video, SETTINGS._replace(chooses_gap=True, single_shot=True))
    assert (gaps[9], gaps[15]) == (5, 5)
    assert caplog.text.count("chose a frame gap") == caplog.text.count("for frames 8 to 15") == 1
    assert gaps[7] == 1


@pytest.mark.slow
def test_each_shot_gets_its_own_gap_in_videos_and_in_folders(tmp_path, caplog):
    slow, fast = film(7, 0.5)[0], [frame[::-1] // 3 * (3, 1, 0) for frame in film(5, 6)[0]]
    frames = np.uint8([*slow, *fast])
    assert choose_gaps(frames) == 7 * [5] + 5 * [1]
    assert "gap of 5 for frames 0 to 6" in caplog.text
    assert len(set(choose_gaps(frames, single_shot=True))) == 1

    write_frames(tmp_path / "clip", frames)
    options = ["--flow", "--nspix=12", "--frame_gap=auto"]
    segment.main(["--video=clip", *options, "--save_labels=video.h5"])
    segment.main(["clip", *options, "--save_labels=labels/{name}.png"])
    segmenter = Segmenter.from_checkpoint("fast_flow")
    for idx, others in {1: [0, 6], 9: [8, 10]}.items():
        labels = segmenter(frames[idx], 12, neighbors=list(frames[others])).labels
        with h5py.File("video.h5") as video:
            np.testing.assert_array_equal(video["labels"][idx], labels)
        np.testing.assert_array_equal(Image.open(f"labels/{idx}.png"), labels)


@pytest.mark.slow
def test_a_graph_takes_a_gap_but_links_adjacent_frames(caplog):
    frames, segmenter = film(6, 0.5)[0], Segmenter.from_checkpoint("fast_flow")
    plain, five, auto = (VideoGraph(segmenter, frames, frame_gap=gap) for gap in (1, 5, "auto"))
    np.testing.assert_array_equal(auto.supervoxels(8), five.supervoxels(8))
    assert (plain.supervoxels(8) != five.supervoxels(8)).any()
    assert [each.origins for each in auto._linked.frames] == [each.origins for each in plain._linked.frames]
    caplog.clear()
    VideoGraph(segmenter, frames, flow=np.zeros((5, *SHAPE, 2)), frame_gap="auto")
    assert "gap" not in caplog.text


@pytest.mark.parametrize(
    ("model", "options"),
    [
        *(("fast_flow", {"frame_gap": gap}) for gap in (0, 31, 2.5, "slow")),
        ("fast_flow", {"frame_gap": 2, "flow": np.zeros((1, *SHAPE, 2))}),
        ("fast", {"frame_gap": 2}),
    ],
)
def test_a_graph_rejects_an_unusable_gap(model, options):
    with pytest.raises(InputError, match="frame_gap"):
        VideoGraph(Segmenter.from_checkpoint(model), film(2, 1)[0], **options)


def write_stored_flow(forward_factor, backward_factor):
    """Write a clip with a panning camera, and its flow times a factor; return the files of its frames."""
    frames, masks = film(4, 3, pan=-3, noise=0)
    write_frames(Path("clip"), frames)
    for name, factor, first in (("forward", forward_factor, 0), ("backward", -backward_factor, 1)):
        Path(name).mkdir(exist_ok=True)
        for idx in range(first, first + 3):
            np.save(
                f"{name}/{idx:05}.npy", np.float32(np.dstack([-3 * factor * ~masks[idx], 0 * masks[idx]]))
            )
    return sorted(Path("clip").iterdir())


STORED = SETTINGS._replace(paths=(Path("forward"), Path("backward")))


@pytest.mark.parametrize("factors", [(1, 0), (0, 1)], ids=["backward", "forward"])
def test_a_stored_direction_of_zeros_is_missing(factors, caplog):
    files = write_stored_flow(*factors)
    video = open_video(Path("clip"))
    streamed = read_frames(video, video.read_raw(), FrameFiles(open_video_flow(STORED, video)), STORED)
    for flows in (
        [each.read(SHAPE) for each in flows_of_images(files, STORED)],
        [each.flow for each in streamed],
    ):
        for flow in flows[1:3]:
            np.testing.assert_allclose(np.median(flow.channels, axis=(0, 1)), [0, -3, 0, 3])
    assert "consistency" not in caplog.text


def test_zeros_between_equal_frames_are_flow():
    frame, stored = accept_image(ASTRONAUT[:32, :48]), Mock()
    stored.read_frame.return_value = np.tile(np.float32([0, 3, 0, 0]), (32, 48, 1))
    assert not window.FrameWindow(lambda _: frame, 2, SETTINGS, stored).flow(1, 0).any()


def test_flow_in_32nds_of_a_pixel_is_told_its_factor():
    with pytest.raises(InputError, match=r"multiplied by 0\.03125"):
        flows_of_images(write_stored_flow(32, 32), STORED)
