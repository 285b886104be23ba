"""Decide how the stored values of an image become the input of the networks.

The networks take color on an absolute scale, so an image must span a good part of the range from black to
white. Images, videos, datasets and tiles all get their values from `scale_image`.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from lib.pipeline.arrays import Array, as_array, cast
from lib.pipeline.preprocessing.contrast import MARGIN_GAP, ORDINARY_SPAN, measure_contrast
from lib.pipeline.preprocessing.raw_image import Contrast, RawImage
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

ValueRange = tuple[Any, Any]  # values that become black and white: two numbers, or two for each channel
AS_GIVEN = (0, 255)  # leaves an 8-bit image as it is, such as one that is already scaled

_USUAL_WHITES = tuple(2**n_bits - 1 for n_bits in (8, 10, 12, 14, 16))  # of sensors and encoders

# These are fractions of the range from black to white.
_FULL_SPAN = 240 / 255  # Below `ORDINARY_SPAN`, the gain rises smoothly, until the image spans this much.
_MAX_NOISE = 8 / 255  # The gain never raises the standard deviation of the noise above this.
_MAX_STEP = 16 / 255  # Consecutive stored values end up at most this far apart.
_BLANK_SPAN = 16 / 255  # A `value_range` that leaves less of an image gives a warning.

_N_ROWS = 32  # are converted at once, because float64 for all pixels would take 50 bytes per pixel

# The curve is linear over the extent of the faint structures, and over a margin at each end. The margin is as
# wide as that extent if the whole range is this many times as wide. It shrinks with the cube of this ratio,
# so nothing changes up to a ratio of 5. Images of BSDS500 reach 2.1, and those of sparse nuclei 6.1.
_KNEE_RATIO, _MIN_KNEE_MARGIN = 8, 0.15
_TAIL_WIDTH = 1 / 3  # of the margin; a wider tail leaves more levels for the extreme values
# A large area is compressed if the bulk is this many times as wide as the range of the faint edges, which is
# about twice their height. Lower ratios also affect photographs with a plain sky.
_MIN_HIDING_RATIO = 8


class _Curve(NamedTuple):
    """A smooth function that keeps the values from `low` to `high`, and is logarithmic beyond them."""

    low: float
    high: float
    width: float  # The slope is 1/2 at this distance from the linear part.
    slope: float = 0  # is added beyond the linear part, so that a large area there keeps its own structure

    def __call__(self, values: Any) -> Any:
        linear = np.clip(values, self.low, self.high)
        excess = values - linear
        tail = np.copysign(self.width * np.log1p(np.abs(excess) / self.width), excess)
        return linear + tail + self.slope * excess


_LINEAR = _Curve(-math.inf, math.inf, 1)


def scale_image(
    image: RawImage, mask: np.ndarray | None = None, value_range: ValueRange | None = None
) -> np.ndarray:
    """Map the stored values of an image to RGB between black and white.

    Without `value_range`, an image of ordinary contrast keeps the range of its bit depth. Any other image is
    stretched, so that noise is not amplified much. Only isolated pixels and constant margins are clipped. The
    mapping is linear, except that extreme values are compressed if they would hide the other structures.
    Separate bands are stretched one by one, and values are rounded last.

    Parameters
    ----------
    image : RawImage
        The stored values. Nodata and transparent pixels do not affect the mapping.
    mask : ndarray, shape (H, W), bool, optional
        Only the pixels inside it affect the mapping.
    value_range : pair of float, or pair of array-like of shape (3,), optional
        Values that become black and white. A warning says if they leave the image blank.

    Returns
    -------
    ndarray, shape (H, W, 3)
        uint8, or float32 in [0, 1] for an array of such floats. Nodata pixels are gray, and transparent
        pixels are white. The result may be `image.colors` itself.
    """
    given = check_value_range(value_range)
    if len(given) > image.colors.shape[2]:
        raise InputError(f"has values for three channels, but {image.name} is gray", parameter="value_range")
    if given == [(0, image.white)]:
        return _map_values(image, given)
    contrast = image.contrast or measure_contrast(image, mask)
    if not contrast:
        return _map_values(image, given or [(0, image.white or 1)])
    if given and not _is_for_other_bits(image, contrast, widest := (np.min(given), np.max(given))):
        _warn_if_blank(image, contrast, widest)
        return _map_values(image, given)
    curves = [_choose_curve(image, each) for each in contrast]
    ranges = [_choose_range(image, each, curve) for each, curve in zip(contrast, curves, strict=True)]
    _report_ranges(image, ranges, curves)
    return _map_values(image, ranges, curves)


def scale_like(
    image: RawImage, other: RawImage, mask: np.ndarray | None = None, value_range: ValueRange | None = None
) -> np.ndarray:
    """Map another frame of a video to uint8 as `scale_image` maps `image`, so that their colors compare."""
    if other.white == image.white:  # Otherwise, their values have different units.
        other = replace(other, contrast=image.contrast or measure_contrast(image, mask))
    return to_uint8(scale_image(other, mask, value_range))


def show_image(image: RawImage, value_range: ValueRange | None = None) -> np.ndarray:
    """Return the RGB image that results show: the given one if it is displayable, else the scaled one."""
    if value_range is None and image.is_displayable:
        value_range = 0, image.white or 1
    return scale_image(image, value_range=value_range)


def to_uint8(image_rgb: Array) -> Array:
    """Return a result of `scale_image` as uint8."""
    return image_rgb if image_rgb.itemsize == 1 else cast((image_rgb * 255).round(), "uint8")


def check_value_range(value_range: ValueRange | None) -> list[ValueRange]:
    """Return one range for all channels, or one for each, or none. Raise an InputError if it is wrong."""
    if value_range is None:
        return []
    try:
        rows = [as_array(each).astype(np.float64).ravel() for each in value_range]
        ranges = np.stack(np.broadcast_arrays(*rows), axis=1 if len(rows) == 2 else 0)
    except TypeError, ValueError:
        ranges = np.empty(0)
    if ranges.shape not in ((1, 2), (3, 2)):
        text = "must be the values of black and white, for all channels or for each of three"
        raise InputError(text, parameter="value_range")
    for low, high in ranges:
        if not -math.inf < low < high < math.inf:
            text = f"{low:g} {high:g}: expected two finite numbers, the lower one first"
            raise InputError(text, parameter="value_range")
    return list(map(tuple, ranges.tolist()))


def _choose_curve(image: RawImage, contrast: Contrast) -> _Curve:
    """Return a curve that compresses extreme values, such as beads or a lamp, that would hide the others."""
    extent = max(contrast.bulk_high - contrast.bulk_low, contrast.amplitude)
    span = contrast.scene_high - contrast.scene_low
    faint = contrast.faint_high - contrast.faint_low
    exceeds_8_bits = span > 255 * contrast.rounding  # Otherwise, the image is treated like its 8-bit copy.
    if exceeds_8_bits and _MIN_HIDING_RATIO * faint < min(extent, span):
        # The area gets as many levels as the faint edges. Up to half of their range lies outside the scene.
        inside = min(contrast.faint_high, contrast.scene_high) - max(contrast.faint_low, contrast.scene_low)
        used = max(inside, faint / 2)
        margin = _MIN_KNEE_MARGIN * used
        return _Curve(contrast.faint_low, contrast.faint_high, _TAIL_WIDTH * margin, slope=used / span)
    if extent >= span:
        return _LINEAR
    margin = extent * max((_KNEE_RATIO * extent / span) ** 3, _MIN_KNEE_MARGIN)
    # Sparse structures lie outside the bulk, on either side.
    low, high = contrast.bulk_high - extent - margin, contrast.bulk_low + extent + margin
    curve = _Curve(low, high, _TAIL_WIDTH * margin)
    # An image that keeps an ordinary contrast would not be stretched, so it would gain nothing.
    limit = span if image.white is None or image.has_separate_bands else ORDINARY_SPAN * image.white
    is_reached = contrast.scene_low < low or high < contrast.scene_high
    return curve if is_reached and curve(contrast.scene_high) - curve(contrast.scene_low) < limit else _LINEAR


def _choose_range(image: RawImage, contrast: Contrast, curve: _Curve) -> ValueRange:
    """Return the curved values that become black and white. A gain is the reciprocal of their difference."""
    low, high = float(curve(contrast.scene_low)), float(curve(contrast.scene_high))
    scene_span = high - low
    is_float = image.colors.dtype.kind == "f"
    step = float(np.finfo(image.colors.dtype).eps) * max(abs(low), abs(high)) if is_float else 1
    white = image.white or _guess_white(contrast, is_float=is_float)
    if scene_span < step or scene_span == 0:
        return (0, white) if white else (low, low + abs(low) + 1)

    # A margin is clipped at some distance from the scene, so that the boundary between them remains an edge.
    ends = contrast.low, contrast.high
    lowest, highest = curve(np.clip(ends, 0, white) if white else np.array(ends))
    low = float(np.clip(lowest, low - MARGIN_GAP * scene_span, low))
    high = float(np.clip(highest, high, high + MARGIN_GAP * scene_span))
    span = high - low

    # Next to a large bright area, the measured noise is mostly that of the area, which is compressed.
    noise_limit = _MAX_NOISE / contrast.noise if contrast.noise and not curve.slope else math.inf
    gain = min(_FULL_SPAN / span, _MAX_STEP / step, noise_limit)
    if white is None:
        darkest = (1 - _FULL_SPAN) / 2
    else:
        if not image.has_separate_bands:
            gain = min(gain, (ORDINARY_SPAN * white / scene_span) ** 2 / white)
        if gain <= 1 / white:
            return 0, white
        # The unused levels below and above the range shrink in proportion, so a dark background stays dark.
        darkest = low * (1 - gain * span) / (white - span)
    return low - darkest / gain, low + (1 - darkest) / gain


def _guess_white(contrast: Contrast, *, is_float: bool) -> float | None:
    """Return the largest value of the fewest bits that hold a scene; None for negative or larger values."""
    whites = (1, *_USUAL_WHITES) if is_float else _USUAL_WHITES
    return next((white for white in whites if contrast.scene_low >= 0 and contrast.scene_high <= white), None)


def _map_values(image: RawImage, ranges: Sequence[ValueRange], curves: Sequence[_Curve] = ()) -> np.ndarray:
    """Apply the curve of each channel, or one for all, and map their ranges to black and white."""
    colors, (black, white) = image.colors, np.array(ranges, np.float64).T
    is_plain = image.has_data is None and image.opacity is None and not image.is_inverted
    keeps_floats = image.white == 1 and colors.dtype.kind == "f"
    is_linear = all(curve == _LINEAR for curve in curves)
    if is_plain and is_linear and image.is_displayable and (*black, *white) == (0, image.white):
        colors = colors.astype(np.float32).clip(0, 1) if keeps_floats else colors
        return colors if colors.shape[2] == 3 else colors.repeat(3, axis=2)
    image_rgb = np.empty((*image.shape, 3), np.float32 if keeps_floats else np.uint8)
    for top in range(0, len(colors), _N_ROWS):
        rows = slice(top, top + _N_ROWS)
        with np.errstate(over="ignore", invalid="ignore"):  # Pixels without data may hold anything.
            values = colors[rows]
            if not is_linear:
                bands = np.dsplit(values.astype(np.float64), len(curves))
                values = np.dstack([curve(band) for curve, band in zip(curves, bands, strict=True)])
            levels = ((values - black) / (white - black)).clip(0, 1)
        if image.is_inverted:
            levels = 1 - levels
        if image.opacity is not None:
            levels = 1 - image.opacity[rows, :, None] * (1 - np.nan_to_num(levels))
        if image.has_data is not None:
            levels[~image.has_data[rows]] = 0.5 if keeps_floats else 127 / 255
        image_rgb[rows] = levels if keeps_floats else np.rint(255 * levels)
    return image_rgb


def _is_for_other_bits(image: RawImage, contrast: Sequence[Contrast], value_range: ValueRange) -> bool:
    """Return True, with a warning, if an 8-bit image gets a range that is meant for other images of a run."""
    low, high = value_range
    is_other = image.colors.dtype == np.uint8 and (high >= 2**9 or high <= 1 < contrast[0].high)
    if is_other:
        text = "%s has 8 bits, so `value_range` %g %g is not applied to it, or to other such images"
        log_once(logger, "range of other bits", text, image.name, low, high)
    return is_other


def _warn_if_blank(image: RawImage, contrast: Sequence[Contrast], value_range: ValueRange) -> None:
    """Warn if a range leaves only a few gray levels of an image that is not constant, or makes it white."""
    black, white = map(float, value_range)
    low, high = min(each.low for each in contrast), max(each.high for each in contrast)
    span = (min(high, white) - max(low, black)) / (white - black)
    if low < high and (span < _BLANK_SPAN or min(each.lower_quartile for each in contrast) > white):
        text = "`value_range` %g %g leaves %s almost blank, because its values range from %g to %g"
        log_once(logger, "blank range", text, black, white, image.name, low, high)


def _report_ranges(image: RawImage, ranges: Sequence[ValueRange], curves: Sequence[_Curve]) -> None:
    """Log the ranges of the first image that is scaled."""
    # The outputs show a displayable image as it is, so its range needs no explanation.
    level = logging.DEBUG if image.is_displayable else logging.INFO
    if compressed := [f"{each.low:g} to {each.high:g}" for each in curves if each != _LINEAR]:
        text = "%s: the values outside %s are compressed; `value_range` sets a linear range"
        log_once(logger, ("curve", level), text, image.name, ", ".join(compressed), level=level)
    elif not (image.is_displayable and ranges[0] == (0, image.white)):
        described = ", ".join(f"{black:g} to {white:g}" for black, white in dict.fromkeys(ranges))
        text = "%s: black to white is %s; `value_range` sets another range"
        log_once(logger, ("range", level), text, image.name, described, level=level)
