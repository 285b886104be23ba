"""Relate the two directions of optical flow to each other and to the frames.

Unless stated otherwise, flow is (H, W, 2) float32, (dy, dx) in pixels.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Protocol

import numpy as np
from scipy.ndimage import distance_transform_edt, map_coordinates

from lib.pipeline.arrays import Array, arange, cast, namespace

NO_PIXEL = -1  # marks flow that leaves the frame, or that fails the forward-backward check

# A pixel passes the forward-backward check if its squared error is below this many squared pixels, plus this
# fraction of the squared lengths of both vectors (Sundaram et al., ECCV 2010).
_TOLERANCE, _RELATIVE_TOLERANCE = 0.5, 0.01

_STEP = 4  # Checks sample every fourth row and column.
_N_SAMPLES = 6400  # Checks that run on every frame sample about this many pixels, whatever its size.
_N_CHECKED_PAIRS = 8  # per video

# With DIS on 30 DAVIS videos, at least 0.49 of the pixels pass within a shot, and at most 0.20 across shots.
MIN_CONSISTENT = 0.3

# Compression noise gives a repeated frame some flow: less than this many pixels, and less than this fraction
# of the flow in the other direction.
_MAX_REPEAT_SPEED, _MAX_REPEAT_RATIO = 0.5, 0.2

# Flow must reduce the photometric error of the moving pixels to this fraction, if enough pixels move.
_MAX_WARP_ERROR, _MIN_MOVING = 0.9, 0.01


class StoredFlow(Protocol):
    """Flow of a video on disk: `FlowArchive` or `FlowFiles`."""

    @property
    def n_frames(self) -> int: ...

    def read_frame(self, frame_idx: int) -> np.ndarray: ...


def find_targets(flow: Array, step: int = 1) -> Array:
    """Return the nearest pixel that the flow leads to, as an index into the flattened frame, or `NO_PIXEL`.

    The result has an entry for every `step`-th row and column. The flow may also be a batch.
    """
    (height, width), sampled = flow.shape[-3:-1], flow[..., ::step, ::step, :]
    y = cast((arange(height, like=flow)[::step, None] + sampled[..., 0]).round(), "int64")
    x = cast((arange(width, like=flow)[::step] + sampled[..., 1]).round(), "int64")
    is_inside = (y >= 0) & (y < height) & (x >= 0) & (x < width)
    return namespace(flow).where(is_inside, y * width + x, NO_PIXEL)


def zero_unknown(flow: Array) -> Array:
    """Return flow in which unknown vectors are zero, so that their pixels stay in place."""
    xp = namespace(flow)
    return xp.where(xp.isfinite(flow), flow, 0)


def stack_directions(forward: np.ndarray, backward: np.ndarray) -> np.ndarray:
    """Return two flows as one array (H, W, 4). Single channels are copied faster than pairs."""
    return np.dstack([flow[..., axis] for flow in (forward, backward) for axis in (0, 1)])


def find_origins(forward: np.ndarray, backward: np.ndarray, step: int = 1) -> np.ndarray:
    """Return the pixel of the previous frame that each pixel comes from, in the format of `find_targets`.

    `forward` leads from the previous frame to this one, and `backward` leads back. A pixel that fails the
    forward-backward consistency check gets `NO_PIXEL`: it was occluded, or the flow is wrong.
    """
    origins, errors, tolerances = _round_trip(backward, forward, step)
    return np.where(errors < tolerances, origins, NO_PIXEL)


def is_consistent(forward: np.ndarray, backward: np.ndarray) -> bool:
    """Return True if enough pixels pass the forward-backward consistency check; see `find_origins`."""
    step = sparse_step(forward.shape)
    with np.errstate(invalid="ignore"):  # Unknown vectors fail the check.
        origins = find_origins(forward, backward, step)
    return bool(np.mean(origins != NO_PIXEL) >= MIN_CONSISTENT)


def invert_flow(forward: np.ndarray) -> np.ndarray:
    """Compute the backward flow of the next frame by moving each negated vector to its target pixel.

    Where several vectors arrive, the one that differs most from the median motion wins, because objects
    usually occlude the background. Pixels that no vector reaches take the value of the nearest pixel.
    """
    height, width = forward.shape[:2]
    targets = find_targets(forward)
    is_inside = targets != NO_PIXEL
    if not is_inside.any():
        return -forward
    targets, vectors = targets[is_inside], forward[is_inside]
    priority = np.abs(vectors - np.median(forward[::_STEP, ::_STEP], axis=(0, 1))).sum(axis=1)
    highest = np.full(height * width, -1, priority.dtype)
    np.maximum.at(highest, targets, priority)
    wins = priority == highest[targets]
    backward = np.zeros((height * width, 2), np.float32)
    backward[targets[wins]] = -vectors[wins]
    is_hole = highest.reshape(height, width) < 0
    nearest = distance_transform_edt(is_hole, return_distances=False, return_indices=True)
    return backward.reshape(height, width, 2)[tuple(nearest)]


def consistency_error(stored: StoredFlow) -> float:
    """Return the mean forward-backward error of a video, in pixels.

    Each pixel follows its forward flow, and then the backward flow at its target. The error is its distance
    from the start. Pixels that leave the frame do not count. If all of them leave it, the result is NaN.
    """
    total, n_counted = 0.0, 0
    for flow, following in pairwise(map(stored.read_frame, range(stored.n_frames))):
        is_inside, backward = _sample_at_targets(following[..., 2:], flow[..., :2], step=1)
        errors = np.linalg.norm(flow[is_inside, :2] + backward, axis=1)
        total, n_counted = total + float(errors.sum(dtype=np.float64)), n_counted + errors.size
    return total / n_counted if n_counted else float("nan")


def find_inconsistency(stored: StoredFlow) -> str | None:
    """Check a sample of frame pairs; return why they fail the forward-backward check, or None."""
    n_pairs = stored.n_frames - 1
    sample = np.unique(np.linspace(0, n_pairs - 1, _N_CHECKED_PAIRS).round().astype(int)).tolist()
    n_failed = n_reversed = n_negated = 0
    for idx in sample:
        forward, backward = stored.read_frame(idx)[..., :2], stored.read_frame(idx + 1)[..., 2:]
        error = _mean_excess(forward, backward)
        n_failed += not is_consistent(forward, backward)
        # In a static scene, most pixels pass with any backward flow. So the usual mistakes are tried too.
        n_reversed += _mean_excess(forward, stored.read_frame(n_pairs - idx)[..., 2:]) < error / 2
        n_negated += _mean_excess(forward, -backward) < error / 2
    if 2 * n_negated > len(sample):
        return "both directions point the same way"
    if 2 * n_reversed > len(sample):
        return "the backward flow seems to be numbered in reverse order, from the last frame"
    if 2 * n_failed > len(sample):
        return f"{n_failed} of {len(sample)} checked frame pairs fail; check the order and scale of the flow"
    return None


def explains_frames(flows: Sequence[np.ndarray], frames: Sequence[np.ndarray]) -> bool:
    """Return False if, in most frame pairs, warping by the forward flow does not align the moving pixels."""
    n_failed = 0
    for forward, pair in zip(flows, pairwise(frames), strict=True):
        first, second = (np.ma.getdata(frame).mean(axis=2, keepdims=True) for frame in pair)
        is_inside, warped = _sample_at_targets(second, forward, _STEP)
        first, second, vectors = (each[::_STEP, ::_STEP][is_inside] for each in (first, second, forward))
        is_moving = np.abs(vectors).max(axis=1) > 1
        before, after = (np.abs(first - other)[is_moving].sum() for other in (second, warped))
        n_failed += is_moving.sum() > _MIN_MOVING * is_inside.size and after > _MAX_WARP_ERROR * before
    return 2 * n_failed <= len(flows)


def drop_invalid_directions(flow: np.ndarray, *, starts_shot: bool, ends_shot: bool) -> np.ndarray:
    """Return the flow (H, W, 4) of a frame with zeros in a direction that says nothing about its motion.

    That is a direction that crosses a shot change, or that leads to a repeated frame. The frame then looks
    like the first or last one of a video, for which a flow model negates the other direction.
    """
    flow = flow.copy()
    if ends_shot:
        flow[..., :2] = 0
    if starts_shot:
        flow[..., 2:] = 0
    directions = flow[..., :2], flow[..., 2:]
    speeds = [_top_speed(each) for each in directions]
    if min(speeds) < min(_MAX_REPEAT_SPEED, _MAX_REPEAT_RATIO * max(speeds)):
        directions[np.argmin(speeds)][:] = 0
    return flow


def is_still(flow: np.ndarray) -> bool:
    """Return True if a flow (H, W, 2) is so slow that it may lead to a repeated frame."""
    return _top_speed(flow) < _MAX_REPEAT_SPEED


def _top_speed(flow: np.ndarray) -> float:
    step = max(_STEP, sparse_step(flow.shape))
    return float(np.percentile(np.abs(flow[::step, ::step]).max(axis=2), 99))


def sparse_step(shape: tuple[int, ...]) -> int:
    """Return the step between the rows and columns that a check on every frame (H, W, ...) samples."""
    return max(1, round((shape[0] * shape[1] / _N_SAMPLES) ** 0.5))


def _sample_at_targets(values: np.ndarray, flow: np.ndarray, step: int) -> tuple[np.ndarray, np.ndarray]:
    """Return which sampled pixels stay in the frame, and `values` (H, W, C) at their targets, (N, C)."""
    height, width = flow.shape[:2]
    y, x = np.mgrid[:height:step, :width:step] + np.moveaxis(flow[::step, ::step], 2, 0)
    is_inside = (y >= 0) & (y <= height - 1) & (x >= 0) & (x <= width - 1)
    targets = y[is_inside], x[is_inside]
    channels = [map_coordinates(channel, targets, order=1) for channel in np.moveaxis(values, 2, 0)]
    return is_inside, np.stack(channels, axis=1)


def _round_trip(
    flow: np.ndarray, reverse: np.ndarray, step: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return `find_targets`, the squared forward-backward errors, and their squared tolerances."""
    targets = find_targets(flow, step)
    rows, cols = np.divmod(targets, flow.shape[1])
    dy, dx = flow[::step, ::step, 0], flow[::step, ::step, 1]
    back_dy, back_dx = reverse[..., 0][rows, cols], reverse[..., 1][rows, cols]
    errors = (dy + back_dy) ** 2 + (dx + back_dx) ** 2
    lengths = (dy**2 + back_dy**2) + (dx**2 + back_dx**2)
    return targets, errors, _RELATIVE_TOLERANCE * lengths + _TOLERANCE


def _mean_excess(forward: np.ndarray, backward: np.ndarray) -> float:
    """Return the mean amount by which the forward-backward error exceeds its tolerance, in pixels."""
    targets, errors, tolerances = _round_trip(forward, backward, _STEP)
    excess = (np.sqrt(errors) - np.sqrt(tolerances))[targets != NO_PIXEL]
    return float(excess.clip(0).mean()) if excess.size else np.inf
