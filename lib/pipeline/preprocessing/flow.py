"""Convert the optical flow that callers pass to the one layout that the project uses internally.

That layout is (H, W, 4) float32, [fw_dy, fw_dx, bw_dy, bw_dx] in pixels: the flow from a frame to the next
one, and the flow to the previous one. Only the public entry accepts (dx, dy), or four channels as `extra`.
"""

import logging
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from lib.pipeline.arrays import Array, as_array, namespace
from lib.pipeline.preprocessing.image import NO_NEIGHBORS, Neighbors, drop_leading_axes
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.resampling import channels_last, fit_flow
from lib.runtime.defaults import N_FLOW_CHANNELS
from lib.runtime.errors import InputError, size_text
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_UNKNOWN = 1e9  # Middlebury marks unknown flow with larger values.
_MIN_COARSE_RATIO = 3  # RAFT and its successors also return their flow at a quarter or an eighth of the size.


@dataclass(frozen=True, eq=False)
class FrameFlow:
    """The flow of a frame in the internal layout, with the frames that it leads to, as a `flow` argument."""

    channels: np.ndarray  # (H, W, 4)
    neighbors: Neighbors[RawImage] = NO_NEIGHBORS  # of the size of the frame, before they are scaled

    def __getitem__(self, window: tuple[slice, slice]) -> FrameFlow:
        """Return a view of a part of the frame."""
        return FrameFlow(self.channels[window], self.neighbors.map(lambda frame: frame[window]))


type Flow = Array | tuple[Array | None, Array | None] | FrameFlow  # forward, or (forward, backward)


def check_flow(flow: Flow, shape: tuple[int, int]) -> np.ndarray:
    """Convert flow as OpenCV and RAFT return it to [fw_dy, fw_dx, bw_dy, bw_dx], (H, W, 4) float32.

    A direction that is not given is the negative of the other one, which assumes constant velocity.
    """
    if isinstance(flow, FrameFlow):
        return fit_flow(flow.channels, shape)
    directions = flow if isinstance(flow, tuple | list) else (flow, None)
    if len(directions) != 2 or all(each is None for each in directions):
        text = f"must be one array, or a pair (forward, backward), got a sequence of {len(directions)}"
        raise InputError(f"{text}; of the list that RAFT returns, pass the last entry", parameter="flow")
    given = [None if each is None else _check_direction(each, shape) for each in directions]
    sizes = [each.shape for each in given if each is not None]
    if sizes[-1][1] >= _MIN_COARSE_RATIO * sizes[0][1]:
        text = f"is a pair of {size_text(sizes[0])} and {size_text(sizes[1])}, not (forward, backward)"
        raise InputError(f"{text}; of RAFT's (flow_low, flow_up), pass only flow_up", parameter="flow")
    if sizes[0] != sizes[-1]:
        text = "The forward flow is %s, but the backward flow is %s; check that `flow` holds two directions"
        log_once(logger, "two sizes of flow", text, *map(size_text, sizes))
    return join_directions(*(None if each is None else fit_flow(each, shape) for each in given))


def join_directions(forward: Array | None, backward: Array | None) -> Array:
    """Join two directions (..., 2) to (..., 4). One that is not given is the negative of the other one."""
    if forward is None:
        assert backward is not None
        forward = -backward
    backward = -forward if backward is None else backward
    # Copying whole channels is several times faster than concatenating pairs of numbers.
    return namespace(forward).stack([each[..., axis] for each in (forward, backward) for axis in (0, 1)], -1)


def mark_unknown(flow: Array) -> Array:
    """Return flow (..., 2 or 4) as float32, with NaN for Middlebury's marker of unknown vectors."""
    with np.errstate(over="ignore"):
        vectors = flow.float() if isinstance(flow, Tensor) else np.ma.filled(flow.astype(np.float32), np.nan)
    vectors = vectors.reshape(*flow.shape[:-1], -1, 2)
    is_known = abs(vectors) < _UNKNOWN
    if not is_known.all():
        vectors = namespace(vectors).where(is_known.all(-1)[..., None], vectors, np.nan)
    return vectors.reshape(flow.shape)


def _check_direction(flow: Array, shape: tuple[int, int]) -> np.ndarray:
    """Convert (dx, dy) of shape (h, w, 2) or (2, h, w), maybe with leading axes of length 1, to (dy, dx)."""
    given = as_array(flow)
    flow = drop_leading_axes(given, 3)
    if flow.ndim == 3 and len(flow) == 2 and not (flow.shape[2] == 2 and flow.shape[:2] == shape):
        flow = np.moveaxis(flow, 0, -1)
    if flow.ndim != 3 or flow.shape[2] != 2 or flow.dtype.kind not in "if":
        text = f"must hold (dx, dy) in pixels, as (H, W, 2) or (2, H, W), got {given.dtype} of {given.shape}"
        raise InputError(f"{text}; give both directions as a pair (forward, backward)", parameter="flow")
    return mark_unknown(flow)[..., ::-1]


def check_flow_channels(extra: np.ndarray | None, shape: tuple[int, int]) -> np.ndarray:
    """Return the four channels that a flow model takes as `extra`, (H, W, 4) float32."""
    extra = None if extra is None else drop_leading_axes(extra, 3)
    if extra is not None and extra.ndim == 3 and extra.size and extra.shape[2] != N_FLOW_CHANNELS:
        extra = channels_last(extra, shape)
    if extra is None or extra.shape[2:] != (N_FLOW_CHANNELS,):
        found = "the image has none" if extra is None else f"`extra` has the shape {extra.shape}"
        raise InputError(
            f"this model needs optical flow, but {found}; pass the adjacent frames as `neighbors`, (dx, dy) "
            "as `flow`, or four channels [fw_dy, fw_dx, bw_dy, bw_dx] as `extra`, (H, W, 4); for depth or "
            "other channels, use the default model"
        )
    return fit_flow(mark_unknown(extra), shape, name="`extra`")
