"""Reject stored optical flow that its frames contradict, or that fits better if a usual mistake is undone.

Flow is (H, W, 2) float32, (dy, dx) in pixels, and frames are (H, W) gray values from 0 to 255.
"""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress

import numpy as np
from PIL import Image
from scipy.ndimage import map_coordinates

from lib.files.videos import Video, show_frame
from lib.optflow.archive import FlowArchive
from lib.optflow.files import FlowFiles
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.resampling import fit_flow, resize_flow
from lib.runtime.errors import InputError

_N_CHECKED_FRAMES = 5  # per video, each with both of its neighbors
_STEP = 4  # Every fourth row and column is compared.
_MIN_SPEED, _MIN_MOVING = 0.5, 16  # Flow is judged if this many samples move by more than this many pixels.
_NOISE = 1.0  # gray values that are added to each warping error, so that two good fits are alike

# A flow is clearly better if its warping error is below this fraction of the other. For the correct DIS flow
# of all videos of DAVIS 2016 and SBI2015, each mistake has a ratio above 1.
_MAX_ERROR_RATIO = 0.75
_MAX_REMAINDER = 0.9  # of the error without any flow; a flow that leaves more explains no motion

# Flow may be stored for another resolution, divided by 20 as for FlowNet, in 32nds, or in the 64ths of KITTI.
_FACTORS = 1 / 64, 1 / 32, 1 / 20, 1 / 8, 1 / 4, 1 / 2, 2, 4, 8, 20
_MAX_SCALED_RATIO = 0.6  # Estimates fall short of fast motion, so another scale must fit much better.
_MIN_CHANGE = 5  # A pixel has changed if it differs by this multiple of the median difference of two frames.
# In such pixels, flow that is too short by more than this factor leaves this fraction of the error without
# any flow. An estimate that loses some of the fast objects leaves less.
_MAX_SHORTFALL, _MIN_SHORT_REMAINDER = 2, 0.8
# A frame can contradict flow that moves this fraction of its pixels by more than this many pixels, and only
# by a warping error of more gray values than this.
_MIN_JUDGED_AREA, _MIN_JUDGED_SPEED, _MIN_CONTRADICTION = 0.01, 1, 5
# A Lucas-Kanade estimate on frames of this longer side must leave less than this fraction of that error. On
# DAVIS 2016 and SBI2015, it does for 1 of 1,400 correct flows, and for most flows of other videos.
_ESTIMATED_SIDE, _MAX_ESTIMATED_RATIO = 240, 0.55
# At this width and height, the frames of one scene correlate more than this.
_COARSE_SIZE, _MIN_CORRELATION = (16, 12), 0.5

FramePair = tuple[np.ndarray, np.ndarray, np.ndarray]  # a flow, its frame, and the frame that it leads to

# These matrices multiply the vectors. The first two give the stored flow and no flow.
_SWAP = np.array([[0, 1], [1, 0]])
_TRANSFORMS = np.stack([np.eye(2), np.zeros((2, 2)), -np.eye(2), _SWAP, -_SWAP])
_LAYOUTS = "HDF5 files must hold (dy, dx), and other files (dx, dy)"
_MISTAKES = (
    "when it is reversed; forward flow must lead to the next frame, and backward flow to the previous one",
    f"when its channels are swapped; {_LAYOUTS}",
    f"when it is reversed and its channels are swapped; {_LAYOUTS}",
)


def reject_wrong_flow(stored: FlowArchive | FlowFiles, video: Video, *, are_adjacent: bool = True) -> None:
    """Raise `InputError` if flow is late, reversed, misordered, swapped, scaled, or that of another video.

    The last two need frames that `are_adjacent`. Only a few frames are compared. A video file is decoded
    completely to reach them.
    """
    mistake = None
    with suppress(InputError):  # An unusable file is reported when its frame is segmented.
        mistake = _find_mistake(stored, video, are_adjacent=are_adjacent)
    if mistake:
        raise InputError(f"{stored.path} does not match the motion in {video.name}: {mistake}")


def _find_mistake(stored: FlowArchive | FlowFiles, video: Video, *, are_adjacent: bool) -> str | None:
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
        pairs = [
            (flows[idx][..., channels], frames[idx], frames[idx + step])
            for idx in sorted(checked)
            if are_adjacent and idx + step in frames and flows[idx][..., channels].any()
        ]
        if factors := _find_better_scale(pairs):
            text = f"the {direction} flow fits clearly better when it is multiplied by {factors}"
            return f"{text}; store it in pixels of its own resolution"
        n_contradicting = sum(_contradicts(*pair) for pair in pairs)
        if 2 * n_contradicting > len(pairs):
            return (
                f"{n_contradicting} of {len(pairs)} checked frames contradict the {direction} flow, so it "
                "may belong to another video; give `flow` without a path to estimate it"
            )
    return None


def are_related(frame: np.ndarray, other: np.ndarray) -> bool:
    """Return True if two frames show one scene. No flow leads across a shot change or to another image."""
    if frame.shape != other.shape:
        return False
    first, second = (
        np.asarray(Image.fromarray(np.float32(each)).resize(_COARSE_SIZE, Image.Resampling.BOX))
        for each in (frame, other)
    )
    first, second = first - first.mean(), second - second.mean()
    return bool(np.sum(first * second) > _MIN_CORRELATION * np.linalg.norm(first) * np.linalg.norm(second))


def _find_better_scale(pairs: Sequence[FramePair]) -> str | None:
    """Return the factor with which flow fits most of its frames clearly better, or None.

    With a fixed camera, the noise of the static pixels hides the errors of the few moving ones. So the pixels
    that change are also compared alone, and frames without motion abstain.
    """
    if not pairs:
        return None
    height, width = pairs[0][1].shape
    scales = {f"{factor:g}": (factor, factor) for factor in _FACTORS}
    scales |= {
        "the size of the frames": (height, width),
        "half the size of the frames": (height / 2, width / 2),
    }
    for voters in (pairs, list(filter(None, map(_keep_changes, pairs)))):
        ratios = {}
        for name, scale in scales.items():
            # A wrong direction must fit worse, because any long vector leads away from a light that turns on.
            transforms = np.concatenate([_TRANSFORMS[:2], _TRANSFORMS[[0, 2]] * scale])
            errors = np.reshape([_measure_errors(*pair, transforms) for pair in voters], (-1, 4))
            own, zero, scaled, opposite = errors.T
            is_better = scaled < _MAX_SCALED_RATIO * np.min([own, zero, opposite], axis=0)
            if voters is not pairs and max(scale) > _MAX_SHORTFALL:
                is_better &= own > _MIN_SHORT_REMAINDER * zero
            if 2 * is_better.sum() > np.count_nonzero(own):  # The error is 0 if the flow moves no pixels.
                ratios[name] = scaled.sum() / own.sum()
        if ratios:
            return min(ratios, key=ratios.__getitem__)
    return None


def _keep_changes(pair: FramePair) -> FramePair | None:
    """Set the flow to zero except where the frames differ far more than usual; None if they hardly do."""
    flow, frame, other = pair
    if frame.shape != other.shape:
        return None
    changes = np.abs(other - frame)
    is_changed = changes > _MIN_CHANGE * (np.median(changes[::_STEP, ::_STEP]) + _NOISE)
    if np.count_nonzero(is_changed[::_STEP, ::_STEP]) < _MIN_MOVING:
        return None
    return flow * is_changed[..., None], frame, other


def _contradicts(flow: np.ndarray, frame: np.ndarray, other: np.ndarray) -> bool:
    """Return True if flow explains the pixels that it moves no better than no flow, but an estimate does.

    The estimate protects correct flow in foliage and in large jumps, which no flow explains well.
    """
    is_moving = np.abs(flow).max(axis=2, keepdims=True) > _MIN_JUDGED_SPEED
    if is_moving.mean() < _MIN_JUDGED_AREA or not are_related(frame, other):
        return False
    own, zero, *wrong = _measure_errors(flow * is_moving, frame, other)
    if own <= max(_MAX_REMAINDER * zero, _MAX_ERROR_RATIO * np.mean(wrong), _MIN_CONTRADICTION):
        return False
    from skimage.registration import optical_flow_ilk  # It takes time to load, and is rarely needed.

    factor = math.ceil(max(frame.shape) / _ESTIMATED_SIDE)
    small = (np.asarray(Image.fromarray(np.float32(each)).reduce(factor)) / 255 for each in (frame, other))
    estimate = resize_flow(np.dstack(optical_flow_ilk(*small, radius=10, num_warp=3)), frame.shape[:2])
    rows, cols = pixels = _STEP * np.array(is_moving[::_STEP, ::_STEP, 0].nonzero())
    warped = map_coordinates(other, pixels + estimate[rows, cols].T, order=1, mode="nearest")
    return bool(min(zero, np.abs(warped - frame[rows, cols]).mean() + _NOISE) < _MAX_ESTIMATED_RATIO * own)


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


def _measure_errors(
    flow: np.ndarray, frame: np.ndarray, other: np.ndarray, transforms: np.ndarray = _TRANSFORMS
) -> np.ndarray:
    """Return the warping error of the moving pixels for each of `transforms`; zeros if too few move."""
    is_moving = np.abs(flow[::_STEP, ::_STEP]).max(axis=2) * np.abs(transforms).max() > _MIN_SPEED
    rows, cols = pixels = _STEP * np.array(is_moving.nonzero())
    if len(rows) < _MIN_MOVING or frame.shape != other.shape:
        return np.zeros(len(transforms))
    targets = pixels + transforms @ flow[rows, cols].T  # (n_transforms, 2, n_pixels)
    warped = map_coordinates(other, targets.swapaxes(0, 1), order=1, mode="nearest")
    return np.abs(warped - frame[rows, cols]).mean(axis=1) + _NOISE
