"""Folders and videos use several threads, which changes no result."""

import os
import signal
import threading
import time
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from PIL import Image

import segment
from helpers import translated_frames
from lib.files.videos import Video
from lib.jobs.frames import segment_frames
from lib.optflow.settings import FlowSettings
from lib.pipeline.encoding.encoder import Encoder
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.runtime.errors import RunError
from lib.runtime.signals import Stop, stop_flag
from lib.runtime.threads import count_threads
from lib.video.frames import FrameFiles
from ssn_superpixels import Segmenter, Tracker, shipped_weights

pytest.importorskip("av", reason="needs PyAV")

FRAMES = [frame[:64, :96] for frame in translated_frames(6, 1, 2)]
FRAMES.insert(3, FRAMES[2])


@pytest.fixture(autouse=True)
def _clip_and_three_threads(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("clip").mkdir()
    for idx, frame in enumerate(FRAMES):
        Image.fromarray(frame).save(f"clip/{idx}.png")
    n_before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(n_before)


@pytest.fixture
def callers(monkeypatch):
    """Record the thread of each call of the encoder, and the number of threads that PyTorch has."""
    found, encode = set(), Encoder.__call__

    def record(*args, **kwargs):
        found.add((threading.current_thread() is threading.main_thread(), torch.get_num_threads()))
        return encode(*args, **kwargs)

    monkeypatch.setattr(Encoder, "__call__", record)
    return found


def segment_video(*options):
    segment.main(["--video=clip", "--nspix=12", "--save_labels=labels.h5", "--device=cpu", *options])
    with h5py.File("labels.h5") as file:
        return file["labels"][:]


def segment_folder(*options):
    segment.main(["clip", "--nspix=12", "--out=out", "--save_labels=labels", "--device=cpu", *options])
    return np.stack([np.load(f"labels/{idx}.npy") for idx in range(len(FRAMES))])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "options"), [(segment_folder, []), (segment_video, []), (segment_video, ["--flow", "--temporal"])]
)
def test_threads_change_no_result(run, options, callers):
    labels = run(*options)
    assert callers == {(False, 1)}
    assert torch.get_num_threads() == 3
    callers.clear()
    torch.set_num_threads(1)
    np.testing.assert_array_equal(run(*options), labels)
    assert callers == {(True, 1)}


def test_batchsize_limits_the_frames_in_progress(callers):
    segment_video("--batchsize=1", "--base_model_weights=none")
    assert callers == {(True, 3)}


@pytest.mark.parametrize("batchsize", [1, 3])
@pytest.mark.parametrize("run", [segment_folder, segment_video])
@pytest.mark.posix_signals
def test_ctrl_c_abandons_the_work_in_progress(run, batchsize, monkeypatch, caplog):
    all_started, finished = threading.Barrier(batchsize), []

    def encode_for_long(*args, **kwargs):
        if all_started.wait(10) == 0:
            os.kill(os.getpid(), signal.SIGINT)
        for _ in range(500):
            time.sleep(0.01)
        finished.append(True)

    monkeypatch.setattr(Encoder, "__call__", encode_for_long)
    with pytest.raises(Stop), stop_flag.set_by_signals():
        run(f"--batchsize={batchsize}", "--base_model_weights=none")
    assert not finished
    assert not stop_flag.has_busy_threads
    assert "stopped; " in caplog.text


@pytest.mark.slow
def test_the_scripts_give_the_tracks_of_a_tracker():
    tracker = Tracker(Segmenter.from_checkpoint(shipped_weights("base")), 12)
    expected = [tracker(frame).labels for frame in FRAMES]
    np.testing.assert_array_equal(segment_video("--base_model_weights=base", "--temporal"), expected)


def test_frames_before_a_broken_one_are_kept():
    Path("clip/5.png").write_bytes(b"broken")
    with pytest.raises(RunError, match="; 5 frames are in"):
        segment_video("--base_model_weights=none")
    assert torch.get_num_threads() == 3


def test_threads_read_only_a_few_frames_ahead():
    remaining = iter(20 * FRAMES)
    video = Video("clip", np.arange(141), lambda: map(accept_image, remaining))
    results = segment_frames(
        Segmenter.from_checkpoint("none"), video, FrameFiles(), FlowSettings("medium"), [12], temporal=True
    )
    next(results)
    results.close()
    assert len(list(remaining)) >= 130


def test_number_of_threads():
    cpu, mps = torch.device("cpu"), torch.device("mps")
    assert [count_threads(cpu, n_pixels) for n_pixels in (400_000, 12_000_000, 10**8)] == [3, 2, 1]
    assert count_threads(cpu, 400_000, 2) == 2
    assert count_threads(mps, 400_000) == count_threads(mps, 400_000, 4) == 1
