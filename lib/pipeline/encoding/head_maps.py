"""Run the head of an accurate model and its encoder on images of any size."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.networks.head import SamHead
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


def predict_in_tiles(head: SamHead, images: Sequence[np.ndarray], device: torch.device) -> Tensor:
    """Return `SamHead.predict` for results of `resize_for_head`, in a time that is linear in their area."""
    height, width = (length // 2 for length in images[0].shape[:2])

    def predict(rows: slice, cols: slice) -> Tensor:
        window = np.s_[2 * rows.start : 2 * rows.stop, 2 * cols.start : 2 * cols.stop]
        tiles = to_device(as_batch(*(each[window] for each in images)), device)
        return run_once(head.predict, tiles / 255 if tiles.dtype == torch.uint8 else tiles)

    if max(height, width) <= _MAX_TILE_SIDE:
        return predict(slice(0, height), slice(0, width))
    outputs = allocate((len(images), height, width, head.N_FEATURES + 1), device).zero_().movedim(-1, 1)
    for rows, row_weights in _split(height):
        for cols, col_weights in _split(width):
            weights = to_device(np.outer(row_weights, col_weights), device)
            outputs[:, :, rows, cols] += weights * predict(rows, cols)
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
