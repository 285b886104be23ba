"""Run the networks on horizontal strips of a large image, which bounds their memory."""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from lib.networks.inputs import Window
from lib.networks.layers import N_BASE_CHANNELS
from lib.runtime.device import allocate, full_precision, to_device
from lib.runtime.notices import log_once
from model import SuperpixelModel

logger = logging.getLogger(__name__)

# An image of up to this many pixels is processed at once, and a larger one in strips of the second size. With
# 64 hidden channels, the network needs about 2 kB per pixel.
WHOLE_PIXELS, _STRIP_PIXELS = 2**19, 2**18

# The boundary detector and the fusion network need less memory per pixel. Their receptive field is wider than
# this overlap in rows, but the pixels beyond it have almost no weight.
_DETECTOR_PIXELS, _DETECTOR_OVERLAP = 2**21, 96

_ALIGNMENT = 32  # Strips start at multiples of this many rows, so that strided layers sample the same rows.
_OVERLAPS = (32, 64, 128, 256)  # rows of context that are tried
_TOLERANCE = 1e-4  # of a feature, relative to the spread of the learned features


class Strip(NamedTuple):
    """Rows of an image that a network computes at once."""

    rows: slice  # of the result
    with_context: slice  # of the input
    image_height: int

    def read(self, maps: Tensor, stride: int = 1) -> Tensor:
        """Return the input of a network from the `maps` (B, C, H / stride, W / stride) of whole images."""
        return self._select(maps, self.with_context, stride, top=0)

    def trim(self, part: Tensor, stride: int = 1) -> Tensor:
        """Return an output of a network without its context."""
        return self._select(part, self.rows, stride, top=self.with_context.start)

    def _select(self, maps: Tensor, rows: slice, stride: int, top: int) -> Tensor:
        """Select rows of maps that begin at row `top`. At the bottom, any padding is kept."""
        stop = None if rows.stop == self.image_height else (rows.stop - top) // stride
        return maps[:, :, (rows.start - top) // stride : stop]

    def write(self, part: Tensor, maps: Tensor | None, folder: Path | None = None) -> Tensor:
        """Write the output of a network into the `maps` (B, C, H, W) of the whole images, and return them.

        For the first strip, `maps` is None. They are then allocated, in a temporary file of `folder`, if any.
        """
        if self.rows == slice(0, self.image_height) and folder is None:
            return part
        if maps is None:
            size = len(part), self.image_height, part.shape[3], part.shape[1]
            maps = allocate(size, part.device, folder=folder).movedim(-1, 1)
        maps[:, :, self.rows] = self.trim(part)
        return maps


def split_for_detector(shape: tuple[int, int]) -> Iterator[Strip]:
    """Yield the strips of an image (H, W) for the boundary detector and the fusion network."""
    height, width = shape
    n_rows = (
        height
        if height * width <= _DETECTOR_PIXELS
        else _count_rows(width, _DETECTOR_PIXELS, _DETECTOR_OVERLAP)
    )
    return _split_rows(height, n_rows, _DETECTOR_OVERLAP)


def split_for_conversion(shape: tuple[int, int]) -> Iterator[Strip]:
    """Yield the strips of an image (H, W) for an operation on single pixels."""
    height, width = shape
    n_rows = height if height * width <= WHOLE_PIXELS else max(1, _STRIP_PIXELS // width)
    return _split_rows(height, n_rows, 0)


def split_for_features(
    shape: tuple[int, int], model: SuperpixelModel, network: Callable[..., Tensor]
) -> Iterator[Strip]:
    """Yield the strips of an image (H, W) for `pixel_features` or `extra_features` of a model."""
    height, width = shape
    if height * width > WHOLE_PIXELS and (overlap := measure_overlap(model, network)) is not None:
        return _split_rows(height, _count_rows(width, _STRIP_PIXELS, overlap), overlap)
    return _split_rows(height, height, 0)


def _count_rows(width: int, n_pixels: int, overlap: int) -> int:
    """Return the height of a strip of about `n_pixels`, of which the overlap is a small part."""
    return max(4 * overlap, n_pixels // width // _ALIGNMENT * _ALIGNMENT)


def _split_rows(height: int, n_rows: int, overlap: int) -> Iterator[Strip]:
    for start in range(0, height, n_rows):
        stop = min(start + n_rows, height)
        yield Strip(slice(start, stop), slice(max(0, start - overlap), min(height, stop + overlap)), height)


@torch.no_grad()
def measure_overlap(model: SuperpixelModel, network: Callable[..., Tensor]) -> int | None:
    """Return how many rows of context give a strip the features of the whole image; None if no number does.

    The overlap is measured on random input, because the layers of a network do not reveal functional pooling,
    global statistics, or upsampling that depends on the size of the image.
    """
    weight = next(model.parameters(), None)
    if weight is None:
        return 0
    generator = torch.Generator().manual_seed(0)
    for overlap in _OVERLAPS:
        top, bottom = _ALIGNMENT, 2 * _ALIGNMENT + 2 * overlap
        height = bottom + _ALIGNMENT + 1  # An odd height reveals upsampling that stretches a map.
        size = 1, N_BASE_CHANNELS + model.inputs.n_channels, height, _ALIGNMENT
        channels = 10 * torch.randn(size, generator=generator, dtype=weight.dtype, device="cpu")
        channels = to_device(channels, weight.device)
        with full_precision(weight.device):
            whole = network(channels)[:, :, top:bottom]
            part = network(channels[:, :, top:bottom], Window(top, height))
        error = (part - whole)[:, :, overlap:-overlap].abs().max()
        if error <= _TOLERANCE * whole[:, : model.n_learned_features].std():
            return overlap
    text = (
        "The feature network %s depends on the whole image or on its size, so large images are not split "
        "into strips and need more memory"
    )
    log_once(logger, ("no strips", model.architecture), text, model.architecture)
    return None
