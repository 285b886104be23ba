"""Tell the overshoot of bicubic resizing, which may be clipped, from floats in another range than [0, 1]."""

import math
from typing import Any

import numpy as np

from lib.runtime.errors import InputError

ROUNDING = 1e-5  # Any filter may exceed [0, 1] by this much.
# Bicubic upsampling overshoots by 0.11 of the contrast at an edge, and by 0.41 in a dot of 2x2 pixels.
_MAX_OVERSHOOT, _MAX_MEAN_OVERSHOOT = 0.42, 0.05

# An overshoot ends at the next pixel of the source image, so upsampling by 8 fills no square of 9x9 pixels.
# Upsampling by up to 16 fills none of 17x17, and leaves smaller steps between adjacent pixels than this.
_SHARP_STEP = 0.25
_MIN_AREA_EXCESS = 1 / 255  # Clipping less than one gray level removes no structure.


def measure_overshoot(images: Any, valid: np.ndarray | None = None) -> list[Any]:
    """Return the measures that `check_overshoot` takes, for an array or a tensor (..., H, W).

    Only the `valid` pixels (H, W) count. The measures of a tensor stay on its device.
    """
    clipped = images.clip(0, 1)
    excess = abs(images - clipped)
    is_beyond = excess > _MIN_AREA_EXCESS
    if valid is not None:
        images, excess, is_beyond = images[..., valid], excess[..., valid], is_beyond & valid
    small_squares = _erode(is_beyond)
    is_sharp = (abs(clipped[..., 1:] - clipped[..., :-1]) > _SHARP_STEP).any(-1).any(-1)
    has_area = (small_squares & is_sharp[..., None, None]).any() | _erode(small_squares).any()
    return [images.min(), images.max(), excess.mean(), has_area]


def check_overshoot(measures: list[Any], name: str, advice: str) -> None:
    """Raise an InputError unless the floats of an image lie in [0, 1], except for an overshoot.

    Bicubic resizing overshoots only in thin bands next to edges, and by a fraction of their contrast. A
    normalized or overexposed image exceeds the range by more, in more pixels, or in a whole area.
    """
    low, high, mean_excess, has_area = map(float, measures)
    if not math.isfinite(low + high):
        raise InputError(f"{name} has NaN or infinite values; replace them, as in nan_to_num(0.5, 1, 0)")
    excess, contrast = max(-low, high - 1), min(high, 1) - max(low, 0)
    is_strong = excess > _MAX_OVERSHOOT * contrast or mean_excess > _MAX_MEAN_OVERSHOOT * contrast
    if has_area or (is_strong and excess > ROUNDING):
        raise InputError(f"{name} must have floats in [0, 1], got {low:.4g} to {high:.4g}; {advice}")


def _erode(mask: Any) -> Any:
    """Return which squares of 9x9 pixels lie inside a mask, (..., H - 8, W - 8)."""
    for step in (1, 1, 2, 4):
        mask = mask[..., step:, :] & mask[..., :-step, :]
        mask = mask[..., step:] & mask[..., :-step]
    return mask
