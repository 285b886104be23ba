"""Read the extra channels of all frames of a video from one file: a stacked array, or another video."""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock

import numpy as np

from lib.files.pairing.kinds import VIDEO_SUFFIXES
from lib.files.pairing.listing import NAME
from lib.files.pairing.rule import find_nearest
from lib.files.reading import is_tiff
from lib.files.tiff_movies import read_frames, read_timing
from lib.files.values import ARRAY_SUFFIXES, read_array, read_values, to_measurements
from lib.files.videos import Video, open_video
from lib.pipeline.preprocessing.scaling import show_image
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

_MAX_COLOR_CHANNELS = 4
_N_CACHED_FRAMES = 16  # Threads ask for frames slightly out of order.
_ROUNDING = 0.0015  # seconds; Matroska rounds timestamps to milliseconds
# Encoders start the clock of these formats at an arbitrary time, such as 1.4 s.
_BROADCAST_SUFFIXES = (".m2ts", ".mpeg", ".mpg", ".mts", ".ts", ".vob")


@dataclass(frozen=True, eq=False)
class StackEntry:
    """Extra channels of one frame in a file that holds those of a whole video."""

    path: Path
    load: Callable[[], np.ndarray]
    name: str | None = None  # of the array in the file
    position: tuple[int, int] = 0, 1  # the index of the frame, and the number of frames that are read
    is_as_stored: bool | None = None  # see `lay_over`

    def read(self) -> np.ndarray:
        """Read the channels as `read_values` does."""
        return to_measurements(self.load(), self.path)


def is_video(path: Path) -> bool:
    """Return True for the file extension of a video."""
    return path.suffix.lower() in VIDEO_SUFFIXES


def open_stack(
    path: Path, name: str | None, n_frames: int, *, every: int = 1, video: Path | None = None
) -> list[StackEntry | None]:
    """Return an entry for each of the `n_frames` that are read from a `video`, one of `every`.

    The file holds all frames, or only those that are read. Two video files are paired by their stored
    timestamps, which may leave frames without an entry. For `name`, see `read_array`. Raises `InputError` if
    the file has another number of entries.
    """
    loaders = _open_entries(path, name, n_frames, every, video)
    return [
        None if load is None else StackEntry(path, load, name, (idx, len(loaders)))
        for idx, load in enumerate(loaders)
    ]


def _open_entries(
    path: Path, name: str | None, n_frames: int, every: int, video: Path | None
) -> Sequence[partial[np.ndarray] | None]:
    """Return a function that reads each entry of `open_stack`."""
    if is_tiff(path) and (indices := _select(read_timing(path)[0], n_frames, every, path)):
        maps = [frame.pixels for frame in read_frames(path, as_stored=True)]
        return [partial(np.asanyarray, maps[idx]) for idx in indices]
    if not is_video(path) and path.suffix.lower() != ".gif":
        array = read_array(path, name) if path.suffix.lower() in ARRAY_SUFFIXES else read_values(path)
        # MATLAB files and the bands of an image have the frames last. A short last axis holds color channels.
        axes = (0, array.ndim - 1) if array.shape[-1] > _MAX_COLOR_CHANNELS else (0,)
        for axis in axes if array.ndim in (3, 4) else ():
            is_frame_axis = np.sort(np.delete(array.shape, axis))[-2] > _MAX_COLOR_CHANNELS  # not the rows
            if is_frame_axis and (indices := _select(array.shape[axis], n_frames, every, path)):
                frames = np.moveaxis(array, axis, 0)
                return [partial(np.asanyarray, frames[idx]) for idx in indices]
        found = f"{path} is a single file with an array of shape {array.shape}"
        advice = f"stack them as ({n_frames}, H, W), or give a folder, or a name with {NAME}"
        raise InputError(f"{found}, but {n_frames} frames need one map each; {advice}", parameter="extra")

    stack = open_video(path, keeps_bits=True)
    if video is not None and video.is_file():
        selected = _pair_videos(video, path, stack, every)
    else:
        selected = _select(len(stack), n_frames, every, path)
    if not selected:
        text = f"{path} has {len(stack)} frames, but the input has {n_frames}; it needs one for each frame"
        raise InputError(text, parameter="extra")
    decoder = _Decoder(stack)
    return [None if idx is None else partial(decoder.read, idx) for idx in selected]


def _pair_videos(video: Path, path: Path, stack: Video, every: int) -> Sequence[int | None]:
    """Return the frame of the `stack` in `path` that was recorded with each frame that is read, or None."""
    if path.samefile(video):
        raise InputError(f"{path} is the video itself; give a video of its depth", parameter="extra")
    color = open_video(video)
    times, stack_times = (each.times[:-1] - each.times[0] for each in (color, stack))
    delay = stack.first_timestamp - color.first_timestamp
    if (video.suffix.lower() in _BROADCAST_SUFFIXES) != (path.suffix.lower() in _BROADCAST_SUFFIXES):
        delay = 0
    # Programs that compute a map for each frame often write the maps at a frame rate of their own.
    is_regular = all(np.allclose(np.diff(each, 2), 0, atol=2 * _ROUNDING) for each in (times, stack_times))
    starts_together = abs(delay) < 0.5 / color.frame_rate
    if is_regular and starts_together and (indices := _select(len(stack), len(times[::every]), every, path)):
        return indices
    # A frame in the middle between two maps gets the earlier one.
    nearest = find_nearest(times - _ROUNDING, stack_times + delay)[::every]
    if all(idx is None for idx in nearest):
        text = f"{path} starts {delay:+.3f} s after {video}, and no timestamps match"
        raise InputError(f"{text}; to pair the frames by position, save them as images", parameter="extra")
    if nearest != list(range(0, len(stack), every)):
        logger.warning("%s and %s differ in their timestamps, so they are paired by time", path, video)
    return nearest


def _select(n_entries: int, n_frames: int, every: int, path: Path) -> range:
    """Return the entry of each frame; the range is empty if the counts contradict each other."""
    for indices in (range(n_entries), range(0, n_entries, every)):
        if len(indices) == n_frames:
            logger.info("paired the frames with the %d entries of %s by position", n_entries, path)
            return indices
    return range(0)


class _Decoder:
    """Reads the frames of a video by index, which is fast as long as the indices mostly increase."""

    def __init__(self, video: Video) -> None:
        self._video, self._lock = video, Lock()
        self._frames, self._n_decoded = video.read_raw(), 0
        self._recent: deque[np.ndarray] = deque(maxlen=_N_CACHED_FRAMES)

    def read(self, idx: int) -> np.ndarray:
        with self._lock:
            if idx < self._n_decoded - len(self._recent):
                self._frames, self._n_decoded = self._video.read_raw(), 0
                self._recent.clear()
            while self._n_decoded <= idx:
                frame = next(self._frames)
                self._recent.append(show_image(frame) if frame.is_displayable else frame.colors)
                self._n_decoded += 1
            return self._recent[idx - self._n_decoded]
