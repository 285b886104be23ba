"""Measure the range and the noise of the values of an image, a video, or an image in tiles."""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from functools import reduce

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from scipy.ndimage import find_objects, label, maximum_filter

from lib.pipeline.preprocessing.raw_image import Contrast, RawImage

# All images of BSDS500 train and val span at least this fraction of the range from black to white.
ORDINARY_SPAN = 112 / 255

_N_SAMPLES = 10_000  # pixels from which the quantiles and the noise are estimated
_TAIL = 0.005  # fraction of the values at each end that is searched for isolated outliers
# A value belongs to a structure if this many pixels of a square window with this side reach it. That includes
# a line of one pixel, and excludes a cluster of 2x2 hot pixels.
_MIN_STRUCTURE = 5
# Stray spots, such as dust, widen the range of the other values at least by this factor. Together,
# they cover at most a fraction of the area, and each spans at most a fraction of the longer side.
SPOT_RATIO, _MAX_SPOT_AREA, _MAX_SPOT_SIDE = 3, 0.03, 0.25
# More spots than this are objects, such as nuclei, unless they widen the range by the extreme factor.
_MAX_SPOTS, _MAX_EXTREME_SPOTS, _EXTREME_RATIO = 3, 12, 100
_MIN_HIDDEN_AREA = 0.25  # The other structures cover at least this fraction of the area of the spots.
_N_FRAMES = 50  # A video keeps the range of this many frames.


def measure_contrast(image: RawImage, mask: np.ndarray | None = None) -> tuple[Contrast, ...]:
    """Return the contrast of each separate band, or one for all colors; none if no pixel is valid."""
    valid = image.find_valid(mask)
    if valid is not None and not valid.any():
        return ()
    groups = np.dsplit(image.colors, image.colors.shape[2]) if image.has_separate_bands else [image.colors]
    # An ordinary image of a known range is never clipped, so its outliers need no search.
    enough = math.inf if image.white is None or image.has_separate_bands else ORDINARY_SPAN * image.white
    return tuple(_measure_channels(channels, valid, enough) for channels in groups)


def join_contrasts(parts: Iterable[tuple[Contrast, ...]]) -> tuple[Contrast, ...]:
    """Return the contrast of several frames or tiles together, whose range includes all of theirs."""
    joined = []
    for of_band in zip(*filter(None, parts), strict=False):
        fields = zip(*of_band, strict=True)
        lows, highs, *others, margins, scene_lows, scene_highs, clean_lows, clean_highs = fields
        scene = float(np.mean(margins)), min(scene_lows), max(scene_highs), min(clean_lows), max(clean_highs)
        joined.append(Contrast._make([min(lows), max(highs), *np.median(others, axis=1).tolist(), *scene]))
    return tuple(joined)


class VideoContrast:
    """Measure the frames of a video together, so that their labels do not flicker."""

    def __init__(self) -> None:
        self._recent: deque[tuple[Contrast, ...]] = deque(maxlen=_N_FRAMES)

    def update(self, frame: RawImage) -> RawImage:
        """Return the next frame with the `contrast` of the recent frames.

        The range always includes that of the frame. It ignores the widest earlier frame, so a single flash
        affects no other frame, whereas a blinking light keeps the range wide.
        """
        own = measure_contrast(frame)
        earlier = sorted(self._recent, key=lambda bands: sum(each.high - each.low for each in bands))
        self._recent.append(own)
        return replace(frame, contrast=join_contrasts([*earlier[:-1], own]))


def _measure_channels(channels: np.ndarray, valid: np.ndarray | None, enough: float) -> Contrast:
    """Measure channels (H, W, C) together. If their quantiles span `enough`, these are the range."""
    values, differences = _sample(channels, valid)
    clean = low, high = _measure_range(channels, values, valid, enough)
    if (spots := _find_spots(channels, values, valid, (low, high))) is not None:
        clean = _measure_hidden_range(channels, spots, valid, enough) or clean
    noise = 0.0
    if differences.size:
        # The larger differences are edges. For Gaussian noise, this mean is 0.93 deviations.
        noise = float(np.minimum(differences, _quantiles(differences, 0.75)).mean()) / 0.93
    lower_quartile, upper_quartile = _quantiles(values, 0.25, 0.75)
    return Contrast(low, high, lower_quartile, upper_quartile, noise, *_measure_margin(values), *clean)


def _measure_range(
    channels: np.ndarray, values: np.ndarray, valid: np.ndarray | None, enough: float
) -> tuple[float, float]:
    """Return the range of the structures in channels (H, W, C), of which `values` are a sorted sample."""
    low, high = _quantiles(values, _TAIL, 1 - _TAIL)
    if high - low < enough:
        planes = np.moveaxis(channels, 2, 0)
        low -= _find_excess(reduce(np.minimum, planes), np.less, low, valid)
        high += _find_excess(reduce(np.maximum, planes), np.greater, high, valid)
    return low, high


def _find_spots(
    channels: np.ndarray, values: np.ndarray, valid: np.ndarray | None, extremes: tuple[float, float]
) -> np.ndarray | None:
    """Return the small spots (H, W) that lie far outside the other values, or None."""
    low, high = _quantiles(values, _MAX_SPOT_AREA, 1 - _MAX_SPOT_AREA)
    reach = (extremes[1] - extremes[0]) / SPOT_RATIO
    if high - low >= reach:
        return None
    planes = np.moveaxis(channels, 2, 0)
    with np.errstate(invalid="ignore"):  # Pixels without data may hold anything.
        excess = np.maximum(
            reduce(np.maximum, planes) - np.float32(high), np.float32(low) - reduce(np.minimum, planes)
        )
    spots, n_spots = label((excess > (high - low) / 2) & (True if valid is None else valid), np.ones((3, 3)))
    is_stray = np.zeros(n_spots + 1, bool)
    is_stray[spots[excess > reach]] = True
    is_stray[0] = False
    sides = [side.stop - side.start for box in find_objects(spots * is_stray[spots]) if box for side in box]
    is_extreme = extremes[1] - extremes[0] > _EXTREME_RATIO * (high - low)
    are_few = 0 < is_stray.sum() <= (_MAX_EXTREME_SPOTS if is_extreme else _MAX_SPOTS)
    return is_stray[spots] if are_few and max(sides) <= _MAX_SPOT_SIDE * max(spots.shape) else None


def _measure_hidden_range(
    channels: np.ndarray, is_spot: np.ndarray, valid: np.ndarray | None, enough: float
) -> tuple[float, float] | None:
    """Return the range without some spots (H, W), or None if the other structures are much smaller."""
    others = ~maximum_filter(is_spot, _MIN_STRUCTURE) & (True if valid is None else valid)
    if not others.any():
        return None
    values, _ = _sample(channels, others)
    low, high = _measure_range(channels, values, others, enough)
    fraction = np.mean(np.abs(values - np.median(values)) > (high - low) / 3)
    return (low, high) if fraction * others.sum() >= _MIN_HIDDEN_AREA * is_spot.sum() else None


def _measure_margin(values: np.ndarray) -> tuple[float, float, float]:
    """Return the `margin`, `scene_low` and `scene_high` of a `Contrast` for sorted values."""
    scene = values[values.searchsorted(values[0], side="right") : values.searchsorted(values[-1])]
    if len(scene) == 0:
        return 1, math.inf, -math.inf
    low, high = _quantiles(scene, _TAIL, 1 - _TAIL)
    n_far = sum(
        np.count_nonzero(values == end) for end in values[[0, -1]] if max(low - end, end - high) > high - low
    )
    return n_far / len(values), low, high


def _quantiles(values: np.ndarray, *fractions: float) -> list[float]:
    """Return `np.quantile` of sorted values, in a fraction of its time."""
    return np.interp(np.multiply(fractions, len(values) - 1), np.arange(len(values)), values).tolist()


def _sample(channels: np.ndarray, valid: np.ndarray | None) -> tuple[np.ndarray, np.ndarray]:
    """Return some valid values, and their absolute differences to their right neighbors, both sorted."""
    n_valid = channels[..., 0].size if valid is None else np.count_nonzero(valid)
    step = math.ceil(math.sqrt(n_valid / _N_SAMPLES)) | 1  # An even step may hit a pattern.
    if valid is not None and not valid[::step, ::step].any():
        step = 1
    pixels, right = channels[::step, ::step], channels[::step, 1::step]
    left = pixels[:, : right.shape[1]]
    if valid is not None:
        is_pair = valid[::step, :-1:step] & valid[::step, 1::step]
        pixels, left, right = pixels[valid[::step, ::step]], left[is_pair], right[is_pair]
    differences = np.abs(left.astype(np.float64) - right)
    return np.sort(pixels.astype(np.float64), axis=None), np.sort(differences, axis=None)


def _find_excess(values: np.ndarray, exceeds: np.ufunc, limit: float, valid: np.ndarray | None) -> float:
    """Return how far the structures among the valid pixels of a map (H, W) exceed a limit."""
    is_beyond = exceeds(values, limit) if valid is None else exceeds(values, limit) & valid
    pixels, window = np.nonzero(is_beyond), (_MIN_STRUCTURE, _MIN_STRUCTURE)
    around, counts = (
        sliding_window_view(np.pad(each, _MIN_STRUCTURE // 2), window)[pixels].reshape(-1, math.prod(window))
        for each in (values, is_beyond)
    )
    is_structure = counts.sum(axis=1) >= _MIN_STRUCTURE
    excess = np.abs(np.where(counts[is_structure], around[is_structure].astype(np.float64), limit) - limit)
    return float(np.sort(excess, axis=1)[:, -_MIN_STRUCTURE].max(initial=0))
