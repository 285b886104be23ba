"""Validation of the pixel coordinates that a user gives as clicks or as points of focus."""

import reprlib
from collections.abc import Sequence
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike

from lib.runtime.errors import InputError


def check_points(
    points: ArrayLike, shape: Sequence[int], *, parameter: str, order: Literal["yx", "xy"] = "yx"
) -> np.ndarray:
    """Validate points in an image, and return them as (row, column).

    Parameters
    ----------
    points : array_like, shape (N, 2) or (2,)
        Points in pixels, or one point as a plain pair. Fractions of a pixel are truncated.
    shape : sequence of int
        Shape of the image, (H, W, ...).
    parameter : str
        Name of the parameter or option, for error messages.
    order : {"yx", "xy"}
        Order of the coordinates in `points` and in error messages: (row, column) or (x, y).

    Returns
    -------
    ndarray, shape (N, 2), int64
        Row and column of each point.

    Raises
    ------
    InputError
        If `points` are not pairs of finite numbers, if a point lies outside the image, or if all
        coordinates look like fractions of the image size.
    """
    height, width = shape[:2]
    if order == "yx":
        axes, limits, size = "(row, column)", (height, width), f"has {height} rows and {width} columns"
    else:
        axes, limits, size = "(x, y)", (width, height), f"is {width} pixels wide and {height} pixels high"
    pairs = _as_pairs(points, axes, parameter)
    # Coordinates that are normalized to [0, 1] or [-1, 1] would all be truncated to the first pixel.
    if (np.abs(pairs) <= 1).all() and (pairs % 1).any():
        text = f"must be in pixels, but {axes} = ({pairs[0, 0]:g}, {pairs[0, 1]:g}) looks normalized"
        raise InputError(f"{text}; scale it to the image, which {size}", parameter=parameter)
    pairs = np.trunc(pairs)
    for pair in pairs:
        if (pair >= 0).all() and (pair < limits).all():
            continue
        text = f"has the point {axes} = ({pair[0]:.0f}, {pair[1]:.0f}) outside the image, which {size}"
        if (pair >= 0).all() and (pair[::-1] < limits).all():
            text += "; are the two coordinates swapped?"
        raise InputError(text, parameter=parameter)
    return (pairs if order == "yx" else pairs[:, ::-1]).astype(np.int64)


def _as_pairs(points: ArrayLike, axes: str, parameter: str) -> np.ndarray:
    """Return points as an array (N, 2) of finite floats."""
    values = points.tolist() if hasattr(points, "tolist") else points  # Tensors may be on any device.
    expected = f"must be pairs {axes}"
    try:
        array = np.asarray(values)
    except ValueError:  # The rows have different lengths.
        raise InputError(f"{expected}, got {reprlib.repr(values)}", parameter=parameter) from None
    if array.size and (array.ndim > 2 or array.shape[-1:] not in ((), (2,))):
        raise InputError(f"{expected}, got the shape {array.shape}", parameter=parameter)
    if array.ndim == 0 or array.dtype.kind not in "iuf" or not np.isfinite(array).all():
        raise InputError(f"{expected} of finite numbers, got {reprlib.repr(values)}", parameter=parameter)
    return array.reshape(-1, 2).astype(float)
