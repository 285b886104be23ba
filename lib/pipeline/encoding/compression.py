"""Compress a channel that spans orders of magnitude, such as outdoor depth.

In linear units, the slopes of a distant background exceed the steps of near objects. The logarithm makes them
comparable, and is the same for depth and for inverse depth, except for its sign.
"""

import math

import numpy as np

_SAMPLE_STEP = 7  # rows and columns; an even step may miss all scan lines
_MAX_ROUGHNESS = 0.03  # Adjacent values of a surface differ by at most this fraction.
_MAX_SIGN_FRACTION = 0.02  # If more values have the rarer sign, 0 is arbitrary, and ratios mean nothing.
_MIN_ROUNDED_LEVELS = 13  # Fewer distinct values may be flat objects instead of rounded measurements.
# The knee lies at the small values if the large ones are this many times as large. Below the square root of
# this ratio, it lies above all values, so indoor depth and temperatures stay as they are.
_LOGARITHMIC_SPAN = 100
_MAX_SLOPE_RATIO = 4  # The curve makes the small values at most this many times as steep as the large ones.


def compress_channel(values: np.ndarray) -> np.ndarray:
    """Apply a curve to a channel (H, W) that is linear below a knee, and logarithmic above it.

    The result does not depend on the unit. If no knee lies within the values, it is `values` itself.
    """
    sample, *neighbors = (
        each[::_SAMPLE_STEP, ::_SAMPLE_STEP].astype(np.float64)
        for each in (values[:-1, :-1], values[1:, :-1], values[:-1, 1:])
    )
    with np.errstate(invalid="ignore"):
        slopes = np.nan_to_num(np.fmax(*np.abs(neighbors - sample)))
    # Only surfaces count, because noise around 0 and the tail of a blurred edge span any range.
    is_surface = np.isfinite(sample) & (slopes < _MAX_ROUGHNESS * np.abs(sample))
    sample, slopes = sample[is_surface], slopes[is_surface]
    levels, sizes = np.unique(sample), np.abs(sample)
    if len(levels) < 2 or _MAX_SIGN_FRACTION < np.mean(sample < 0) < 1 - _MAX_SIGN_FRACTION:
        return values
    low, high = np.percentile(sizes, (5, 99))
    knee = low * max(1, _LOGARITHMIC_SPAN * low / high)
    if knee >= high:
        return values

    # Neither rounding nor the texture of flat ground must turn into steps.
    if len(levels) >= _MIN_ROUNDED_LEVELS:
        knee = max(knee, np.diff(levels).min() / _MAX_ROUGHNESS)
    is_large = sizes > math.sqrt(low * high)
    if relative_slope := np.mean(slopes[is_large] / sizes[is_large]):
        knee = max(knee, slopes[~is_large].mean() / relative_slope / _MAX_SLOPE_RATIO)
    with np.errstate(over="ignore"):  # Values beyond float32 become infinite, and count as missing.
        return values if knee >= high else np.arcsinh(values / np.float32(knee))
