"""An image with its extra channels, mask and constraints: the validated input of the pipeline."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.preprocessing.masks import WindowIndex
from lib.pipeline.preprocessing.resampling import average_blocks, downsample_mask, middle_of_blocks
from lib.pipeline.preprocessing.scaling import to_uint8
from lib.runtime.errors import InputError

Array: TypeAlias = np.ndarray | Tensor  # noqa: UP040 (for isinstance)
type Focus = Array | Sequence[tuple[int, int]]  # a map, or points (row, column)

_MAX_CHANNELS = 4  # RGB and alpha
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


@dataclass(frozen=True, eq=False)
class Picture:
    """Arrays of one image, all of its height and width; the result of `Segmenter.prepare`."""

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
        return self.array.shape[0], self.array.shape[1]

    @property
    def n_inside(self) -> int:
        """Number of pixels to segment."""
        return self.array[..., 0].size if self.mask is None else int(np.count_nonzero(self.mask))

    @property
    def is_plain(self) -> bool:
        """True without a mask and constraints. Such images of one size share their plan."""
        return all(each is None for each in (self.mask, self.within, self.focus, self.points))

    def crop(self, window: WindowIndex | None) -> Picture:
        """Return some rows and columns of an image without `points`. None selects the whole image."""
        if window is None:
            return self
        maps = {name: getattr(self, name) for name in ("array", "extra", "flow", "mask", "within", "focus")}
        return Picture(
            **{name: each[window] for name, each in maps.items() if each is not None},
            repetition=self.repetition,
            neighbors=self.neighbors.map(lambda frame: frame[window]),
        )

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
        )


def split_batch(images: Array, size: int, **maps: Any) -> Iterator[list[dict[str, Any]]]:
    """Yield chunks of a batch (B, C, H, W), with the `image` (H, W, C) and the `maps` of `size` images.

    `extra` is (B, C, H, W) or (B, H, W). `flow` is (B, 2, H, W) or (B, H, W, 2), or a pair of such
    arrays. `neighbors` is a pair of batches. Other maps are (B, H, W) or (B, 1, H, W). Each may also be a
    list with one entry, or None, for each image.
    """
    expected = f"a batch must have the shape (B, 3, H, W) or (B, 1, H, W), got {tuple(images.shape)}"
    if images.shape[1] > _MAX_CHANNELS and images.shape[3] <= _MAX_CHANNELS:
        raise InputError(f"{expected}; move its channels to the second axis")
    has_opaque_alpha = images.shape[1] in (2, 4) and is_opaque(as_array(images[:, -1]))
    if images.shape[1] not in (1, 3) and not has_opaque_alpha:
        raise InputError(
            f"{expected}; pass depth or other channels as `extra`, and an alpha channel as `mask`"
        )

    def take(name: str, values: Any, chunk: slice) -> Sequence[Any]:
        if name in ("flow", "neighbors") and isinstance(values, tuple):
            return list(zip(*(take(name, each, chunk) for each in values), strict=True))
        entries: Any = split_map(name, values, len(images))[chunk]
        if name == "pixel_features":
            return [None if each is None else each[None] for each in entries]
        entries = as_array(entries) if isinstance(entries, Tensor) else entries  # one transfer per chunk
        if name not in ("image", "extra"):
            return entries
        return [as_array(each).transpose(1, 2, 0) if np.ndim(each) == 3 else each for each in entries]

    maps["image"] = images
    if isinstance(maps.get("neighbors"), list):
        maps["neighbors"] = tuple(maps["neighbors"])
    if _lists_batches(maps.get("flow"), len(images)) and len(maps["flow"]) == 2:
        maps["flow"] = tuple(maps["flow"])  # A `DataLoader` turns a pair into a list.
    for start in range(0, len(images), size):
        columns = [take(name, values, slice(start, start + size)) for name, values in maps.items()]
        yield [dict(zip(maps, row, strict=True)) for row in zip(*columns, strict=True)]


def split_map(name: str, values: Any, n_images: int) -> Sequence[Any]:
    """Return the entry of each image in a map of a batch."""
    if values is None:
        return [None] * n_images
    if name == "flow" and _lists_batches(values, n_images):
        text = f"must be one batch, or a pair (forward, backward), got a list of {len(values)}"
        raise InputError(f"{text}; of the list that RAFT returns, pass the last entry", parameter=name)
    n_dims = {"extra": (4, 3), "flow": (4,), "neighbors": (4,), "pixel_features": (4,)}.get(name, (3, 4))
    is_array = isinstance(values, np.ndarray | Tensor)
    if len(values) != n_images or (is_array and values.ndim not in n_dims):
        found = tuple(values.shape) if is_array else f"{len(values)} entries"
        raise InputError(
            f"of a batch must have {n_dims[0]} dimensions and one entry for each of the {n_images} images, "
            f"got {found}",
            parameter=name,
        )
    return values


def _lists_batches(flow: Any, n_images: int) -> bool:
    """Return True if flow is a list of whole batches, and not a list with an entry for each image."""
    if not isinstance(flow, list) or len(flow) == n_images == 1:
        return False
    return any(getattr(each, "shape", ())[:-3] == (n_images,) for each in flow)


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
            is_channels_first = len(pixels) <= _MAX_CHANNELS
        else:  # The fourth band of an array (4, H, W), as rasterio reads it, is usually not alpha.
            is_channels_first = len(pixels) in (1, 3) and pixels.shape[2] > _MAX_CHANNELS
        if is_channels_first and len(pixels) in (2, 4) and pixels.size and not is_opaque(pixels[-1]):
            raise InputError(
                f"has the shape {pixels.shape}; pass depth or other channels as `extra`, and a batch of gray "
                f"images as (B, 1, H, W); if its last channel is alpha, pass an array (H, W, {len(pixels)})"
            )
        if is_channels_first:
            pixels = np.moveaxis(pixels, 0, -1)
    if pixels.size == 0 or pixels.ndim != 3 or pixels.shape[2] > _MAX_CHANNELS:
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


def as_array(values: Array) -> np.ndarray:
    """Return an array as it is, and a tensor as an array on the CPU."""
    if not isinstance(values, Tensor):
        return np.asanyarray(values)
    values = values.detach().cpu()
    return (values.float() if values.dtype == torch.bfloat16 else values).numpy()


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


def is_opaque(alpha: np.ndarray) -> bool:
    """Return True if all values of a channel are the alpha of an opaque pixel, up to rounding."""
    low, high = float(alpha.min()), float(alpha.max())
    return any(max(opaque - low, high - opaque) <= _ALPHA_ROUNDING * opaque for opaque in _OPAQUE_VALUES)
