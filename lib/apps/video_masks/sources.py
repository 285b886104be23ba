"""Present the arguments of a `VideoGraph` as the video and the files that the command reads."""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from lib.datasets.channels import find_frame_channels
from lib.files.images import ImageReader
from lib.files.videos import DEFAULT_FRAME_RATE, Video, open_video
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import open_video_flow
from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange
from lib.runtime.defaults import N_FLOW_CHANNELS
from lib.runtime.errors import InputError
from lib.runtime.memory import check_memory
from lib.video.frames import FrameFiles
from lib.video.tracking import complete_step

MEMORY_ADVICE = "use a shorter clip, or track superpixels with --temporal or a Tracker"
_MAX_CHANNELS = 4  # An array (a, b, c) with so few entries in c is one image, and not a gray video.


def accept_video(frames: Any, value_range: ValueRange | None) -> Video:
    """Return a path, an array or an iterable of images as a video that can be read repeatedly."""
    if isinstance(frames, str | PathLike):
        return open_video(Path(frames).absolute(), reader=ImageReader(value_range))
    is_image = isinstance(frames, Array) and (
        frames.ndim < 3 or (frames.ndim == 3 and frames.shape[2] <= _MAX_CHANNELS)
    )
    if is_image or not isinstance(frames, Iterable):
        found = getattr(frames, "shape", type(frames))
        text = f"must be a path, an array (T, H, W, C), or an iterable of images, got {found}"
        raise InputError(text, parameter="frames")

    accept = partial(_accept_frame, value_range=value_range)  # Unlike a closure, this can be pickled.
    images: list[Any] = []
    if isinstance(frames, Array | Sequence):
        images += [each.detach().cpu() if isinstance(each, Tensor) else each for each in frames]
    else:
        for image in map(accept, frames):
            images.append(deepcopy(image))  # An iterator may reuse its buffer.
            # The other half of the memory is left for the graph.
            check_memory(2 * len(images) * image.colors.nbytes, "the video", MEMORY_ADVICE)
    if not images:
        raise InputError("the video has no frame")
    times = np.arange(len(images) + 1) / DEFAULT_FRAME_RATE
    return Video("the video", times, partial(map, accept, images), value_range=value_range)


def accept_channels(frames: Any, video: Video, settings: FlowSettings, flow: Any, extra: Any) -> FrameFiles:
    """Return the given flow and extra channels of a video, which may be paths or arrays."""
    if flow is not None and settings.frame_gap > 1:
        raise InputError("needs estimated flow, so it cannot be combined with `flow`", parameter="frame_gap")
    if isinstance(flow, str | PathLike):
        flow = open_video_flow(settings._replace(paths=[Path(flow)]), video)
    elif flow is not None:
        flow = GivenFlow(*_split_directions(flow, len(video)), next(video.read_raw()).shape)
    if extra is None:
        return FrameFiles(flow)
    if isinstance(extra, str | PathLike):
        if not isinstance(frames, str | PathLike):
            raise InputError("can only be a path if `frames` is one", parameter="extra")
        return FrameFiles(flow, find_frame_channels(Path(frames), len(video), [str(Path(extra).absolute())]))
    extras: list[Any] = [None if each is None else as_array(each) for each in _to_list(extra, "extra")]
    if len(extras) != len(video):
        raise InputError(
            f"needs an entry for each of {len(video)} frames, got {len(extras)}", parameter="extra"
        )
    return FrameFiles(flow, extras)


@dataclass(frozen=True)
class GivenFlow:
    """Flow in memory, which is read like a `FlowArchive`. Entry t lies between the frames t and t + 1."""

    forward: Sequence[Array | None]
    backward: Sequence[Array | None]
    shape: tuple[int, int]
    path = "`flow`"

    @property
    def is_inverted(self) -> bool:
        """True if a direction has to be computed from the other one."""
        return any(each is None for each in (*self.forward, *self.backward))

    def read_frame(self, frame_idx: int) -> np.ndarray:
        """Return the flow from a frame to both of its neighbors, (H, W, 4)."""
        flow = np.zeros((*self.shape, N_FLOW_CHANNELS), np.float32)
        for idx, channels in ((frame_idx, slice(0, 2)), (frame_idx - 1, slice(2, 4))):
            if 0 <= idx < len(self.forward):
                step = complete_step((self.forward[idx], self.backward[idx]), self.shape)
                flow[..., channels] = step[..., channels]
        return flow


def _accept_frame(frame: Any, value_range: ValueRange | None) -> RawImage:
    return accept_image(frame, value_range, name="a frame").without_holes()


def _split_directions(flow: Any, n_frames: int) -> tuple[list, list]:
    """Return the forward and the backward flow between each two frames; see `VideoGraph` for `flow`."""
    if isinstance(flow, tuple) and len(flow) == 2 and all(getattr(each, "ndim", 4) == 4 for each in flow):
        forward, backward = ([None] * n_frames if each is None else _to_list(each, "flow") for each in flow)
    else:
        pairs = [each if isinstance(each, tuple | list) else (each, None) for each in _to_list(flow, "flow")]
        if any(len(pair) != 2 for pair in pairs):
            raise InputError("must hold arrays, or pairs (forward, backward)", parameter="flow")
        forward, backward = [pair[0] for pair in pairs], [pair[1] for pair in pairs]
    for entries in (forward, backward):
        if len(entries) not in (n_frames - 1, n_frames):
            text = f"needs {n_frames - 1} or {n_frames} entries for {n_frames} frames, got {len(entries)}"
            raise InputError(text, parameter="flow")
    forward, backward = forward[: n_frames - 1], backward[1:] if len(backward) == n_frames else backward
    for idx, pair in enumerate(zip(forward, backward, strict=True)):
        if all(each is None for each in pair):
            raise InputError(f"is missing between the frames {idx} and {idx + 1}", parameter="flow")
    return forward, backward


def _to_list(values: Any, parameter: str) -> list:
    """Return the entries of an argument. Those of an iterator are copied, because it may reuse its buffer."""
    if not isinstance(values, Iterable):
        raise InputError(f"must be a path, or hold an array per frame, got {values!r}", parameter=parameter)
    return list(values if isinstance(values, Array | Sequence) else map(deepcopy, values))
