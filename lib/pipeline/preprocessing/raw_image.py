"""An image with its values as they were stored, before anything is scaled or rounded."""

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np


class Contrast(NamedTuple):
    """Statistics of the valid values of an image or of one band, in the stored units.

    A margin is a constant area far from the other values, which form the scene. Only `low` and `high`
    include margins.
    """

    low: float  # Only isolated pixels lie below `low` or above `high`.
    high: float
    scene_low: float  # These two are the same range for the scene.
    scene_high: float
    bulk_low: float  # These two are the range of all but a few percent of the values.
    bulk_high: float
    lower_quartile: float
    noise: float  # standard deviation, estimated from adjacent pixels
    amplitude: float  # height of the fainter edges; inf if there are no edges
    faint_low: float  # These two enclose the faint edges of the darker or the brighter part.
    faint_high: float
    rounding: float  # smallest step between two values; inf if it was not measured


@dataclass(frozen=True, eq=False)
class RawImage:
    """Gray values or colors in their own precision, with what `scale_image` must know about them."""

    colors: np.ndarray  # (H, W, 1) or (H, W, 3), integers or floats
    has_data: np.ndarray | None = None  # (H, W), bool: False for nodata and NaN; None if all pixels have data
    opacity: np.ndarray | None = None  # (H, W), float32, 0 to 1: the alpha channel
    white: float | None = None  # the largest possible value, if the data type or the header states it
    is_inverted: bool = False  # True if 0 is white
    has_separate_bands: bool = False  # True if the channels are stains or spectral bands, and not colors
    name: str = "the image"  # for messages
    # The contrast of the video or the large image that this image is a part of. By default, it has its own.
    contrast: tuple[Contrast, ...] | None = None

    @property
    def shape(self) -> tuple[int, int]:
        """Height and width."""
        return self.colors.shape[0], self.colors.shape[1]

    @property
    def is_displayable(self) -> bool:
        """True for 8 bits and for an array of floats in [0, 1], whose values results can show as they are."""
        return self.white == (1 if self.colors.dtype.kind == "f" else 255)

    def find_valid(self, mask: np.ndarray | None = None) -> np.ndarray | None:
        """Return the pixels that have data, are not transparent and lie in a `mask`; None stands for all."""
        is_opaque = None if self.opacity is None else self.opacity > 0
        conditions = [each for each in (self.has_data, is_opaque, mask) if each is not None]
        return np.logical_and.reduce(conditions) if conditions else None

    def without_holes(self) -> RawImage:
        """Return the image with its nodata pixels transparent, so that they are segmented too."""
        if self.has_data is None:
            return self
        opacity = np.where(self.has_data, 1 if self.opacity is None else self.opacity, 0)
        return replace(self, has_data=None, opacity=opacity.astype(np.float32))

    def __getitem__(self, window: tuple[slice, slice]) -> RawImage:
        """Return a view of a part of the image."""
        arrays = {"colors": self.colors, "has_data": self.has_data, "opacity": self.opacity}
        parts: dict[str, Any] = {
            name: values[window] for name, values in arrays.items() if values is not None
        }
        return replace(self, **parts)
