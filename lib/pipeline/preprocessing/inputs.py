"""The input of an image as it was read or given, and its conversion for the networks.

A pixel is valid unless it is nodata, NaN, fully transparent or outside the mask. Invalid pixels affect
neither the scaling, nor the extra channels, nor any measurement. There are two exceptions. Transparent
pixels, and the nodata of video frames, are segmented as white instead of getting the label -1. The networks
of a full-resolution model take the pixels outside a mask as context.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.flow import Flow, FrameFlow
from lib.pipeline.preprocessing.image import NO_NEIGHBORS, Focus, Picture, drop_leading_axes
from lib.pipeline.preprocessing.masks import fill_invalid
from lib.pipeline.preprocessing.points import check_points
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange, scale_image, scale_like, show_image
from lib.runtime.errors import InputError


@dataclass(frozen=True, eq=False)
class Inputs:
    """An image, or a region of one, before anything is scaled. See `Segmenter.__call__` for the fields."""

    image: RawImage
    mask: Array | None = None
    extra: Array | None = None
    flow: Flow | None = None
    within: Array | None = None
    focus: Focus | None = None
    value_range: ValueRange | None = None
    bands: Mapping[int, np.ndarray] = field(default_factory=dict)  # all stored bands, if they were requested

    @cached_property
    def inside(self) -> np.ndarray | None:
        """The pixels that get a label, (H, W) bool; None stands for all."""
        if self.mask is None:
            return self.image.has_data
        mask = np.nan_to_num(np.ma.filled(_check_map("mask", self.mask, self.image.colors), 0)) != 0
        return mask if self.image.has_data is None else mask & self.image.has_data

    @cached_property
    def valid(self) -> np.ndarray | None:
        """The pixels whose values count, which are `inside` and not transparent; None stands for all."""
        return self.image.find_valid(self.inside)

    def blank(self, values: np.ndarray) -> np.ndarray:
        """Return float channels (H, W, C) with NaN at the invalid pixels."""
        return values if self.valid is None else np.where(self.valid[..., None], values, np.nan)

    def to_picture(self, *, hides_outside: bool = True) -> Picture:
        """Validate the constraints and scale the colors: the part of `Segmenter.prepare` without a model."""
        image, within = self.image, self.within
        if within is not None:
            within = _check_map("map of the objects", within, image.colors)
            if within.dtype.kind not in "biu":
                raise InputError(f"must be a map of integers, got {within.dtype}", parameter="within")
        focus, points = (None, None) if self.focus is None else _check_focus(self.focus, image.colors)
        scaled = scale_image(image, self.inside, self.value_range)
        shown = show_image(image) if image.is_displayable and self.value_range is None else scaled
        adjacent = self.flow.neighbors if isinstance(self.flow, FrameFlow) else NO_NEIGHBORS
        neighbors = adjacent.map(lambda frame: scale_like(image, frame, self.inside, self.value_range))
        if hides_outside:
            scaled = fill_invalid(scaled, self.inside)
            neighbors = neighbors.map(lambda frame: fill_invalid(frame, self.inside))
        return Picture(
            scaled,
            mask=self.inside,
            within=within,
            focus=focus,
            points=points,
            shown=shown,
            neighbors=neighbors,
        )


def _check_map(name: str, values: Array, image: np.ndarray) -> np.ndarray:
    """Return a map (H, W) of an image as an array."""
    values = drop_leading_axes(as_array(values), 2)
    if values.shape != image.shape[:2]:
        raise InputError(f"the {name} is {values.shape}, but the image is {image.shape[:2]}")
    return values


def _check_focus(focus: Focus, image: np.ndarray) -> tuple[np.ndarray | None, np.ndarray | None]:
    """Return either a map (H, W) from 0 to 1, or points (N, 2); the other one is None."""
    if not isinstance(focus, Sequence):
        focus = as_array(focus)
    if isinstance(focus, Sequence) or (focus.shape != image.shape[:2] and focus.shape[-1:] <= (3,)):
        return None, check_points(focus, image.shape[:2], parameter="focus")
    weights = _check_map("map of the focus", focus, image).astype(np.float32)
    weights = np.nan_to_num(weights, posinf=0, neginf=0).clip(0)
    if not weights.any():
        raise InputError("the map has no bright pixel", parameter="focus")
    return weights / weights.max(), None
