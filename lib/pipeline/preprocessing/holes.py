"""Recognize values that mark holes in a depth map or another extra channel."""

import logging

import numpy as np

from lib.runtime.notices import log_once, logged

logger = logging.getLogger(__name__)

_SAMPLE_STEP = 4  # Every fourth row and column is examined.
_MIN_AREA = 0.001  # fraction of the pixels that a marker must cover

# A depth camera measures nothing in its first decimeters, so a gap separates 0 from the measurements. It is
# wider than a fraction of the large measurements. That limit is kept within a range of steps between the
# smallest measurements, so that it depends neither on distant points nor on quantization.
_MIN_GAP_FRACTION, _MIN_GAP_STEPS, _MAX_GAP_STEPS = 0.03, 2, 10

_MIN_GAP_GROWTH = 4  # The gap below a marker at the top is this many times the gap between the next values.
_MIN_DISTANCE = 10  # of any other marker from the measurements, in multiples of their range


def warn_of_holes(values: np.ndarray, name: str) -> None:
    """Warn once per run if a value in channels (H, W, C) looks like a marker of missing measurements."""
    if "holes" in logged:
        return
    for channel in np.moveaxis(values[::_SAMPLE_STEP, ::_SAMPLE_STEP], 2, 0):
        measured = channel[np.isfinite(channel)]
        marker = _find_marker(measured)
        if marker is not None:
            others = measured[measured != marker]
            text = (
                "%.1f %% of %s is %s, which is far from its other values (%g to %g). If these pixels are "
                "holes without a measurement, set `extra_missing` to %s; otherwise they count as objects"
            )
            percent = 100 * (1 - others.size / measured.size)
            exact = str(np.float32(marker)).removesuffix(".0")  # A rounded marker would match no pixel.
            log_once(logger, "holes", text, percent, name, exact, others.min(), others.max(), exact)


def _find_marker(measured: np.ndarray) -> float | None:
    """Return a frequent value that is set apart from the others, such as 0, -1 or 65535, or None."""
    levels, counts = np.unique(measured, return_counts=True)
    if len(levels) < 3:  # a constant or a binary mask
        return None
    levels, areas = levels.astype(np.float64), counts / measured.size
    if (marker := _find_zero_marker(measured, levels, areas)) is not None:
        return marker
    # Sensors also write the largest value of their format, which can be any number after a change of unit.
    # But a single pixel is just the farthest point, and the gaps between distant surfaces grow gradually.
    top, (previous_gap, gap) = float(levels[-1]), np.diff(levels[-3:])
    is_sparse = areas[-1] > 0.5 and len(levels) > _MAX_GAP_STEPS
    stands_out = is_sparse or (counts[-1] > 1 and gap > _MIN_GAP_GROWTH * previous_gap)
    if stands_out and _find_zero_marker(top - measured, top - levels[::-1], areas[::-1]) == 0:
        return top
    for idx, others in ((0, levels[1:]), (-1, levels[:-1])):
        distance = np.abs(others[[0, -1]] - levels[idx]).min()
        if areas[idx] >= _MIN_AREA and distance > _MIN_DISTANCE * np.ptp(others):
            return float(levels[idx])
    return None


def _find_zero_marker(measured: np.ndarray, levels: np.ndarray, areas: np.ndarray) -> float | None:
    """Return a marker of 0 or less, or None. `levels` are the distinct values, with their `areas`."""
    n_markers = int(np.searchsorted(levels, 0, side="right"))  # Some sensors write both -1 and 0.
    if 1 <= n_markers <= 2 and len(levels) > n_markers + 1:
        idx, positive = int(areas[:n_markers].argmax()), levels[n_markers:]
        min_gap = _MIN_GAP_FRACTION * np.percentile(measured[measured > 0], 90)
        if len(positive) > _MAX_GAP_STEPS:
            step = (positive[_MAX_GAP_STEPS] - positive[0]) / _MAX_GAP_STEPS
            min_gap = np.clip(min_gap, _MIN_GAP_STEPS * step, _MAX_GAP_STEPS * step)
        has_gap = positive[0] - levels[n_markers - 1] > min_gap
        is_only_negative = levels[idx] < 0 and areas[idx] > 2 * areas[idx + 1]
        if areas[idx] >= _MIN_AREA and (has_gap or is_only_negative or areas[idx] > 0.5):
            return float(levels[idx])
    return None
