"""Tell the lookup table of an intensity image from a palette that holds the colors of an image."""

import logging
from collections.abc import Callable
from pathlib import Path

import numpy as np

from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_MAX_STEP = 16  # 8-bit levels between adjacent colors of a gradient
_MIN_ROUGHNESS = 2  # A table of arbitrary colors changes this many times faster than the values of its image.


def is_lookup_table(
    palette: np.ndarray, read_indices: Callable[[], np.ndarray | None], *, is_microscopy: bool = False
) -> bool:
    """Return True if a palette (N, 3) of 8-bit colors is only for display, which no format states.

    A gradient is a lookup table. Microscopy software has other tables too, but it also stores quantized
    colors. Only the indices (H, W) show the difference, and `read_indices` returns None if it lacks them.
    """
    palette = palette.astype(np.int16)
    if len(palette) < 256 or not palette[64:].any():  # Programs pad a few colors with black.
        return False
    if is_microscopy:
        colors = palette[: np.flatnonzero(palette.any(axis=1))[-1] + 1]
        is_piecewise_linear = np.quantile(np.abs(np.diff(colors, 2, axis=0)).max(axis=1), 0.75) <= 1
        if is_piecewise_linear or (indices := read_indices()) is None:
            return True
        color_steps = np.abs(np.diff(palette[indices], axis=1)).max(axis=2).sum() * len(colors) / len(palette)
        return bool(color_steps > _MIN_ROUGHNESS * np.abs(np.diff(indices.astype(np.int32), axis=1)).sum())
    if np.abs(np.diff(palette, axis=0)).max() > _MAX_STEP:
        return False
    if palette[0].sum() < palette[-1].sum():
        return True
    # A quantized gray image has a gradient from bright to dark too, but it uses each color of its palette.
    indices = read_indices()
    return indices is not None and len(np.unique(indices)) < len(np.unique(palette, axis=0)) - 1


def log_lookup_table(path: Path) -> None:
    """Log once that the stored values of a file are used instead of the colors of its palette."""
    text = "%s has a lookup table, which is ignored in all such files; to use its colors, save it as RGB"
    log_once(logger, "lookup table", text, path, level=logging.INFO)
