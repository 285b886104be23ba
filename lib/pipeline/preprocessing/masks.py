"""Hide the pixels outside a mask, skip its empty rows and columns, and size the superpixels of its parts."""

import math
from typing import Any, NamedTuple

import numpy as np
from scipy import ndimage
from torch import Tensor

from lib.pipeline.arrays import Array

type WindowIndex = tuple[np.ndarray, ...]  # rows (h, 1) and columns (1, w), which may have gaps

_CONTEXT = 16  # pixels around a sparse mask that the networks take as input
# A window may get twice the resolution of its image, so it saves time only below half of each side.
_MAX_WINDOW = 0.5


class Quotas(NamedTuple):
    """The number of superpixels in each connected part of a mask."""

    counts: np.ndarray  # (n_parts,)
    pixels: np.ndarray  # (2, n_parts): row and column of one pixel of each part


def find_quotas(mask: np.ndarray, spixel_size: float) -> Quotas:
    """Give each 4-connected part of a mask (H, W) superpixels for its own area, but at least one."""
    parts = ndimage.label(mask)[0][mask] - 1
    counts = np.rint(np.bincount(parts) / spixel_size**2).astype(np.int64).clip(1)
    pixels = np.empty_like(counts)
    pixels[parts] = np.flatnonzero(mask)
    return Quotas(counts, np.stack(np.unravel_index(pixels, mask.shape)))


def find_window(mask: np.ndarray) -> WindowIndex | None:
    """Return an index of the rows and columns near a sparse mask; None if these are too many.

    The window keeps the aspect ratio of the image, on which the weight of the position depends.
    """
    distances = [ndimage.distance_transform_edt(~mask.any(axis=axis)) for axis in (1, 0)]
    fraction = max(np.mean(each <= _CONTEXT) for each in distances)
    if fraction > _MAX_WINDOW:
        return None
    nearest = (np.argsort(each, kind="stable")[: math.ceil(fraction * len(each))] for each in distances)
    return np.ix_(*map(np.sort, nearest))


def paste_values[Maps: (np.ndarray, Tensor)](
    values: Maps, fill: Any, *, window: WindowIndex | None, shape: tuple[int, int]
) -> Maps:
    """Return the values (..., h, w) of a window in maps (..., H, W) of the whole image."""
    if window is None:
        return values
    size = *values.shape[:-2], *shape
    pasted: Any = (
        values.new_full(size, fill) if isinstance(values, Tensor) else np.full(size, fill, values.dtype)
    )
    pasted[..., window[0], window[1]] = values
    return pasted


def fill_invalid(values: np.ndarray, valid: np.ndarray | None) -> np.ndarray:
    """Give each invalid pixel the nearest valid values (H, W, C), so that the networks find no edge there."""
    if valid is None or valid.all() or not valid.any():
        return values
    window, filled = find_window(valid) or np.s_[:, :], np.zeros_like(values)
    rows, cols = ndimage.distance_transform_edt(~valid[window], return_distances=False, return_indices=True)
    filled[window] = values[window].reshape(rows.size, -1).take(rows * rows.shape[1] + cols, axis=0)
    return filled


def erode(mask: Array, side: int) -> Array:
    """Return which squares lie inside masks (..., H, W), by their top left corners. SciPy is slower."""
    covered = 1
    while covered < side:
        step = min(covered, side - covered)
        mask = mask[..., step:, :] & mask[..., :-step, :]
        mask = mask[..., step:] & mask[..., :-step]
        covered += step
    return mask
