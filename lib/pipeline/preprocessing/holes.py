"""Recognize values that mark holes in a depth map or another extra channel."""

import numpy as np
from scipy.ndimage import label

from lib.runtime.errors import InputError

_SAMPLE_STEP = 4  # Every fourth row and column is examined.
_MIN_AREA = 0.001  # fraction of the pixels that a marker must cover

# A depth camera measures nothing in its first decimeters, so a gap separates 0 from the measurements. It is
# wider than a fraction of the large measurements. That limit is kept within a range of steps between the
# smallest measurements, so that it depends neither on distant points nor on quantization.
_MIN_GAP_FRACTION, _MIN_GAP_STEPS, _MAX_GAP_STEPS = 0.03, 2, 10

_MIN_GAP_GROWTH = 4  # The gap below a marker at the top is this many times the gap between the next values.
_MIN_DISTANCE = 10  # of any other marker from the measurements, in multiples of their range
_MIN_HOLES = 8  # A value in fewer separate areas may be a flat surface, unless it is a usual marker.
_MASK_LEVELS = (*range(32), *range(224, 256))  # of a black and white mask in a lossy format
_FORMAT_MAXIMA = tuple(2**n_bits - 1 for n_bits in range(8, 17))
# Without a gap in the values, the pixels next to a hole still lie this fraction of the large measurements
# away from its marker. Values that are only clipped, as in a saliency map, approach it smoothly.
_MIN_JUMP = 0.4


def mask_zeros(values: np.ndarray) -> np.ndarray:
    """Mask the zeros that lie apart from the other values of 16-bit channels (H, W, C).

    Depth cameras store their holes so. Pillow and PyTorch widen 16 bits to int32, so the values decide for
    that type. Other arrays are returned as they are.
    """
    if values.dtype.kind not in "iu" or values.dtype.itemsize not in (2, 4) or values.all():
        return values
    is_hole = np.zeros(values.shape, bool)
    for idx, channel in enumerate(np.moveaxis(values, 2, 0)):
        sampled = np.ma.compressed(channel[::_SAMPLE_STEP, ::_SAMPLE_STEP])
        if (
            (channel == 0).any()
            and sampled.max(initial=0) <= _FORMAT_MAXIMA[-1]
            and sampled.min(initial=0) == 0
        ):
            is_hole[..., idx] = (channel == 0) & _has_gap(sampled[sampled > 0], 0)
    return np.ma.masked_where(is_hole, values) if is_hole.any() else values


def reject_markers(values: np.ndarray, name: str) -> None:
    """Raise an InputError if a value in channels (H, W, C) looks like a marker of missing measurements.

    Such a value may also be real, as the ground is in a height map, so only the user can tell.
    """
    for channel in np.moveaxis(values, 2, 0):
        if (marker := _find_marker(channel)) is None:
            continue
        others, sampled = (
            each[np.isfinite(each) & (each != marker)]
            for each in (channel, channel[::_SAMPLE_STEP, ::_SAMPLE_STEP])
        )
        # The sample may have missed the few values between, as in the ringing of a compressed mask.
        if _MIN_DISTANCE * np.abs(others - marker).min() >= np.abs(sampled - marker).min():
            fraction = 1 - others.size / np.isfinite(channel).sum()
            exact = str(np.float32(marker)).removesuffix(".0")  # A rounded marker would match no pixel.
            absent = -1 if marker > -1 and others.min() > -1 else int(min(marker, others.min())) - 1
            raise InputError(
                f"{100 * fraction:.1f} % of {name} is {exact}, which is far from its other values "
                f"({others.min():g} to {others.max():g}); if these pixels are holes without a "
                f"measurement, set `extra_missing` to {exact}; if they are measured, set it to an absent "
                f"value such as {absent}"
            )


def _find_marker(channel: np.ndarray) -> float | None:
    """Return a frequent value of a channel (H, W) that is set apart, such as 0, -1 or 65535, or None."""
    rows = np.where(np.isfinite(channel[::_SAMPLE_STEP]), channel[::_SAMPLE_STEP], np.nan).astype(np.float64)
    sampled = rows[:, ::_SAMPLE_STEP]
    levels, counts = np.unique(sampled[~np.isnan(sampled)], return_counts=True)
    if len(levels) < 3:  # a constant or a binary mask
        return None
    if levels[-1] > _MASK_LEVELS[-1] / 2 and np.isin(levels, _MASK_LEVELS).all():
        return None
    areas = counts / counts.sum()
    if (marker := _find_zero_marker(rows, levels, areas)) is not None:
        return marker
    # Sensors also write the largest value of their format, which can be any number after a change of unit.
    # But a single pixel is just the farthest point, and the gaps between distant surfaces grow gradually.
    top, (previous_gap, gap) = float(levels[-1]), np.diff(levels[-3:])
    is_sparse = areas[-1] > 0.5 and len(levels) > _MAX_GAP_STEPS
    stands_out = is_sparse or (counts[-1] > 1 and gap > _MIN_GAP_GROWTH * previous_gap)
    candidates = []
    if stands_out and _find_zero_marker(top - rows, top - levels[::-1], areas[::-1]) == 0:
        candidates.append(top)
    for idx, others in ((0, levels[1:]), (-1, levels[:-1])):
        distance = np.abs(others[[0, -1]] - levels[idx]).min()
        if areas[idx] >= _MIN_AREA and distance > _MIN_DISTANCE * np.ptp(others):
            candidates.append(float(levels[idx]))
    for marker in candidates:
        is_huge = abs(marker) > _MIN_DISTANCE * np.abs(levels[levels != marker]).max()
        if is_huge or marker in _FORMAT_MAXIMA or label(sampled == marker)[1] >= _MIN_HOLES:
            return marker
        if label(sampled != marker)[1] >= _MIN_HOLES and is_sparse:  # scattered measurements, as of LiDAR
            return marker
    return None


def _find_zero_marker(rows: np.ndarray, levels: np.ndarray, areas: np.ndarray) -> float | None:
    """Return a marker of 0 or less in some rows, or None. `levels` are the distinct values, with `areas`."""
    n_markers = int(np.searchsorted(levels, 0, side="right"))  # Some sensors write both -1 and 0.
    if not 1 <= n_markers <= 2 or len(levels) <= n_markers + 1:
        return None
    idx, sampled = int(areas[:n_markers].argmax()), rows[:, ::_SAMPLE_STEP]
    is_only_negative = levels[idx] < 0 and areas[idx] > 2 * areas[idx + 1]
    is_frequent = (is_only_negative or areas[idx] > 0.5) and len(levels) > _MAX_GAP_STEPS
    is_apart = _has_gap(sampled[sampled > 0], levels[n_markers - 1])
    if areas[idx] >= _MIN_AREA and (is_apart or (is_frequent and _has_jumps(rows - levels[idx]))):
        return float(levels[idx])
    return None


def _has_gap(measured: np.ndarray, marker: float) -> bool:
    """Return True if positive measurements start far above a marker. Classes 1, 2, 3 do not, for 0."""
    levels = np.unique(measured).astype(np.float64)
    if len(levels) < 2:
        return False
    min_gap = _MIN_GAP_FRACTION * np.percentile(measured, 90)
    if len(levels) > _MAX_GAP_STEPS:
        step = (levels[_MAX_GAP_STEPS] - levels[0]) / _MAX_GAP_STEPS
        min_gap = np.clip(min_gap, _MIN_GAP_STEPS * step, _MAX_GAP_STEPS * step)
    elif levels[-1] <= _FORMAT_MAXIMA[0]:
        min_gap = max(min_gap, 1.5 * np.diff(levels).min())
    return bool(levels[0] - marker > min_gap)


def _has_jumps(distances: np.ndarray) -> bool:
    """Return True if the pixels next to a marker are far from it, given all `distances` (H, W) from it."""
    left, right = distances[:, :-1], distances[:, 1:]
    jumps = (left + right)[((left == 0) & (right > 0)) | ((left > 0) & (right == 0))]
    if not jumps.size:
        return False
    measured = distances[distances > 0]
    return bool(
        np.median(jumps) > max(_MIN_JUMP * np.percentile(measured, 90), _MAX_GAP_STEPS * measured.min())
    )
