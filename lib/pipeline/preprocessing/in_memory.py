"""Accept an image in memory, and separate its colors from its nodata and its alpha channel."""

from dataclasses import replace

import numpy as np
from PIL import Image

from lib.pipeline.arrays import Array
from lib.pipeline.preprocessing.image import is_opaque, own_copy, to_channels_last
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.overshoot import ROUNDING, check_overshoot, measure_overshoot
from lib.pipeline.preprocessing.pil_images import pixels_of, turn_upright
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange
from lib.runtime.errors import InputError

_N_BITS = (8, 10, 12, 14, 16)  # of the sensors and encoders whose values are stored in 16 bits


def accept_image(
    image: Array | Image.Image | RawImage,
    value_range: ValueRange | None = None,
    mask: Array | None = None,
    *,
    name: str = "the image",
) -> RawImage:
    """Validate an image in memory. Only 8 bits are copied, because a result may refer to them.

    Parameters
    ----------
    image : ndarray, Tensor, PIL image or RawImage
        Grayscale or RGB, with or without an alpha channel, as integers or as floats in [0, 1]. The shape is
        (H, W), (H, W, C) or (C, H, W), or that of a batch of one image. A tensor may be on any device.
    value_range, mask : optional
        See `Segmenter.__call__`. With a range, or outside the mask, floats may have any value.
    name : str
        What messages call the image.

    Raises
    ------
    InputError
        If the image has another type, shape or range.
    """
    if isinstance(image, RawImage):
        return image
    try:
        if isinstance(image, Image.Image):
            pixels = turn_upright(pixels_of(image), image)
            return separate_colors(pixels, name)
        if not isinstance(image, Array):
            raise InputError(f"must be an array, a tensor or a PIL image, got {type(image)}")
        pixels = to_channels_last(image)
        pixels = own_copy(pixels, image) if pixels.dtype == np.uint8 else pixels
        if pixels.dtype.kind not in "iuf":
            raise InputError(f"must contain integers, or floats in [0, 1], got {pixels.dtype}")
        raw = separate_colors(pixels, name, white=1 if pixels.dtype.kind == "f" else None)
    except InputError as error:
        raise InputError(f"{name} {error}") from error
    if raw.white == 1 and value_range is None:
        valid = Inputs(raw, mask).valid
        values = raw.colors if valid is None else raw.colors[valid]
        if values.size and (float(values.min()) < -ROUNDING or float(values.max()) > 1 + ROUNDING):
            advice = "pass it without normalization, or set `value_range` for another range"
            check_overshoot(measure_overshoot(np.moveaxis(raw.colors, 2, 0), valid), name, advice)
            raw = replace(raw, colors=raw.colors.clip(0, 1))
    return raw


def separate_colors(values: np.ndarray, name: str, *, white: float | None = None) -> RawImage:
    """Separate the colors of an image (H, W, C), which may be masked, from its nodata and its alpha."""
    pixels = np.ma.getdata(values)
    has_data = ~np.any(np.ma.getmaskarray(values), axis=2) if np.ma.is_masked(values) else None
    if pixels.dtype.kind == "f" and not np.isfinite(pixels).all():
        is_finite = np.isfinite(pixels).all(axis=2)
        has_data = is_finite if has_data is None else has_data & is_finite
    colors, opacity = pixels, None
    if pixels.shape[2] in (2, 4):
        _, alpha = split_alpha(pixels if has_data is None else np.where(has_data[..., None], pixels, 0))
        colors, opacity = pixels[..., :-1], None if alpha is None or is_opaque(alpha) else alpha[..., 0]
    return RawImage(colors, has_data, opacity, white=255 if pixels.dtype == np.uint8 else white, name=name)


def split_alpha(pixels: np.ndarray) -> tuple[np.ndarray, np.ndarray | None]:
    """Return the gray values or colors, and the alpha from 0 to 1, (H, W, 1), or None."""
    if pixels.shape[2] not in (2, 4):
        return pixels, None
    opacity = opacity_of(pixels)
    return pixels[..., :-1], opacity / max(1, opacity.max())  # Floats from 0 to 255 have such an alpha too.


def opacity_of(pixels: np.ndarray) -> np.ndarray:
    """Return the last channel as alpha from 0 to 1, (H, W, 1)."""
    opacity = pixels[..., -1:]
    return opacity / np.float32(1 if opacity.dtype.kind == "f" else top_of(opacity))


def top_of(values: np.ndarray) -> int:
    """Return the largest number of the fewest bits that hold all integers."""
    low, high = values.min(), values.max()
    if low < 0 or high >= 2 ** _N_BITS[-1]:
        text = f"has integer pixels of unknown range, here {low} to {high}"
        raise InputError(f"{text}; convert it to unsigned 8 or 16 bits")
    return next(2**n_bits - 1 for n_bits in _N_BITS if high < 2**n_bits)
