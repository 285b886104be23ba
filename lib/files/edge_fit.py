"""Test by their edges whether a map, such as a mask or depth, fits an image, to choose between readings."""

import math
from collections.abc import Iterable, Sequence

import numpy as np
from scipy import ndimage

from lib.pipeline.preprocessing.resampling import average_blocks

_N_TESTED = 12  # maps of one source
_MAX_SIDE = 512  # pixels; larger images are downsampled, so that blurred edges and loose outlines still meet
_SURROUNDINGS = 15  # pixels; the side of the window in which an edge must stand out, unlike a texture
_EDGE_QUANTILE = 0.95  # of the steps between measurements; smaller ones are slopes and noise
# The better fit must reach this value, and the other one must stay below this fraction of it. Coarse masks
# of roads reach lower values by chance, and nearly equal frames differ by less.
_MIN_FIT, _MAX_RATIO = 0.1, 0.85


def spread_sample[T](items: Sequence[T]) -> Sequence[T]:
    """Return as many evenly spaced items as the test of one source needs."""
    return items[:: math.ceil(len(items) / _N_TESTED) or 1]


def find_winners(fits: Iterable[Sequence[float]]) -> set[int]:
    """Return which of two readings, 0 and 1, are clearly better for some map, given `measure_fit` of both.

    The answer for the source of the maps is clear if there is exactly one winner.
    """
    clear = (pair for pair in fits if max(pair) >= _MIN_FIT and min(pair) < _MAX_RATIO * max(pair))
    return {int(second > first) for first, second in clear}


def measure_fit(pixels: np.ndarray, values: np.ndarray) -> float:
    """Return how much stronger the edges of an image (H, W, C) are on the edges of a map than next to them.

    The map (h, w) or (h, w, C) is resized to the image. Its integers are labels, and its floats are
    measurements. The result is about 0 for an unrelated map, and 0.4 for the mask of an object.
    """
    colors = np.nan_to_num(np.ma.filled(pixels[..., :3], 0).astype(np.float32))
    colors = average_blocks(colors, math.ceil(max(colors.shape) / _MAX_SIDE))
    gradient = ndimage.gaussian_gradient_magnitude(colors, 1, axes=(0, 1))
    strength = np.sqrt(np.linalg.norm(gradient, axis=2))  # The roots keep a few strong edges from deciding.
    prominence = strength - ndimage.uniform_filter(strength, _SURROUNDINGS)

    resized = np.nan_to_num(np.atleast_3d(np.ma.filled(values, 0)), posinf=0, neginf=0)
    for axis in (0, 1):
        centers = (np.arange(colors.shape[axis]) + 0.5) * values.shape[axis] / colors.shape[axis]
        resized = resized.take(centers.astype(int), axis)
    steps = ndimage.morphological_gradient(resized.astype(float), (3, 3, 1)).max(axis=2)
    slope = min(np.quantile(steps, _EDGE_QUANTILE), steps.max() / 2)
    weights = np.sqrt((steps - slope).clip(0)) if values.dtype.kind == "f" else steps > 0
    if not weights.any() or not strength.any():
        return 0.0
    return float(np.average(prominence, weights=weights) / strength.mean())
