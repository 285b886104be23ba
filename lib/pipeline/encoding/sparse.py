"""Interpolate sparse measurements, such as the scan lines of LiDAR, so that their steps follow the image.

Sparse measurements show that a step lies between two of them, but not where. An interpolation that ignores
the image puts it in the middle, and thus draws a second boundary next to the true one.
"""

import math

import numpy as np
from scipy.ndimage import binary_erosion, distance_transform_edt, gaussian_filter

# The constants were chosen on the training images of NYUv2. Lengths are in cells, and a gap is the mean
# distance from a cell to the nearest measurement.
_MAX_DISTANCE = 12  # Cells that are farther from any measurement do not count for the gap.
_MAX_GAPS = 3  # The measurements say nothing about cells that are more than this many gaps away.
_SPATIAL_SIGMA, _COLOR_SIGMA = 2.5, 45  # of the filter, in gaps and in 8-bit levels
_IMAGE_SIGMA = 0.7  # smoothing of the image, whose noise would otherwise stop the filter
_PASSES = 0.87, 0.44, 0.22  # The deviations halve from pass to pass, and their squares sum to 1.
_MIN_FEEDBACK = 1e-3  # The strongest edge of the image lets this fraction of a measurement pass.
_MIN_DENSE = 0.25  # Measurements are sparse if a smaller fraction of them has only measured neighbors.


def is_sparse(is_measured: np.ndarray) -> bool:
    """Return True if the measurements in a map (h, w) are points or thin lines, as those of LiDAR are."""
    is_inner = binary_erosion(is_measured, np.ones((3, 3)))
    return bool(np.count_nonzero(is_inner) < _MIN_DENSE * np.count_nonzero(is_measured))


def interpolate_sparse(values: np.ndarray, image: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Interpolate a map (h, w), which is NaN between its measurements, along an image (h, w, 3) uint8.

    This is a normalized convolution with the recursive edge-preserving filter of Gastal and Oliveira,
    "Domain Transform for Edge-Aware Image and Video Processing", SIGGRAPH 2011.

    Returns
    -------
    interpolated : ndarray, shape (h, w), float32
        NaN where no measurement reaches.
    is_covered : ndarray, shape (h, w), bool
        False in areas without measurements, such as above the highest scan line.
    """
    is_measured = np.isfinite(values)
    distances = distance_transform_edt(~is_measured)
    gap = max(float(distances[distances < _MAX_DISTANCE].mean()), 0.5)
    sigma = _SPATIAL_SIGMA * gap
    colors = gaussian_filter(image.astype(np.float32), (_IMAGE_SIGMA, _IMAGE_SIGMA, 0))
    lengths = [1 / sigma + np.abs(np.diff(colors, axis=axis)).mean(axis=2) / _COLOR_SIGMA for axis in (0, 1)]
    weighted = np.dstack([np.where(is_measured, values, 0), is_measured]).astype(np.float64)
    for fraction in _PASSES:
        for axis in (1, 0):
            feedback = np.exp(-math.sqrt(2) * lengths[axis] / fraction).clip(_MIN_FEEDBACK)
            _filter_both_ways(weighted.swapaxes(0, axis), feedback.swapaxes(0, axis)[..., None])
    sums, weights = np.moveaxis(weighted, 2, 0)
    interpolated = (sums / np.where(weights > 0, weights, np.nan)).astype(np.float32)

    # The edge of an empty area is uncertain too, so the area grows back to the last measurements.
    reach = _MAX_GAPS * gap + 1
    is_near = distances <= reach
    return interpolated, is_near if is_near.all() else distance_transform_edt(is_near) > reach - gap


def _filter_both_ways(rows: np.ndarray, feedback: np.ndarray) -> None:
    """Mix adjacent rows (n, m, C) in place, by the weights (n - 1, m, 1) between them."""
    for idx in range(1, len(rows)):
        rows[idx] += feedback[idx - 1] * (rows[idx - 1] - rows[idx])
    for idx in reversed(range(len(rows) - 1)):
        rows[idx] += feedback[idx] * (rows[idx + 1] - rows[idx])
