"""Run the head of an accurate model and its encoder on images of any size."""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import product

import numpy as np
import torch.nn.functional as F
from torch import Tensor

from lib.pipeline.preprocessing.image import as_batch
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.runtime.device import allocate, to_device
from lib.runtime.reuse import run_once

# These lengths are in pixels of the outputs. The attention of the encoder is global, so its time and memory
# grow with the square of the area. A tile is at most as large as the images on which SAM 2 was trained.
_MAX_TILE_SIDE = 512
# The embedding depends on the context, so tiles are blended. A seam would become a straight boundary.
_OVERLAP = 48


def resize_for_head(image: np.ndarray, factor: int) -> np.ndarray:
    """Return an image (H, W, 3) at twice the resolution (h, w) of its downsampled version, (2 h, 2 w, 3)."""
    height, width = (2 * math.ceil(length / factor) for length in image.shape[:2])
    step = max(1, factor // 2)
    image = average_blocks(image, step)
    if factor % 2:
        margins = ((0, 2), (0, 2), (0, 0))  # They keep the rounded size from falling short.
        pixels = as_batch(np.pad(image, margins, "edge"))
        pixels = F.interpolate(pixels, scale_factor=2 * step / factor, mode="bilinear", antialias=True)
        image = pixels[0].movedim(0, -1).numpy()[:height, :width]
    return np.pad(image, ((0, height - image.shape[0]), (0, width - image.shape[1]), (0, 0)), "edge")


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
