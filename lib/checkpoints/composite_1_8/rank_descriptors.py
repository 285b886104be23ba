"""Describe scalar channels by the ranks of their values, as input for the networks of a composite model.

Ranks are the same in meters, in millimeters and in inverse depth, so a trained composite accepts any unit.
Trained checkpoints depend on every constant in this module.
"""

import math
from typing import NamedTuple

import numpy as np
from scipy.ndimage import gaussian_filter

from lib.pipeline.encoding.descriptors import find_repetition, find_slopes
from lib.pipeline.preprocessing.resampling import average_blocks, fill_holes, upsample_cells

_N_QUANTILES, _N_RANKED = 33, 20_000  # ranks are interpolated between the quantiles of a sample of pixels
_MAX_NOISE = 0.009  # standard deviation of the noise in ranks, above which the smoothed ranks take over
_NOISE_MARGIN = 3.5  # smoothed ranks within this many standard deviations of the noise count as flat
_MIN_SLOPE = 1e-4  # ranks per cell; keeps rounding errors in a flat area from becoming normals and edges
_EDGE_PERCENTILE = 98  # of the slopes, at which an edge has half its full strength


class NetworkInput(NamedTuple):
    """Input of the two networks that a composite model has for its extra channels."""

    channels: np.ndarray  # (H, W, C): each channel without its unit, for the second feature network
    cells: np.ndarray  # (h, w, D): for the boundary network; vectors (dy, dx) come first
    factor: int
    reliability: float  # 0 to 1; it is 0 for a still scene, and for channels that are constant or noise


def describe_ranks(extra: np.ndarray, factor: int) -> NetworkInput:
    """Describe scalar channels, (H, W, C) float32 with NaN for missing values, by ranks, normals and edges.

    The cells are `factor` pixels wide. They hold (dy, dx) of the normal of each channel, followed by the
    third components of the normals, the ranks and the edges.
    """
    described = [_describe_channel(channel, factor) for channel in np.moveaxis(extra, 2, 0)]
    ranks, coarse_ranks, normals, edges = (np.stack(each, axis=2) for each in zip(*described, strict=True))
    vectors = normals[..., :2].reshape(*edges.shape[:2], -1)
    cells = np.concatenate([vectors, normals[..., 2], 2 * coarse_ranks, 2 * edges], axis=2)
    return NetworkInput(2 * ranks, cells, factor, reliability=float(coarse_ranks.any()))


def _describe_channel(values: np.ndarray, factor: int) -> tuple[np.ndarray, ...]:
    """Return ranks (H, W) from -0.5 to 0.5, and for the cells: ranks, unit normals (h, w, 3) and edges."""
    ranks = _rank(values)
    noise = _estimate_noise(ranks)
    block = find_repetition(values)
    sigma = max(1, block / factor / 2)  # cells; hides the steps of a channel that was upsampled
    cells = fill_holes(average_blocks(ranks[..., None], factor))[..., 0]
    smooth = gaussian_filter(cells, sigma)

    # Ranks amplify noise: in a flat area, it spans their whole range. Only what stands out from it is kept.
    floor = _NOISE_MARGIN * noise / (2 * math.sqrt(math.pi) * sigma * factor)
    smooth -= smooth.clip(-floor, floor)
    if np.mean(np.abs(smooth) > floor / 2) < 1e-3:
        ranks[:], smooth[:] = 0, 0
    sharpness = min(1, _MAX_NOISE / max(noise, 1e-9)) if block <= factor else 0
    is_missing = np.isnan(ranks)
    if sharpness < 1 or is_missing.any():
        blurred = upsample_cells(smooth[..., None], factor, ranks.shape)[..., 0]
        ranks = np.where(is_missing, blurred, sharpness * ranks + (1 - sharpness) * blurred)

    slopes = find_slopes(smooth)
    steepness = np.hypot(*slopes)
    usual, steep = (np.percentile(steepness[::2, ::2], (50, _EDGE_PERCENTILE)) + floor + _MIN_SLOPE).tolist()
    normals = np.dstack([*slopes, np.full_like(smooth, usual)]) / np.hypot(steepness, usual)[..., None]
    return ranks, smooth, normals, steepness**2 / (steepness**2 + steep**2)


def _rank(values: np.ndarray) -> np.ndarray:
    """Return the rank of each value (H, W), from -0.5 to 0.5; NaN where the value is not finite.

    Equal values share their mean rank. The sign is chosen so that ranks rise toward the bottom of the image,
    which makes them the same for depth and for inverse depth.
    """
    is_known = np.isfinite(values)
    known = values[is_known]
    if known.size == 0:
        return np.zeros_like(values)
    sample = np.sort(known[:: known.size // _N_RANKED | 1])
    quantiles = sample[np.linspace(0, len(sample) - 1, _N_QUANTILES).round().astype(int)]
    # The values next to a frequent one keep its jump in rank from being spread over a wide range.
    below, above = (np.searchsorted(sample, quantiles, side) for side in ("left", "right"))
    knots = np.unique([*quantiles, *sample[below[below > 0] - 1], *sample[above[above < len(sample)]]])
    levels = sum(np.searchsorted(sample, knots, side) for side in ("left", "right")) / (2 * len(sample))
    ranks = np.full_like(values, np.nan)
    ranks[is_known] = np.interp(known, knots, levels - 0.5)
    rows = np.linspace(-1, 1, len(ranks), dtype=np.float32)
    return ranks if rows @ np.nansum(ranks[:, ::8], axis=1) >= 0 else -ranks


def _estimate_noise(ranks: np.ndarray) -> float:
    """Estimate the standard deviation of white noise in a map (H, W) by its second differences."""
    lines = ranks[::8], ranks[:, ::8].T
    differences = np.abs(np.concatenate([np.diff(each, 2).ravel() for each in lines]))
    differences = differences[np.isfinite(differences)]
    if differences.size == 0:
        return 0.0
    # The largest differences are edges. For Gaussian noise, the mean of the others is 1.85 deviations.
    return float(np.minimum(differences, np.percentile(differences, 90)).mean()) / 1.85
