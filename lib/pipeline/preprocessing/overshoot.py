"""Tell the overshoot of bicubic resizing, which may be clipped, from floats in another range than [0, 1]."""

import math
from typing import Any

import numpy as np

from lib.pipeline.arrays import Array, namespace
from lib.pipeline.preprocessing.masks import erode
from lib.runtime.errors import InputError

ROUNDING = 1e-5  # Any filter may exceed [0, 1] by this much.
# Bicubic upsampling overshoots by 0.11 of the contrast at an edge, and by 0.41 in a dot of 2x2 pixels.
_MAX_OVERSHOOT, _MAX_MEAN_OVERSHOOT = 0.42, 0.05

# An overshoot ends at the next pixel of the source image, so upsampling by 8 fills no square of 9x9 pixels.
# Upsampling by up to 16 fills none of 17x17, and leaves smaller steps between adjacent pixels than this.
_SHARP_STEP = 0.25
_MIN_AREA_EXCESS = 1 / 255  # Clipping less than one gray level removes no structure.


def measure_overshoot(images: Array, valid: np.ndarray | None = None) -> list[Array]:
    """Return the measures that `is_overshoot` takes, for each of the images (..., C, H, W), on their device.

    Only the `valid` pixels (H, W) count.
    """
    xp, clipped, axes = namespace(images), images.clip(0, 1), (-3, -2, -1)
    excess = abs(images - clipped)
    is_beyond = excess > _MIN_AREA_EXCESS
    if valid is not None:
        images, excess, is_beyond = images[..., None, valid], excess[..., None, valid], is_beyond & valid
    small_squares = erode(is_beyond, 9)
    is_sharp = (abs(clipped[..., 1:] - clipped[..., :-1]) > _SHARP_STEP).any(-1).any(-1)
    has_area = (small_squares & is_sharp[..., None, None]).any(axes) | erode(small_squares, 9).any(axes)
    return [xp.amin(images, axes), xp.amax(images, axes), excess.mean(axes), has_area]


def is_overshoot(low: float, high: float, mean_excess: float, has_area: float) -> bool:
    """Return True if the floats of an image lie in [0, 1], except for an overshoot.

    Bicubic resizing overshoots only in thin bands next to edges, and by a fraction of their contrast. A
    normalized or overexposed image exceeds the range by more, in more pixels, or in a whole area.
    """
    excess, contrast = max(-low, high - 1), min(high, 1) - max(low, 0)
    is_strong = excess > _MAX_OVERSHOOT * contrast or mean_excess > _MAX_MEAN_OVERSHOOT * contrast
    return math.isfinite(low + high) and not (has_area or (is_strong and excess > ROUNDING))


def check_overshoot(measures: list[Any], name: str, advice: str) -> None:
    """Raise an InputError unless the measures of an image pass `is_overshoot`."""
    low, high, *others = map(float, measures)
    if not math.isfinite(low + high):
        raise InputError(f"{name} has NaN or infinite values; replace them, as in nan_to_num(0.5, 1, 0)")
    if not is_overshoot(low, high, *others):
        raise InputError(f"{name} must have floats in [0, 1], got {low:.4g} to {high:.4g}; {advice}")
