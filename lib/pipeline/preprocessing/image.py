"""An image with its extra channels, mask and constraints: the validated input of the pipeline."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.masks import WindowIndex
from lib.pipeline.preprocessing.resampling import average_blocks, downsample_mask, middle_of_blocks
from lib.pipeline.preprocessing.scaling import to_uint8
from lib.runtime.errors import InputError

type Focus = Array | Sequence[tuple[int, int]]  # a map, or points (row, column)

MAX_CHANNELS = 4  # RGB and alpha
_OPAQUE_VALUES = (1, 2**8 - 1, 2**16 - 1)  # alpha of an opaque pixel in floats, 8 bits and 16 bits
_ALPHA_ROUNDING = 1 / 127  # Resizing may change this fraction of it: two levels in 8 bits, or in bfloat16.


class Neighbors[Frame](NamedTuple):
    """The frames before and after a frame of a video, or None where there is none."""

    previous: Frame | None = None
    following: Frame | None = None

    def map[Result](self, function: Callable[[Frame], Result]) -> Neighbors[Result]:
        """Apply a function to each frame that exists."""
        return Neighbors(*(None if each is None else function(each) for each in self))


NO_NEIGHBORS: Neighbors[Any] = Neighbors()
_MAPS = ("array", "extra", "flow", "mask", "within", "focus", "shown", "has_neighbors")  # of a `Picture`


@dataclass(frozen=True, eq=False)
class Picture:
    """Arrays of one image, all of its height and width; the result of `Segmenter.prepare`.

    Within the pipeline, it may also hold a batch of plain images. Its maps then have a leading axis, and are
    tensors if the batch stays on a GPU.
    """

    array: np.ndarray  # (H, W, 3), uint8, or float32 in [0, 1]: what is segmented
    extra: np.ndarray | None = None  # (H, W, C), float32: depth or other channels; NaN where missing
    flow: np.ndarray | None = None  # (H, W, 4), float32: [fw_dy, fw_dx, bw_dy, bw_dx], in pixels
    mask: np.ndarray | None = None  # (H, W), bool: pixels to segment; None for all
    within: np.ndarray | None = None  # (H, W), integer: objects whose boundaries no superpixel crosses
    focus: np.ndarray | None = None  # (H, W), float32, 0 to 1: where superpixels are denser
    points: np.ndarray | None = None  # (N, 2): rows and columns of objects in focus
    repetition: float | None = None  # pixels per value of `extra`, if it is known to have been upsampled
    shown: np.ndarray | None = None  # the image that results show, if it is not `array`
    neighbors: Neighbors[np.ndarray] = NO_NEIGHBORS  # each (H, W, 3), uint8, scaled like `array`
    has_neighbors: Array | None = None  # (B, 2), bool: in a batch, False for a neighbor that is only a filler

    @cached_property
    def rgb(self) -> np.ndarray:
        """The input of the networks, (H, W, 3) uint8."""
        return to_uint8(self.array)

    @property
    def original_rgb(self) -> np.ndarray:
        """The image that results show, (H, W, 3) uint8; see `show_image`."""
        return self.rgb if self.shown is None else to_uint8(self.shown)

    @property
    def shape(self) -> tuple[int, int]:
        """Height and width."""
        return self.array.shape[-3], self.array.shape[-2]

    @property
    def is_batch(self) -> bool:
        """True if the maps have a leading axis."""
        return self.array.ndim == 4

    @property
    def n_inside(self) -> int:
        """Number of pixels to segment."""
        return math.prod(self.array.shape[:-1]) if self.mask is None else int(np.count_nonzero(self.mask))

    @property
    def is_plain(self) -> bool:
        """True without a mask and constraints. Such images of one size share their plan."""
        return all(each is None for each in (self.mask, self.within, self.focus, self.points))

    def crop(self, window: WindowIndex | None) -> Picture:
        """Return some rows and columns of an image without `points`. None selects the whole image."""
        if window is None:
            return self
        return replace(self, shown=None).apply(itemgetter(window))

    def apply(self, function: Callable[[Array], Array]) -> Picture:
        """Apply a function to each map that exists."""
        maps = {name: function(values) for name in _MAPS if (values := getattr(self, name)) is not None}
        return replace(self, **maps, neighbors=self.neighbors.map(function))

    def split(self) -> list[Picture]:
        """Return the images of a batch. Their maps are views."""
        images = [self.apply(itemgetter(idx)) for idx in range(len(self.array))]
        return list(map(_drop_fillers, images))

    def downsample(self, factor: int) -> Picture:
        """Average blocks of `factor` x `factor` pixels. A block is in the mask if any of its pixels is."""
        if factor == 1:
            return self
        return Picture(
            average_blocks(self.array, factor),
            extra=None if self.extra is None else average_blocks(self.extra, factor),
            flow=None if self.flow is None else average_blocks(self.flow, factor) / factor,
            mask=None if self.mask is None else downsample_mask(self.mask, factor),
            within=None if self.within is None else middle_of_blocks(self.within, factor),
            focus=None if self.focus is None else average_blocks(self.focus[..., None], factor)[..., 0],
            points=None if self.points is None else self.points // factor,
            neighbors=self.neighbors.map(lambda frame: average_blocks(frame, factor)),
            has_neighbors=self.has_neighbors,
        )


def _drop_fillers(image: Picture) -> Picture:
    """Return an image of a batch with None for each neighbor that it lacks."""
    if image.has_neighbors is None:
        return image
    frames = (
        frame if exists else None for frame, exists in zip(image.neighbors, image.has_neighbors, strict=True)
    )
    return replace(image, neighbors=Neighbors(*frames), has_neighbors=None)


def to_channels_last(image: Array) -> np.ndarray:
    """Return an image (H, W), (H, W, C) or (C, H, W), or a batch of one image, as an array (H, W, C).

    If both layouts fit, a tensor is read as (C, H, W) and an array as (H, W, C). Raises an InputError, whose
    message lacks a subject, if the image is empty or has more than four channels, or if a tensor has a
    second or fourth channel that is not an opaque alpha channel.
    """
    pixels = drop_leading_axes(as_array(image), 3)
    if pixels.ndim == 2:
        pixels = pixels[..., None]
    elif pixels.ndim == 3:
        if isinstance(image, Tensor):
            is_channels_first = len(pixels) <= MAX_CHANNELS
        else:  # The fourth band of an array (4, H, W), as rasterio reads it, is usually not alpha.
            is_channels_first = len(pixels) in (1, 3) and pixels.shape[2] > MAX_CHANNELS
        if is_channels_first and len(pixels) in (2, 4) and pixels.size and not is_opaque(pixels[-1]):
            raise InputError(
                f"has the shape {pixels.shape}; pass depth or other channels as `extra`, and a batch of gray "
                f"images as (B, 1, H, W); if its last channel is alpha, pass an array (H, W, {len(pixels)})"
            )
        if is_channels_first:
            pixels = np.moveaxis(pixels, 0, -1)
    if pixels.size == 0 or pixels.ndim != 3 or pixels.shape[2] > MAX_CHANNELS:
        expected = f"must be (H, W), (H, W, 1 to 4), (3, H, W) or (1, H, W), got {tuple(image.shape)}"
        if pixels.ndim > 3:
            raise InputError(f"{expected}; pass the images of a batch one at a time")
        raise InputError(f"{expected}; if it has more bands, select three")
    return pixels


def drop_leading_axes(values: np.ndarray, n_dims: int) -> np.ndarray:
    """Remove leading axes of length 1, such as that of a batch of one, until `n_dims` axes are left."""
    while values.ndim > n_dims and len(values) == 1:
        values = values[0]
    return values


def as_batch(*images: np.ndarray) -> Tensor:
    """Return a copy of arrays (H, W, C) as a tensor (B, C, H, W) in channels-last memory."""
    return torch.from_numpy(np.array(images)).movedim(-1, 1)


def own_copy(pixels: np.ndarray, source: Any) -> np.ndarray:
    """Copy pixels if they share memory with a `source` that the caller may overwrite with the next frame."""
    if isinstance(source, Tensor):
        return pixels.copy()
    if not isinstance(source, np.ndarray) or not np.may_share_memory(pixels, source):
        return pixels
    while isinstance(source.base, np.ndarray):  # a read-only view may have a writable base
        source = source.base
    return pixels.copy() if source.flags.writeable else pixels


def is_opaque(alpha: Array) -> bool:
    """Return True if all values of a channel are the alpha of an opaque pixel, up to rounding."""
    low, high = float(alpha.min()), float(alpha.max())
    return any(max(opaque - low, high - opaque) <= _ALPHA_ROUNDING * opaque for opaque in _OPAQUE_VALUES)
