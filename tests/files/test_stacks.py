"""Depth videos are paired with the frames that were recorded at the same time."""

import shlex
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from lib.files.stacks import open_stack
from lib.files.videos import open_video
from lib.runtime.errors import InputError

av = pytest.importorskip("av", reason="needs PyAV")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, *tracks, rate=30, codec="ffv1"):
    """Write a stream for each pair of a pixel format and frame times. Each frame shows its time."""
    with av.open(name, "w") as container:
        streams = [container.add_stream(codec, rate=rate, width=32, height=16) for _ in tracks]
        for stream, (pixel_format, _) in zip(streams, tracks, strict=True):
            stream.codec_context.pix_fmt = pixel_format
        for stream, (pixel_format, ticks) in zip(streams, tracks, strict=True):
            for tick in ticks:
                if pixel_format == "gray16le":
                    frame = av.VideoFrame.from_ndarray(np.full((16, 32), tick, np.uint16), format="gray16le")
                else:
                    frame = av.VideoFrame.from_ndarray(np.full((16, 32, 3), (200, 0, 0), np.uint8))
                frame.pts, frame.time_base = tick, Fraction(1, rate)
                container.mux(stream.encode(frame))
            container.mux(stream.encode())
    return Path(name)


def paired_times(color, depth, every=1):
    entries = open_stack(depth, None, len(open_video(color, every=every)), every=every, video=color)
    return [None if entry is None else int(entry.load().max()) for entry in entries]


@pytest.mark.parametrize(
    ("color", "depth", "expected"),
    [
        (range(5), range(5), [0, 1, 2, 3, 4]),
        (range(5), range(2, 5), [None, None, 2, 3, 4]),
        (range(5), range(2, 7), [None, None, 2, 3, 4]),
        (range(2, 7), range(5), [2, 3, 4, None, None]),
        (range(5), [0, 1, 3, 4, 5], [0, 1, None, 3, 4]),
        ([0, 1, 4, 5, 6], range(7), [0, 1, 4, 5, 6]),
        (range(6), [0, 2, 4], [0, 0, 2, 2, 4, 4]),
    ],
)
@pytest.mark.parametrize("every", [1, 3])
def test_videos_are_paired_by_their_timestamps(color, depth, expected, every):
    files = write("color.mkv", ("bgr0", color)), write("depth.mkv", ("gray16le", depth))
    assert paired_times(*files, every) == expected[::every]


def test_computed_depth_may_have_another_frame_rate_and_clock():
    depth = write("depth.mkv", ("gray16le", range(8)), rate=15)
    assert paired_times(write("color.mkv", ("bgr0", range(8))), depth) == list(range(8))
    broadcast = write("color.ts", ("yuv420p", range(42, 50)), codec="mpeg2video")
    assert paired_times(broadcast, depth) == list(range(8))


def test_videos_of_different_times_are_rejected():
    with pytest.raises(InputError, match=r"starts \+3\.000 s after color\.mkv, and no timestamps match"):
        paired_times(write("color.mkv", ("bgr0", range(4))), write("depth.mkv", ("gray16le", range(90, 94))))


def test_the_color_stream_is_the_video_and_never_its_depth():
    recording = write("recording.mkv", ("gray16le", range(8)), ("bgr0", range(3, 8)))
    assert [frame[0, 0].tolist() for frame in open_video(recording).read()] == 5 * [[200, 0, 0]]
    color = write("color.mkv", ("bgr0", range(5)))
    for video in (recording, color):
        with pytest.raises(InputError, match="has several video streams; extract"):
            paired_times(video, recording)
    with pytest.raises(InputError, match="is the video itself"):
        paired_times(color, color)


def test_an_ivf_file_from_a_pipe_is_not_truncated():
    with open("clip.ivf", "wb") as file, av.open(SimpleNamespace(write=file.write), "w", "ivf") as container:
        stream = container.add_stream("libvpx", rate=25, width=32, height=16)
        for _ in range(4):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((16, 32, 3), np.uint8))))
        container.mux(stream.encode())
    assert len(open_video(Path("clip.ivf"))) == 4


def test_the_command_that_extracts_a_stream_quotes_the_name():
    recording = write("$(x) y.mkv", ("gray16le", range(3)), ("bgr0", range(3)))
    with pytest.raises(InputError) as raised:
        open_video(recording, keeps_bits=True)
    assert str(recording.absolute()) in shlex.split(str(raised.value).partition("from 0: ")[2])
