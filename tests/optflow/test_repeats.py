"""Repeated frames are recognized after compression, and real changes are not taken for noise."""

import io
from itertools import pairwise
from unittest.mock import Mock

import numpy as np
import pytest
from scipy.ndimage import shift
from skimage import data

import estimate_optflow
from demo import segmenting
from demo.settings import Settings
from helpers import write_frames
from lib.checkpoints.weights import load_model
from lib.files.videos import open_video
from lib.optflow.estimation import QUICK, estimate_video_flow
from lib.optflow.repeats import is_repeat
from lib.optflow.settings import FlowSettings, choose_flow_settings
from lib.optflow.sources import flows_of_images, open_video_flow
from lib.segmentation.segmenter import Segmenter
from lib.video.frames import FrameFiles, open_frames
from scenes import make_clip

GRAVEL = np.dstack(3 * [data.gravel()])
PLAIN = np.full((96, 128, 3), 120, np.uint8)


def compress_repeats(codec, options):
    """Return three images of a camouflaged, moving square, each three times, after compression."""
    av, file = pytest.importorskip("av"), io.BytesIO()
    with av.open(file, "w", format="matroska") as container:
        stream = container.add_stream(codec, 30, width=128, height=96, options={"threads": "1", **options})
        for left in np.repeat([30, 34, 38], 3):
            frame = GRAVEL[:96, :128].copy()
            frame[30:70, left : left + 40] = GRAVEL[300:340, 300:340]
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        container.mux(stream.encode())
    file.seek(0)
    with av.open(file) as container:
        return [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]


def add_noise(frame):
    return (frame + np.random.default_rng(0).integers(-1, 2, frame.shape)).clip(0, 255).astype(np.uint8)


def draw_square(background, side, contrast, left):
    frame = background.astype(int)
    frame[41 : 41 + side, left : left + side] += contrast
    return frame.clip(0, 255).astype(np.uint8)


@pytest.mark.parametrize(
    ("codec", "options"),
    [("libx264", {"crf": "18"}), ("libx264", {}), ("libvpx", {"b": "1M"}), ("mpeg4", {"b": "1M"})],
)
def test_compressed_repeats_are_recognized_and_have_no_flow(codec, options):
    frames = compress_repeats(codec, options)
    assert all(is_repeat(frames[idx - idx % 3], frame) for idx, frame in enumerate(frames))
    assert not is_repeat(frames[0], frames[3])
    flows = list(estimate_video_flow("clip", frames, QUICK))
    assert [idx for idx, flow in enumerate(flows) if flow[..., :2].any()] == [2, 5]
    assert [idx for idx, flow in enumerate(flows) if flow[..., 2:].any()] == [3, 6]


@pytest.mark.parametrize(("side", "contrast"), [(2, 30), (6, 15), (4, (40, -20, 0))])
def test_a_small_object_moves_under_noise(side, contrast):
    first, second = (draw_square(PLAIN, side, contrast, left) for left in (50, 51))
    assert is_repeat(first, add_noise(first))
    assert not is_repeat(first, add_noise(second))


def test_a_faint_object_moves_on_a_texture_without_noise():
    assert not is_repeat(*(draw_square(GRAVEL[:96, :128], 8, 5, left) for left in (50, 51)))


def test_a_faint_cell_moves_through_a_dark_and_noisy_video():
    rng, (rows, columns) = np.random.default_rng(0), np.mgrid[:64, :96]
    cells = [np.hypot(rows - 32, columns - left) <= 10 for left in range(25, 31)]
    grays = [np.rint(6 + 5 * cell + rng.normal(0, 0.6, cell.shape)).astype(np.uint8) for cell in cells]
    assert not any(is_repeat(*pair) for pair in pairwise(np.dstack(3 * [gray]) for gray in grays))


def test_a_part_of_the_frame_moves_by_a_fraction_of_a_pixel():
    first, second = GRAVEL[:96, :128], GRAVEL[:96, :128].copy()
    second[30:70, 40:80] = shift(first, (0, 0.2, 0), order=1)[30:70, 40:80]
    assert not is_repeat(first, second)


def test_a_change_of_brightness_or_size_is_not_a_repeat():
    frame = GRAVEL[:96, :128]
    assert not is_repeat(frame, add_noise(draw_square(frame, 20, 8, 50)))
    assert not is_repeat(frame, frame[:-1])


def write_copies(folder, counts):
    """Write images of a moving object, each as often as its count says."""
    images, _ = make_clip(len(counts), (96, 128))
    return write_frames(folder, np.repeat(images, counts, axis=0))


@pytest.mark.parametrize(("is_stored", "gap"), [(False, 1), (True, 1), (False, 3)])
def test_all_copies_have_motion_and_folders_agree_with_videos(tmp_path, is_stored, gap):
    files = write_copies(tmp_path / "clip", [3, 1, 4, 2])
    if is_stored:
        estimate_optflow.main([f"--frames={tmp_path / 'clip'}", f"--out_dir={tmp_path / 'flow'}"])
    segmenter, video = Segmenter.from_checkpoint("fast_flow"), open_video(tmp_path / "clip")
    settings = choose_flow_settings(segmenter.model, [tmp_path / "flow"] if is_stored else [], frame_gap=gap)
    stored = FrameFiles(open_video_flow(settings, video) if is_stored else None)
    expected = []
    with open_frames(segmenter, video, stored, settings, needs_steps=False) as (frames, _):
        for frame in frames:
            expected.append(expected[-1] if frame is None else frame.inputs.flow.channels)
    for source, flow in zip(flows_of_images(files[::-1], settings), expected[::-1], strict=True):
        assert np.abs(flow).max() > 1
        np.testing.assert_array_equal(source.read((96, 128)).channels, flow)


def test_a_damaged_frame_does_not_affect_distant_copies(tmp_path):
    files = write_copies(tmp_path / "clip", [1, 4])
    files[0].write_bytes(b"damaged")
    (source,) = flows_of_images([files[3]], FlowSettings(QUICK))
    assert not source.read((96, 128)).channels.any()


@pytest.mark.slow
def test_the_demo_searches_a_still_scene_once(tmp_path, monkeypatch):
    files, loaded = write_copies(tmp_path / "clip", [1, 30]), load_model("fast_flow")
    monkeypatch.setattr("lib.optflow.window.is_repeat", compare := Mock(wraps=is_repeat))
    frames = [Settings(str(files[idx]), None, "fast_flow", 10, 1, None, (), True) for idx in (15, 1, 30)]
    inner, first, last = (segmenting.segment(each, device="cpu", loaded=loaded) for each in frames)
    np.testing.assert_array_equal([inner.labels, last.labels], 2 * [first.labels])
    assert compare.call_count <= 2 * len(files)
