"""Resize extra channels, optical flow and label maps. Missing values (NaN) never spread to measured ones."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from lib.pipeline.arrays import Array, convert, namespace
from lib.pipeline.preprocessing.holes import mask_holes
from lib.runtime.errors import InputError, size_text

# Networks round the sides of their input to a multiple of 8 to 32, which changes its aspect ratio a little.
_ASPECT_TOLERANCE = 0.03
_FLOW_STRIDE = 8  # RAFT and its successors pad frames to a multiple of this number


def resize_measured(
    values: np.ndarray, resize: Callable[[np.ndarray], np.ndarray], *, min_measured: float = 0.0
) -> np.ndarray:
    """Resize channels (H, W, C), giving no weight to values that are not finite.

    `resize` is a linear filter for a single channel. A pixel of the result is NaN if it covers no measured
    value, or if measured values cover less than the fraction `min_measured` of it.
    """
    channels = []
    for channel in np.moveaxis(values, -1, 0):
        is_measured = np.isfinite(channel)
        if is_measured.all():
            channels.append(resize(channel))
            continue
        weights = resize(is_measured.astype(np.float32))
        is_covered = (weights > 0) & (weights >= min_measured)
        channels.append(resize(np.where(is_measured, channel, 0)) / np.where(is_covered, weights, np.nan))
    return np.stack(channels, axis=-1)


def average_blocks(values: Array, factor: int) -> Array:
    """Average the finite values (..., H, W, C) in blocks of `factor` x `factor`; NaN if there are none."""
    if factor == 1:
        return values
    if isinstance(values, Tensor) or (values.dtype == np.float32 and values.shape[-1] > 3):  # such as flow
        return _as_planes(partial(_pool_blocks, factor=factor), values)
    if values.ndim == 4:
        return np.stack([average_blocks(each, factor) for each in values])
    if values.dtype == np.uint8 and values.shape[2] == 3:  # Pillow takes RGB in one pass.
        return np.array(Image.fromarray(values).reduce(factor))
    return resize_measured(values, lambda channel: np.asarray(Image.fromarray(channel).reduce(factor)))


def _pool_blocks(maps: Tensor, factor: int) -> Tensor:
    """Run `average_blocks` on a tensor (B, C, H, W)."""
    pool = partial(F.avg_pool2d, kernel_size=factor, ceil_mode=True)
    if maps.dtype == torch.uint8:  # This rounds like Pillow if the factor is a power of 2.
        return pool(maps.float()).add_(0.5).to(torch.uint8)
    means = pool(maps)
    if means.sum().isfinite():
        return means
    is_measured = maps.isfinite()
    return pool(maps.where(is_measured, 0)) / pool(is_measured.to(maps.dtype))


def _as_planes(function: Callable[[Tensor], Tensor], values: Array) -> Array:
    """Apply a function of batches (B, C, H, W) to maps (H, W, C) or (B, H, W, C), and keep their type."""
    maps = (
        values
        if isinstance(values, Tensor)
        else torch.from_numpy(np.require(values, requirements=["C", "W"]))
    )
    # With the batch axis first, PyTorch recognizes channels-last memory, and is four times as fast.
    result = function((maps if maps.ndim == 4 else maps[None]).movedim(-1, 1)).movedim(1, -1)
    return convert(result if maps.ndim == 4 else result[0], values)


def downsample_mask(mask: np.ndarray, factor: int) -> np.ndarray:
    """Return which blocks of `factor` x `factor` pixels hold a pixel of a mask (H, W)."""
    return average_blocks(mask[..., None].astype(np.float32), factor)[..., 0] > 0


def upsample_cells(cells: Array, factor: int, shape: tuple[int, ...]) -> Array:
    """Interpolate float32 values (..., h, w, C) of `average_blocks` bilinearly at all pixels (H, W)."""
    if factor == 1:
        return cells
    pixels = _as_planes(partial(F.interpolate, scale_factor=factor, mode="bilinear"), cells)
    return pixels[..., : shape[0], : shape[1], :]


def fill_holes(values: Array) -> Array:
    """Fill the values (..., H, W, C) that are not finite from an image pyramid; 0 if a channel has none.

    Unlike the nearest measured value, this creates no edges within a hole.
    """
    xp, shape = namespace(values), values.shape[-3:-1]
    if xp.isfinite(values.min()) & xp.isfinite(values.max()):  # PyTorch is slow to test every value.
        return values
    is_measured = xp.isfinite(values)
    if shape == (1, 1):
        return xp.where(is_measured, values, 0)
    return xp.where(is_measured, values, upsample_cells(fill_holes(average_blocks(values, 2)), 2, shape))


def middle_of_blocks(labels: np.ndarray, factor: int) -> np.ndarray:
    """Return the label in the middle of each block of `factor` x `factor` pixels, (H, W)."""
    rows, cols = (
        np.minimum(np.arange(factor // 2, n_pixels + factor // 2, factor), n_pixels - 1)
        for n_pixels in labels.shape
    )
    return labels[np.ix_(rows, cols)]


def fit_extra(
    values: np.ndarray,
    shape: tuple[int, int],
    *,
    missing: float | None = np.nan,
    valid: np.ndarray | None = None,
    name: str = "`extra`",
) -> np.ndarray:
    """Mask the holes of extra channels, and bring the channels to the size of their image.

    Upsampling repeats pixels, so that it invents no values between a near and a far object. Downsampling
    averages them.

    Parameters
    ----------
    values : ndarray, shape (h, w) or (h, w, C)
        Channels that show the same view as the image. Leading axes of length 1 and the order (C, h, w) are
        accepted too.
    shape : pair of int
        Height and width of the image.
    missing : float or None, optional
        Value that stands for a missing measurement, in addition to NaN and masked values. With None,
        `mask_holes` decides.
    valid : ndarray, shape (H, W), bool, optional
        Pixels of the image that affect this decision.
    name : str
        What a message calls the channels, such as the name of their file.

    Returns
    -------
    ndarray, shape (H, W, C), float32
        NaN where nothing was measured.

    Raises
    ------
    InputError
        If `values` are not numbers, have another layout, or have another aspect ratio.
    """
    found = f"{values.dtype} of shape {values.shape}"
    while values.ndim > 3 and len(values) == 1:
        values = values[0]
    if values.dtype.kind not in "biuf" or values.ndim not in (2, 3) or values.size == 0:
        raise InputError(f"{name} must be numbers of shape (H, W), (H, W, C) or (C, H, W), got {found}")
    values = channels_last(values[..., None] if values.ndim == 2 else values, shape)
    _check_alignment(values, shape, name)
    if valid is not None:
        valid = np.asarray(Image.fromarray(valid).resize(values.shape[1::-1], Image.Resampling.NEAREST))
    values = mask_holes(_to_float32(values), missing, name, valid)
    is_smaller = values.shape[0] < shape[0] or values.shape[1] < shape[1]
    return _resize(values, shape, Image.Resampling.NEAREST if is_smaller else Image.Resampling.BOX)


def channels_last(values: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Return channels (h, w, C) or (C, h, w) of an image (H, W) as (h, w, C).

    The rows and columns are the axes with the aspect ratio of the image, or else the two longer ones.
    """
    if has_aspect_ratio(values.shape[:2], shape):
        return values
    is_first = has_aspect_ratio(values.shape[1:], shape) or len(values) < values.shape[2]
    return np.moveaxis(values, 0, 2) if is_first else values


def fit_flow(flow: np.ndarray, shape: tuple[int, int], *, name: str = "`flow`") -> np.ndarray:
    """Bring optical flow (h, w, 2 or 4), in (dy, dx) pairs, to the size of its frame, as float32.

    Flow that is padded to a multiple of 8 is cropped in the center. Flow of another size is resized. Raises
    an InputError, which uses `name`, if it has another aspect ratio.
    """
    flow = crop_padding(flow, shape)
    _check_alignment(flow, shape, name)
    return resize_flow(flow, shape)


def crop_padding(flow: Array, shape: tuple[int, int]) -> Array:
    """Return the center of flow (..., h, w, C) if its frames (H, W) were padded to a multiple of 8."""
    padded = tuple(side + -side % _FLOW_STRIDE for side in shape)
    if flow.shape[-3:-1] != padded:
        return flow
    top, left = np.subtract(padded, shape) // 2
    return flow[..., top : top + shape[0], left : left + shape[1], :]


def resize_flow(flow: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Resize optical flow (h, w, 2 or 4), in (dy, dx) pairs, and scale its vectors to the new pixels."""
    flow = _to_float32(flow)
    if flow.shape[:2] == shape:
        return flow
    factors = np.resize(np.divide(shape, flow.shape[:2]), flow.shape[2]).astype(np.float32)
    return _resize(flow * factors, shape, Image.Resampling.BILINEAR)


def has_aspect_ratio(size: tuple[int, ...], shape: tuple[int, ...]) -> bool:
    """Return True if an array of `size` (h, w) can show the same view as an image of `shape` (H, W)."""
    (height, width), (image_height, image_width) = size, shape
    if height == image_height or width == image_width:  # if only one side differs, it was cropped or padded
        return size == shape
    scales = height / image_height, width / image_width
    rounding = 0.5 / image_height + 0.5 / image_width
    return abs(scales[0] - scales[1]) <= rounding + _ASPECT_TOLERANCE * max(scales) and min(size) > 1


def _check_alignment(values: np.ndarray, shape: tuple[int, int], name: str) -> None:
    """Raise an InputError if channels (h, w, C) have another aspect ratio than their image.

    They may have been stretched or cropped, and resizing a crop would move all of its edges.
    """
    size = values.shape[:2]
    if has_aspect_ratio(size, shape):
        return
    sizes = f"{name} is {size_text(size)}, but the image is {size_text(shape)}, which is another aspect ratio"
    if has_aspect_ratio(size[::-1], shape):
        raise InputError(f"{sizes}; rotate it like the image")
    advice = "if it was cropped or padded, or comes from another camera, register it to the image first"
    raise InputError(f"{sizes}; if it shows the whole image, resize it to {size_text(shape)}; {advice}")


def _to_float32(values: np.ndarray) -> np.ndarray:
    """Return a plain float32 array in which masked values are NaN."""
    with np.errstate(over="ignore"):  # values beyond float32 become infinite, and count as missing
        return np.asarray(np.ma.filled(values.astype(np.float32, copy=False), np.nan))


def _resize(values: np.ndarray, shape: tuple[int, int], resampling: Image.Resampling) -> np.ndarray:
    """Resize float32 channels (h, w, C) to `shape`."""
    if values.shape[:2] == shape:
        return values
    return resize_measured(
        values, lambda channel: np.asarray(Image.fromarray(channel).resize(shape[::-1], resampling))
    )
