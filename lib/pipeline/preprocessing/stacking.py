"""Validate the inputs of a batch, split them into images, and stack prepared images again."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.arrays import Array, as_array, convert, stack, take
from lib.pipeline.preprocessing.image import MAX_CHANNELS, Neighbors, Picture, is_opaque
from lib.pipeline.preprocessing.resampling import has_aspect_ratio
from lib.runtime.errors import InputError

# The `image` and the other given arguments of a batch. Each has an entry per image, or is a pair of such.
type Batch = dict[str, Any]

_PAIRS = ("flow", "neighbors")


def check_batch(images: Array, **maps: Any) -> Batch:
    """Validate the layout of images (B, C, H, W) and of their `maps`, and drop the maps that are None.

    `extra` is (B, C, H, W) or (B, H, W). `flow` is (B, 2, H, W) or (B, H, W, 2), or a pair of such
    arrays. `neighbors` is a pair of batches. Other maps are (B, H, W) or (B, 1, H, W). Each may also be a
    list with one entry, or None, for each image.
    """
    expected = f"a batch must have the shape (B, 3, H, W) or (B, 1, H, W), got {tuple(images.shape)}"
    if len(images) == 0:
        raise InputError(expected)
    if images.shape[1] > MAX_CHANNELS and images.shape[3] <= MAX_CHANNELS:
        raise InputError(f"{expected}; move its channels to the second axis")
    has_opaque_alpha = images.shape[1] in (2, 4) and is_opaque(images[:, -1])
    if images.shape[1] not in (1, 3) and not has_opaque_alpha:
        raise InputError(
            f"{expected}; pass depth or other channels as `extra`, and an alpha channel as `mask`"
        )
    if isinstance(maps.get("neighbors"), list):
        maps["neighbors"] = tuple(maps["neighbors"])
    if _lists_batches(maps.get("flow"), len(images)) and len(maps["flow"]) == 2:
        maps["flow"] = tuple(maps["flow"])  # A `DataLoader` turns a pair into a list.
    for name, values in maps.items():
        for each in values if _is_pair(name, values) else [values]:
            split_map(name, each, len(images))
    _check_channels_first(maps.get("extra"), tuple(images.shape[2:]))
    return {"image": images, **{name: values for name, values in maps.items() if values is not None}}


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


def _check_channels_first(extra: Any, shape: tuple[int, int]) -> None:
    """Raise an InputError if the extra channels of a batch fit the images (H, W) only as channels-last."""
    for each in () if extra is None else extra[:1] if isinstance(extra, Array) else extra:
        size = tuple(getattr(each, "shape", ()))
        if len(size) == 3 and has_aspect_ratio(size[:2], shape) and not has_aspect_ratio(size[1:], shape):
            text = f"of a batch must be (B, C, H, W) or (B, H, W), but each image has {size}"
            raise InputError(f"{text}; move its channels to the second axis", parameter="extra")


def _is_pair(name: str, values: Any) -> bool:
    return name in _PAIRS and isinstance(values, tuple)


def select_images(batch: Batch, indices: slice | list[int]) -> Batch:
    """Return a part of a batch. Its tensors stay on their device."""

    def select(name: str, values: Any) -> Any:
        if _is_pair(name, values):
            return tuple(None if each is None else select(name, each) for each in values)
        if isinstance(indices, slice):
            return values[indices]
        if isinstance(values, Array):
            return take(values, convert(np.array(indices), values))
        return [values[idx] for idx in indices]

    return {name: select(name, values) for name, values in batch.items()}


def split_batch(batch: Batch) -> list[dict[str, Any]]:
    """Return the `image` (H, W, C) and the maps of each image. Each tensor takes one transfer to the host."""

    def split(name: str, values: Any) -> Sequence[Any]:
        if _is_pair(name, values):
            return list(zip(*(split(name, each) for each in values), strict=True))
        entries = split_map(
            name, as_array(values) if isinstance(values, Tensor) else values, len(batch["image"])
        )
        if name not in ("image", "extra"):
            return entries
        return [as_array(each).transpose(1, 2, 0) if np.ndim(each) == 3 else each for each in entries]

    columns = [split(name, values) for name, values in batch.items()]
    return [dict(zip(batch, row, strict=True)) for row in zip(*columns, strict=True)]


def group_pictures(pictures: Sequence[Picture]) -> list[list[int]]:
    """Return the indices of images that can be stacked. An image with a mask or constraints stays alone."""
    groups = defaultdict(list)
    for idx, picture in enumerate(pictures):
        n_channels = None if picture.extra is None else picture.extra.shape[-1]
        layout = picture.shape, picture.array.itemsize, n_channels, picture.repetition, picture.flow is None
        groups[layout if picture.is_plain else idx].append(idx)
    return list(groups.values())


def stack_pictures(pictures: Sequence[Picture], device: torch.device | None = None) -> Picture:
    """Stack a group of `group_pictures` as arrays, or as tensors on a `device`."""

    def join(maps: Sequence[Array | None]) -> Array | None:
        filler = next((each for each in maps if each is not None), None)
        return None if filler is None else stack([filler if each is None else each for each in maps], device)

    array = join([each.array for each in pictures])
    shown = [each.array if each.shown is None else each.shown for each in pictures]
    is_scaled = any(pixels is not each.array for pixels, each in zip(shown, pictures, strict=True))
    exists = np.array([[frame is not None for frame in each.neighbors] for each in pictures])
    return Picture(
        array,
        extra=join([each.extra for each in pictures]),
        flow=join([each.flow for each in pictures]),
        repetition=pictures[0].repetition,
        shown=join(shown) if is_scaled else None,
        neighbors=Neighbors(*map(join, zip(*(each.neighbors for each in pictures), strict=True))),
        has_neighbors=convert(exists, array) if exists.any() else None,
    )
