"""Recognize feature maps that are not channels-first, by comparing their shape with the label map.

A backbone keeps the aspect ratio of the image, or resizes the image to a square first. A map that has neither
shape is rejected if it has one of them in another layout.
"""

import math
import warnings
from collections.abc import Sequence

from lib.runtime.errors import InputError

# Padding and rounding change the sides of a feature map by less than this many cells relative to each other.
_MAX_MISFIT = 2
_MAX_STRIDE_RATIO = 3  # A map is suspicious if its strides along the rows and the columns differ more.

_PATCH_SIZES = (8, 14, 16, 32)  # pixels, in vision transformers
_N_OTHER_TOKENS = (0, 1, 2, 5)  # class, distillation and register tokens


def check_channels_first(shape: Sequence[int], label_shape: Sequence[int]) -> None:
    """Raise an InputError if the `features` of `pool`, (B, C, h, w) or (C, h, w), have another layout."""
    shape, image_shape = tuple(shape), tuple(label_shape[-2:])
    n_channels, height, width = shape[-3:]
    is_grid = height == width or _misfit((height, width), image_shape) < _MAX_MISFIT
    fits_in_image = height <= image_shape[0] and width <= image_shape[1]
    lacks_axis = len(shape) == len(label_shape) == 3 and label_shape[0] > 1
    if is_grid and fits_in_image and not lacks_axis:
        return

    found = f"has the shape {shape} for labels of the shape {tuple(label_shape)}"
    if len(shape) == 3 and not is_grid and _is_token_count(height, image_shape):
        fix = "features[:, -h * w :].unflatten(1, (h, w)).movedim(-1, 1)"
        text = f"{found}, so it seems to hold tokens (B, N, C); for h x w patches, pass {fix}"
        raise InputError(text, parameter="features")
    if lacks_axis:
        text = f"{found}, so it needs a batch axis and a channel axis; pass features[:, None] for (B, H, W)"
        raise InputError(f"{text}, or reduce='majority' for a class map", parameter="features")
    if n_channels > 1 and (n_channels == height or _misfit((n_channels, height), image_shape) < 1):
        text = f"{found}, so it seems to be channels-last; pass features.movedim(-1, -3)"
        raise InputError(text, parameter="features")
    strides = image_shape[0] * width, image_shape[1] * height  # both multiplied by the number of cells
    if fits_in_image and max(strides) > _MAX_STRIDE_RATIO * min(strides):
        warnings.warn(f"`features` {found}; check that its last two axes are height and width", stacklevel=3)


def _misfit(grid_shape: Sequence[int], image_shape: Sequence[int]) -> float:
    """Return by how many cells a grid (h, w) misses the aspect ratio of an image (H, W)."""
    return abs(grid_shape[0] * image_shape[1] - grid_shape[1] * image_shape[0]) / max(image_shape)


def _is_token_count(count: int, image_shape: Sequence[int]) -> bool:
    """Return True if a vision transformer may give this many tokens for an image (H, W), or for a square."""
    n_patches = {(image_shape[0] // size) * (image_shape[1] // size) for size in _PATCH_SIZES}
    if count >= 4**2:
        n_patches.add(math.isqrt(count) ** 2)
    return any(count - n_others in n_patches for n_others in _N_OTHER_TOKENS)
