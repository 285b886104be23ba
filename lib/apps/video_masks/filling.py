"""Fill the masks of the frames that the graph skips, by warping the masks on both sides along the flow."""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import numpy as np

from lib.apps.video_masks.regions import FrameRegions
from lib.optflow.estimation import NEEDS_OPENCV, QUICK, estimate_direction
from lib.runtime.errors import need
from lib.runtime.threads import Mapper

Masked = tuple[np.ndarray, np.ndarray]  # a frame (H, W, 3), uint8, and its mask (H, W)
_Job = tuple[list[np.ndarray], Masked, Masked, float]  # copies of a frame, both sides, and its position

# These lengths are in pixels of the flow, which has twice the working resolution.
_MARGIN = 48  # around the objects; the flow needs some background, and an object may leave its straight path
_ERROR_WINDOW = (5, 5)
_NOISE = 2  # 8-bit levels; lower warping errors are equally good


def fill_masks(results: Iterable[Masked], frames: Sequence[FrameRegions], mapper: Mapper) -> Iterator[Masked]:
    """Replace the mask of each frame that has a `lag`. The first and the last frame have none."""
    fill = partial(_fill, 2 / frames[0].factor)
    for filled in mapper(fill, _list_jobs(results, frames)):
        yield from filled


def _list_jobs(results: Iterable[Masked], frames: Sequence[FrameRegions]) -> Iterator[_Job]:
    before: Masked | None = None
    skipped: dict[int, list[np.ndarray]] = {}  # the copies of each frame, by their lag
    for after, frame in zip(results, frames, strict=True):
        if frame.lag:
            skipped.setdefault(frame.lag, []).append(after[0])
            continue
        for lag, copies in skipped.items():
            yield copies, before or after, after, lag / (len(skipped) + 1)
        yield [after[0]], after, after, 0
        before, skipped = after, {}


def _fill(scale: float, job: _Job) -> list[Masked]:
    """Return the copies of a frame with their mask. Each pixel follows the side that matches it better."""
    copies, before, after, position = job
    mask = before[1]
    if position and (window := _find_window(mask, after[1], math.ceil(_MARGIN / scale))):
        (earlier, earlier_error), (later, later_error) = (
            _warp(copies[0][window], image_rgb[window], labels[window], scale)
            for image_rgb, labels in (before, after)
        )
        mask = mask.copy()
        mask[window] = np.where(position * earlier_error > (1 - position) * later_error, later, earlier)
    return [(image_rgb, mask) for image_rgb in copies]


def _find_window(mask: np.ndarray, other: np.ndarray, margin: int) -> tuple[slice, ...]:
    """Return a box outside which two masks have one label, with a margin; nothing if they are blank."""
    is_object = (mask != mask[0, 0]) | (other != mask[0, 0])
    occupied = (np.flatnonzero(is_object.any(axis=axis)) for axis in (1, 0))
    return tuple(slice(max(0, each[0] - margin), each[-1] + margin + 1) for each in occupied if each.size)


def _warp(
    image_rgb: np.ndarray, other_rgb: np.ndarray, labels: np.ndarray, scale: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the labels of another frame at the pixels of this one, and the squared warping error."""
    cv2 = need("cv2", NEEDS_OPENCV)
    small, other = (
        cv2.resize(each, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
        for each in (image_rgb, other_rgb)
    )
    flow = estimate_direction(small, other, QUICK)

    def sample(values: np.ndarray, interpolation: int) -> np.ndarray:
        height, width = values.shape[:2]
        dy, dx = (cv2.resize(flow[..., axis], (width, height)) * (width / small.shape[1]) for axis in (0, 1))
        y, x = dy + np.arange(height, dtype=np.float32)[:, None], dx + np.arange(width, dtype=np.float32)
        return cv2.remap(values, x, y, interpolation, borderMode=cv2.BORDER_REPLICATE)

    difference = np.maximum.reduce(cv2.split(cv2.absdiff(small, sample(other, cv2.INTER_LINEAR))))
    error = cv2.blur(difference.astype(np.float32), _ERROR_WINDOW) + _NOISE
    origins = sample(np.arange(labels.size, dtype=np.int32).reshape(labels.shape), cv2.INTER_NEAREST)
    return labels.take(origins), cv2.resize(error**2, labels.shape[::-1])
