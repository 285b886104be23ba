"""Run the head of an accurate model and its encoder on images of any size."""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import product

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.pipeline.arrays import Array
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.runtime.device import allocate, to_device
from lib.runtime.reuse import run_once

# These lengths are in pixels of the outputs. The attention of the encoder is global, so its time and memory
# grow with the square of the area. A tile is at most as large as the images on which SAM 2 was trained.
_MAX_TILE_SIDE = 512
# The embedding depends on the context, so tiles are blended. A seam would become a straight boundary.
_OVERLAP = 48


def resize_for_head(images: Array, factor: int, device: torch.device) -> Tensor:
    """Return images (B, H, W, 3) at twice their downsampled resolution (h, w), as (B, 3, 2 h, 2 w)."""
    height, width = (2 * math.ceil(length / factor) for length in images.shape[1:3])
    step = max(1, factor // 2)
    pixels = to_device(average_blocks(images, step), device).movedim(-1, 1)
    dtype, scale = pixels.dtype, 2 * step / factor
    pixels = F.pad(pixels.float(), (0, 2, 0, 2), mode="replicate")  # The rounded size must not fall short.
    if factor % 2:
        for scales in ((1, scale), (scale, 1)):  # This rounds like the kernel for uint8, which CUDA lacks.
            pixels = F.interpolate(pixels, scale_factor=scales, mode="bilinear", antialias=True)
            pixels = pixels.add_(0.5).floor_() if dtype == torch.uint8 else pixels
        pixels = F.pad(pixels, (0, 1, 0, 1), mode="replicate")
    return pixels[:, :, :height, :width].to(dtype).contiguous(memory_format=torch.channels_last)


def predict_in_tiles(predict: Callable[[Tensor], Sequence[Tensor]], images: Tensor) -> Sequence[Tensor]:
    """Run `Head.predict` on results of `resize_for_head`, in a time that is linear in their area."""
    height, width = (length // 2 for length in images.shape[2:])
    if max(height, width) <= _MAX_TILE_SIDE:
        return run_once(predict, images)
    outputs: list[Tensor] = []
    for (rows, row_weights), (cols, col_weights) in product(_split(height), _split(width)):
        parts = run_once(
            predict, images[:, :, 2 * rows.start : 2 * rows.stop, 2 * cols.start : 2 * cols.stop]
        )
        if not outputs:
            shapes = ((len(images), height, width, part.shape[1]) for part in parts)
            outputs = [allocate(shape, images.device).zero_().movedim(-1, 1) for shape in shapes]
        weights = to_device(np.outer(row_weights, col_weights), images.device)
        for output, part in zip(outputs, parts, strict=True):
            output[:, :, rows, cols] += weights * part
    return outputs


def _split(length: int) -> Iterator[tuple[slice, np.ndarray]]:
    """Yield equal tiles along an axis, with weights that fade in their overlaps and sum to 1."""
    n_tiles = max(1, math.ceil((length - _OVERLAP) / (_MAX_TILE_SIDE - _OVERLAP)))
    fade_in = (np.arange(_OVERLAP, dtype=np.float32) + 0.5) / _OVERLAP
    for idx in range(n_tiles):
        start = idx * (length - _OVERLAP) // n_tiles
        stop = (idx + 1) * (length - _OVERLAP) // n_tiles + _OVERLAP
        weights = np.ones(stop - start, np.float32)
        if start > 0:
            weights[:_OVERLAP] = fade_in
        if stop < length:
            weights[-_OVERLAP:] = fade_in[::-1]
        yield slice(start, stop), weights
