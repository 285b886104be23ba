"""Describe scalar channels, such as depth, by their steps: slopes that stand out from the slopes around them.

The ratio of a slope to its surroundings has no unit, and hardly changes under a smooth monotonic map, such as
from depth to disparity. It is near 1 for planes, smooth terrain and noise at any scale, so these have no
effect. Lengths are in cells, which are the pixels of the image at half resolution.
"""

import logging
import math

import numpy as np
import scipy  # Its submodules are loaded when they are first used.
from scipy.ndimage import gaussian_filter, maximum_filter, uniform_filter

from lib.hyperparameters import PipelineSettings
from lib.networks.fusion import N_CHANNEL_DESCRIPTORS
from lib.pipeline.encoding.compression import compress_channel
from lib.pipeline.encoding.descriptors import Cues, find_repetition, find_slopes
from lib.pipeline.encoding.sparse import interpolate_sparse, is_sparse
from lib.pipeline.preprocessing.resampling import average_blocks, downsample_mask, fill_holes
from lib.runtime.notices import MISSING_CHANNEL, log_once

logger = logging.getLogger(__name__)

# The constants were chosen on the training images of OSD and NYUv2, and on synthetic terrain and noise.
_SIGMA = 0.5  # smoothing of the values, in distances between measured cells
_WINDOW, _TRIM = 151, 2.5  # The surroundings are a mean over this window, of slopes clipped at this multiple.
_FLOOR = 0.1  # of the median slope; keeps the ratio small where the surroundings are flat
_FLANK = 0.025  # The surroundings count as at least this fraction of the steepest slope within two cells.
_MIN_RATIO, _HALF_RATIO = 1.5, 8.0  # A step starts at the first ratio, and has strength 0.5 at their sum.
_REACH = 30.0  # A step fades from the feature within about this distance.
_HOLE_REACH = 3  # A step counts this far into a hole, because sensors fail along the edges of objects.
_UNKNOWN_STRENGTH = 0.1  # where sparse measurements leave an area empty
_NORMAL_GATE = 6.0  # Normals count fully once 0.5 % of the cells have the inverse of this as their strength.

# A channel has steps if more than 8 cells have a strength above 0.35, and a slope that is 1.5 times the mean
# of the 15x15 cells around them. The second condition rejects a smooth hill on a plain.
_MIN_STEP_CELLS, _MIN_STRENGTH, _MIN_SHARPNESS, _SHARPNESS_WINDOW = 8, 0.35, 1.5, 15
# Up to this many distinct values may be flat objects instead of rounded measurements.
_MAX_OBJECT_LEVELS = 12
_MIN_SLOPE, _MAX_VALUE = 1e-4, 1e6  # in half the range of the values; they keep float32 arithmetic accurate

_NO_STEPS = (
    "Extra channel %d has no steps in at least one image, because it is smooth, noisy or missing there. If "
    "no channel has steps, the training-free mode gives the RGB result"
)


def describe_steps(
    extra: np.ndarray,
    block_size: int,
    factor: int,
    settings: PipelineSettings,
    repetition: float | None = None,
    mask: np.ndarray | None = None,
    image: np.ndarray | None = None,
) -> Cues | None:
    """Describe the steps of scalar channels. All channels together weigh as much as a single one.

    Parameters
    ----------
    extra : ndarray, shape (H, W, C), float32
        The channels at the size of the image, with NaN for missing values.
    block_size, factor : int
        Side of a cell in pixels of `extra`, and in pixels of the downsampled image.
    settings : PipelineSettings
        Weights of the features, the normals and the edges.
    repetition : float, optional
        Factor by which the channels are known to have been upsampled; see also `find_repetition`.
    mask : ndarray, shape (H, W), bool, optional
        Pixels to segment. The others count neither as holes nor as flat surroundings.
    image : ndarray, shape (H', W', 3), uint8, optional
        The downsampled image, whose edges place the steps of sparse channels.

    Returns
    -------
    Cues or None
        The channels that have steps; None if no channel has any. A warning names the others.
    """
    described = []
    n_rows, n_cols = (-(-length // block_size) for length in extra.shape[:2])
    steps = np.zeros((n_rows, n_cols, extra.shape[2]), np.float32)
    descriptors = np.zeros((n_rows, n_cols, extra.shape[2], N_CHANNEL_DESCRIPTORS), np.float32)
    inside = np.ones((n_rows, n_cols), bool) if mask is None else downsample_mask(mask, block_size)
    colors = np.zeros((n_rows, n_cols, 3), np.uint8) if image is None else average_blocks(image, factor)
    for idx, values in enumerate(np.moveaxis(extra, 2, 0)):
        # The given channels may themselves have been upsampled, which only the estimate reveals.
        n_repeats = max(repetition if repetition and repetition >= 2 else 1, find_repetition(values))
        description = _describe_channel(compress_channel(values), colors, inside, block_size, n_repeats)
        if description is not None:
            described.append(description)
            feature, normal, strength = description
            descriptors[:, :, idx] = np.dstack([feature, normal, 3 * strength])
            if n_repeats == 1:  # Repeated pixels would pull the boundaries onto their grid.
                steps[..., idx] = strength
            continue
        key = ("no steps", idx) if np.isfinite(values).any() else MISSING_CHANNEL
        log_once(logger, key, _NO_STEPS, idx + 1)
    if not described:
        return None
    features, normals, strengths = zip(*described, strict=True)
    weight = 1 / math.sqrt(len(described))
    return Cues(
        features=weight * settings.step_weight * np.stack(features, axis=2),
        merge_features=weight * settings.normal_weight * np.concatenate(normals, axis=2),
        edges=settings.step_edge_weight * np.stack(strengths).max(axis=0),
        factor=factor,
        steps=steps,
        descriptors=descriptors.reshape(n_rows, n_cols, -1),
    )


def _describe_channel(
    values: np.ndarray, colors: np.ndarray, inside: np.ndarray, block_size: int, repetition: float
) -> tuple[np.ndarray, ...] | None:
    """Return a feature (h, w), normals (h, w, 3) and the strength of the steps (h, w), from 0 to 1."""
    # Scan lines may lie between the sampled rows.
    sample = values[::2, ::2] if np.isfinite(values[::2, ::2]).any() else values
    levels = np.unique(sample[np.isfinite(sample)])
    if len(levels) < 2 or not inside[::2, ::2].any():
        return None
    # The unit is a range that ignores a few extreme values, such as the marker of a saturated sensor.
    low, middle, high = levels[[len(levels) // 20, len(levels) // 2, -1 - len(levels) // 20]].tolist()
    unit = high / 2 - low / 2
    cells = (average_blocks(values[..., None], block_size)[..., 0].astype(np.float64) - middle) / unit
    cells = np.where(np.isfinite(cells), cells.clip(-_MAX_VALUE, _MAX_VALUE), np.nan).astype(np.float32)
    coverage = 1.0
    if is_sparse(np.isfinite(cells)):
        cells, is_covered = interpolate_sparse(cells, colors)
        coverage, inside = float(is_covered[inside].mean()), inside & is_covered
        if not inside[::2, ::2].any():
            return None
    dy, dx = find_slopes(_smooth_cells(cells, inside, round(repetition / block_size)))
    slope = np.sqrt(dy * dy + dx * dx)

    # Rounding turns a gentle slope into terraces, whose edges are not steps.
    quantum = _find_quantum(sample, levels) / unit
    usual = max(float(np.median(slope[::2, ::2][inside[::2, ::2]])), quantum / 4, _MIN_SLOPE)
    slope[~inside], dy[~inside], dx[~inside] = usual, 0, 0
    around = np.full_like(slope, usual)
    for _ in range(2):  # The mean is trimmed, so that a step does not hide itself.
        around = uniform_filter(np.minimum(slope, _TRIM * around + usual), _WINDOW)
    # Without noise, even the faint flanks of a step would stand out, and turn it into a wide ramp.
    around = np.maximum(around, _FLANK * maximum_filter(slope, 5))
    excess = np.maximum(slope / (around + _FLOOR * usual) - _MIN_RATIO, 0) / _HALF_RATIO
    strength = excess / (1 + excess)
    # Inside a hole, the slopes are those of the filling, which would draw stripes into a missing sky.
    strength *= maximum_filter(np.isfinite(cells), 2 * _HOLE_REACH + 1)
    is_sharp = slope > np.maximum(_MIN_SHARPNESS * uniform_filter(slope, _SHARPNESS_WINDOW), 0.75 * quantum)
    if np.count_nonzero(is_sharp & (strength > _MIN_STRENGTH)) <= _MIN_STEP_CELLS:
        return None

    gain = strength / np.maximum(slope, 1e-12)
    # Normals find creases, but they also follow noise, so they count only in a channel with many steps.
    gate = min(1.0, _NORMAL_GATE * float(np.percentile(strength[inside], 99.5)))
    length = gate / np.sqrt(slope * slope + usual * usual)
    normals = np.stack([length * dy, length * dx, length * usual], axis=2)
    feature = _integrate(gain * dy, gain * dx)
    if coverage == 1:
        return feature, normals, strength
    # The steps would draw superpixels away from the areas that sparse measurements leave empty. So they count
    # less, and these areas get a uniform strength. Their normals are extrapolated, so that they have no edge.
    weight = coverage**2
    normals = fill_holes(np.where(inside[..., None], normals, np.nan))
    return weight * feature, weight * normals, np.where(inside, weight * strength, _UNKNOWN_STRENGTH)


def _find_quantum(values: np.ndarray, levels: np.ndarray) -> float:
    """Return the step to which a channel is rounded, given its distinct values; 0 for a few flat objects."""
    gap = float(np.median(np.diff(levels)))
    if len(levels) > _MAX_OBJECT_LEVELS:
        return gap
    # Terraces lead from each level to the next one, whereas the boundaries of objects also skip levels.
    finite = np.where(np.isfinite(values), values, np.nan)
    skips = any((np.abs(np.diff(finite, axis=axis)) > 1.01 * gap).any() for axis in (0, 1))
    return 0.0 if skips or len(levels) <= 3 else gap


def _smooth_cells(cells: np.ndarray, inside: np.ndarray, repetition: int) -> np.ndarray:
    """Fill the holes of normalized cells (h, w), and remove what would look like a step but is not."""
    density = max(float(np.isfinite(cells[inside]).mean()), 1e-4)
    cells = fill_holes(cells[..., None])[..., 0]
    if repetition > 1:  # This turns the blocks of a channel with a lower resolution into linear ramps.
        cells = uniform_filter(cells, repetition)
    # An isolated outlier, such as a hot pixel, is limited to the range of its four neighbors.
    padded = np.pad(cells, 1, mode="edge")
    neighbors = padded[:-2, 1:-1], padded[2:, 1:-1], padded[1:-1, :-2], padded[1:-1, 2:]
    cells = cells.clip(np.min(neighbors, axis=0), np.max(neighbors, axis=0))
    return gaussian_filter(cells, _SIGMA / math.sqrt(density))


def _integrate(dy: np.ndarray, dx: np.ndarray) -> np.ndarray:
    """Return the map whose gradient is closest to (dy, dx), by solving a screened Poisson equation."""
    divergence = find_slopes(dy)[0] + find_slopes(dx)[1]
    # The cosine transform is several times slower for sides with large prime factors.
    height, width = divergence.shape
    shape = scipy.fft.next_fast_len(height, real=True), scipy.fft.next_fast_len(width, real=True)
    rows, cols = (2 - 2 * np.cos(np.pi * np.arange(n, dtype=np.float32) / n) for n in shape)
    spectrum = scipy.fft.dctn(-divergence, s=shape) / (rows[:, None] + cols + _REACH**-2)
    return scipy.fft.idctn(spectrum)[:height, :width]
