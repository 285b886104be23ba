"""Remove the antialiasing of a brush from a mask in color, and keep the thin lines that it has painted.

A color is one number, 0xRRGGBB. A *blend* is a mixture of two colors that both occur near its pixel.
"""

from collections.abc import Collection
from itertools import combinations

import numpy as np
from scipy import ndimage

from lib.runtime.errors import InputError

_MIN_WIDTH = 3  # pixels; a color that is this wide somewhere is not a blend
# A blend may deviate from the line between its two colors by this fraction of their distance, because some
# editors mix colors in linear light.
_TOLERANCE = 1 / 4
# More new colors in thin lines are noise, for example from JPEG compression. The first limit applies to lines
# that touch, and the second one to the whole mask.
_MAX_TOUCHING_COLORS, _MAX_LINE_COLORS = 3, 16
_MIN_VISIBLE = 16  # RGB distance; a fainter pixel of an antialiased stroke keeps the color around it
_ADJACENT = np.ones((3, 3), bool)
_NOISE = (
    "has thin areas in many new colors, as after JPEG compression; save it without loss, or with a palette"
)


def harden_edges(colors: np.ndarray, is_new: np.ndarray) -> np.ndarray:
    """Return the colors (H, W) after each blend among the new ones has become the nearer of its two colors.

    Raises `InputError` if the new colors are noise.
    """
    highest, lowest = (f(colors, _MIN_WIDTH) for f in (ndimage.maximum_filter, ndimage.minimum_filter))
    is_thin = is_new & ~np.isin(colors, colors[is_new & (highest == lowest)])
    components, _ = ndimage.label(is_thin, _ADJACENT)
    result, solid, of_lines = colors.copy(), set(np.unique(colors[~is_thin]).tolist()), set[int]()
    for number, box in enumerate(ndimage.find_objects(components), 1):
        window = tuple(slice(max(0, each.start - 1), each.stop + 1) for each in box)
        is_own = components[window] == number
        hardened = result[window][is_own] = _harden_component(colors[window], is_own, solid | of_lines)
        of_lines |= set(hardened.tolist()) - solid
        if len(of_lines) > _MAX_LINE_COLORS:
            raise InputError(_NOISE)
    return result


def _harden_component(colors: np.ndarray, is_own: np.ndarray, known: Collection[int]) -> np.ndarray:
    """Return the colors (N,) of a connected area of thin colors. What is not a blend is a painted line."""
    own, rim = colors[is_own], colors[ndimage.binary_dilation(is_own, _ADJACENT) & ~is_own]
    if not rim.size:
        raise InputError(_NOISE)
    width = 2 * ndimage.distance_transform_edt(is_own).max()
    is_near = {
        color: ndimage.distance_transform_edt(colors != color)[is_own] <= width
        for color in np.unique(rim).tolist()
    }
    ground = max(is_near, key=lambda color: np.sum(rim == color))
    if len(own) < _MIN_WIDTH or np.ptp(own):  # It is not a line of a pencil, whose color may be faint.
        for color in is_near:
            own = np.where(_measure_distance(own, color) < _MIN_VISIBLE, color, own)
    for _ in range(_MAX_TOUCHING_COLORS + 1):
        hardened = _unmix(own, is_near)
        if not (rest := np.unique(own[hardened < 0])).size:
            return hardened
        line = rest[_measure_distance(rest, ground).argmax()]
        nearest = min(sorted(known), key=lambda color: _measure_distance(line, color))
        # An antialiased line may never reach the full color of its brush.
        is_faint = _measure_distance(line, nearest) < _TOLERANCE * _measure_distance(ground, nearest)
        is_brush = len(rest) > 1 and is_faint and not np.all(is_near.get(nearest, False))
        is_near[nearest if is_brush else int(line)] = np.ones(len(own), bool)
    raise InputError(_NOISE)


def _unmix(colors: np.ndarray, is_near: dict[int, np.ndarray]) -> np.ndarray:
    """Return the nearer color (N,) of each blend, and -1 for the others. `is_near` (N,) limits each color."""
    result, lowest = np.full(len(colors), -1), np.full(len(colors), _TOLERANCE)
    for one, other in combinations(is_near, 2):
        offsets, direction = _to_rgb(colors) - _to_rgb(one), _to_rgb(other) - _to_rgb(one)
        weights = (offsets @ direction / (direction @ direction)).clip(0, 1)
        errors = np.linalg.norm(offsets - weights[:, None] * direction, axis=1) / np.linalg.norm(direction)
        is_better = is_near[one] & is_near[other] & (errors < lowest)
        result[is_better], lowest[is_better] = (
            np.where(weights > 1 / 2, other, one)[is_better],
            errors[is_better],
        )
    return np.where(np.isin(colors, [*is_near]), colors, result)


def _measure_distance(colors: np.ndarray | int, other: int) -> np.ndarray:
    return np.linalg.norm(_to_rgb(colors) - _to_rgb(other), axis=-1)


def _to_rgb(colors: np.ndarray | int) -> np.ndarray:
    return np.asarray(colors)[..., None] >> np.array([16, 8, 0]) & 255
