"""Reject stored optical flow that fits its frames clearly better if a usual mistake is undone.

Flow is (H, W, 2) float32, (dy, dx) in pixels, and frames are (H, W) gray values from 0 to 255.
"""

from collections.abc import Collection
from contextlib import suppress

import numpy as np
from scipy.ndimage import map_coordinates

from lib.files.videos import Video, show_frame
from lib.optflow.archive import FlowArchive
from lib.optflow.files import FlowFiles
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.resampling import fit_flow
from lib.runtime.errors import InputError

_N_CHECKED_FRAMES = 5  # per video, each with both of its neighbors
_STEP = 4  # Every fourth row and column is compared.
_MIN_SPEED, _MIN_MOVING = 0.5, 16  # Flow is judged if this many samples move by more than this many pixels.
_NOISE = 1.0  # gray values that are added to each warping error, so that two good fits are alike

# A flow is clearly better if its warping error is below this fraction of the other. For the correct DIS flow
# of all videos of DAVIS 2016 and SBI2015, each mistake has a ratio above 1.
_MAX_ERROR_RATIO = 0.75
_MAX_REMAINDER = 0.9  # of the error without any flow; a flow that leaves more explains no motion

# These matrices multiply the vectors. The first two give the stored flow and no flow.
_SWAP = np.array([[0, 1], [1, 0]])
_TRANSFORMS = np.stack([np.eye(2), np.zeros((2, 2)), -np.eye(2), _SWAP, -_SWAP])
_LAYOUTS = "HDF5 files must hold (dy, dx), and other files (dx, dy)"
_MISTAKES = (
    "when it is reversed; forward flow must lead to the next frame, and backward flow to the previous one",
    f"when its channels are swapped; {_LAYOUTS}",
    f"when it is reversed and its channels are swapped; {_LAYOUTS}",
)


def reject_wrong_flow(stored: FlowArchive | FlowFiles, video: Video) -> None:
    """Raise `InputError` if the flow of a video is late, reversed or misordered, or has swapped channels.

    Only a few frames are compared. A video file is decoded completely to reach them.
    """
    mistake = None
    with suppress(InputError):  # An unusable file is reported when its frame is segmented.
        mistake = _find_mistake(stored, video)
    if mistake:
        raise InputError(f"{stored.path} does not match the motion in {video.name}: {mistake}")


def _find_mistake(stored: FlowArchive | FlowFiles, video: Video) -> str | None:
    """Describe the mistake in the forward or the backward flow; None if there is none."""
    with_flow = [
        idx for idx in range(len(video)) if isinstance(stored, FlowArchive) or any(stored.own_files(idx))
    ]
    positions = np.linspace(0, len(with_flow) - 1, min(len(with_flow), _N_CHECKED_FRAMES))
    checked, start = {with_flow[round(each)] for each in positions}, _count_leading_zeros(stored)
    needed = {idx + step for idx in (*checked, start) for step in (-1, 0, 1)}
    frames = _read_frames(video, needed.intersection(range(len(video))))
    flows = {
        idx: fit_flow(stored.read_frame(idx), frames[idx].shape, name=f"the flow in {stored.path}")
        for idx in {*checked, start}
    }
    if start:
        late, zero, *_ = _measure_errors(flows[start][..., :2], frames[start - 1], frames[start])
        if late < _MAX_ERROR_RATIO * zero:
            advice = "delete that placeholder, and name each file after the frame at which its flow starts"
            return f"the flow starts with zeros, and is one frame late; {advice}"
    for direction, step, channels in (("forward", 1, slice(0, 2)), ("backward", -1, slice(2, 4))):
        errors = np.zeros(len(_TRANSFORMS))
        for idx in checked:
            if idx + step in frames:
                errors += _measure_errors(flows[idx][..., channels], frames[idx], frames[idx + step])
        own, zero, *undone = errors
        if step < 0 and own > _MAX_REMAINDER * zero and _fits_in_reverse_order(stored, frames, checked):
            advice = "name each file after the frame at which its flow starts"
            return f"the backward flow is numbered in reverse order, from the last frame; {advice}"
        if min(undone) < min(_MAX_ERROR_RATIO * own, _MAX_REMAINDER * zero):
            return f"the {direction} flow fits clearly better {_MISTAKES[np.argmin(undone)]}"
    return None


def _fits_in_reverse_order(
    stored: FlowArchive | FlowFiles, frames: dict[int, np.ndarray], checked: set[int]
) -> bool:
    """Return True if the backward flow explains the frames when it is counted from the end of the video."""
    errors = np.zeros(len(_TRANSFORMS))
    for idx in checked - {0}:
        flow = fit_flow(stored.read_frame(stored.n_frames - idx), frames[idx].shape)
        errors += _measure_errors(flow[..., 2:], frames[idx], frames[idx - 1])
    return bool(errors[0] < _MAX_ERROR_RATIO * errors[1])


def _count_leading_zeros(stored: FlowArchive | FlowFiles) -> int:
    """Return the first frame whose forward flow is not zero; 0 if there is none, or if a file is missing."""
    for idx in range(stored.n_frames):
        if isinstance(stored, FlowFiles) and stored.own_files(idx)[0] is None:
            break
        if stored.read_frame(idx)[..., :2].any():
            return idx
    return 0


def _read_frames(video: Video, indices: Collection[int]) -> dict[int, np.ndarray]:
    """Return some frames of a video by their indices."""
    streamed = (image for idx, image in enumerate(video.read_raw()) if idx in indices)
    images, contrast = map(video.read_frame, sorted(indices)) if video.files else streamed, VideoContrast()
    frames = (show_frame(image, contrast, video.value_range) for image in images)
    grays = (np.ma.getdata(frame) @ np.full(3, 1 / 3, np.float32) for frame in frames)
    return dict(zip(sorted(indices), grays, strict=False))


def _measure_errors(flow: np.ndarray, frame: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return the warping error of the moving pixels for each of `_TRANSFORMS`; zeros if too few move."""
    is_moving = np.abs(flow[::_STEP, ::_STEP]).max(axis=2) > _MIN_SPEED
    rows, cols = pixels = _STEP * np.array(is_moving.nonzero())
    if len(rows) < _MIN_MOVING or frame.shape != other.shape:
        return np.zeros(len(_TRANSFORMS))
    targets = pixels + _TRANSFORMS @ flow[rows, cols].T  # (n_transforms, 2, n_pixels)
    warped = map_coordinates(other, targets.swapaxes(0, 1), order=1, mode="nearest")
    return np.abs(warped - frame[rows, cols]).mean(axis=1) + _NOISE
