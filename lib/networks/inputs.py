"""Build the scaled input channels of the networks, following Jampani et al., ECCV 2018."""

import copy
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from lib.hyperparameters import DEFAULT_COLOR_SCALE, DEFAULT_POS_SCALE
from lib.runtime.device import to_device
from lib.runtime.errors import InputError

# Conversion from linear sRGB to XYZ (IEC 61966-2-1 and CIE 15), rounded as in scikit-image. Each row is
# divided by its component of the D65 white point (2 degree observer).
_XYZ_FROM_RGB = (
    (0.412453 / 0.95047, 0.357580 / 0.95047, 0.180423 / 0.95047),
    (0.212671, 0.715160, 0.072169),
    (0.019334 / 1.08883, 0.119193 / 1.08883, 0.950227 / 1.08883),
)
_RGB_FROM_XYZ = np.linalg.inv(_XYZ_FROM_RGB).tolist()


class InputScales(NamedTuple):
    """Weights of the input channels (dimensionless), and the units of extra channels."""

    color_scale: float = DEFAULT_COLOR_SCALE
    pos_scale: float = DEFAULT_POS_SCALE
    extra_scale: float | None = None  # None for models without extra channels
    # Mean and standard deviation of each extra channel over the training images. They are None for channels
    # that are not standardized, such as optical flow in pixels.
    extra_mean: list[float] | None = None
    extra_std: list[float] | None = None
    extra_name: str | None = None  # names of the extra channels in order, such as "depth, thermal"
    extra_missing: float | None = None  # value that marks a missing measurement, in addition to NaN
    frame_gap: int | None = None  # that the optical flow spanned in training, if it was above 1


def resolve_inputs(model: nn.Module, scales: InputScales) -> nn.Module:
    """Return a model whose named or standardized channels are scalar, even if `takes_flow` was omitted."""
    if model.inputs.is_flow and (scales.extra_mean is not None or scales.extra_name is not None):
        model = copy.copy(model)  # It shares the weights of the caller's model.
        model.takes_flow = False
    return model


def check_channel_count(model: nn.Module, n_given: int) -> None:
    """Raise an InputError unless a composite model takes this many extra channels."""
    if n_given != model.inputs.n_channels:
        raise InputError(
            f"the model reads {model.inputs.n_channels} extra channels, but the image has {n_given}"
        )


def rgb_to_lab(image_rgb: Tensor) -> Tensor:
    """Convert sRGB images (..., 3, H, W), uint8 or floats in [0, 1], to CIELAB (D65).

    L lies in [0, 100], a and b roughly in [-128, 127]. For uint8, the result is within 1e-4 of the definition
    as scikit-image computes it in float64. The result is float32, unless the images are float64.
    """
    if image_rgb.dtype == torch.uint8:  # a lookup table avoids computing a power for every pixel
        table = _srgb_to_linear(torch.arange(256, dtype=torch.float32, device=image_rgb.device) / 255)
        linear = table.index_select(0, image_rgb.flatten().int()).view(image_rgb.shape)
    else:
        linear = _srgb_to_linear(image_rgb.to(torch.promote_types(image_rgb.dtype, torch.float32)))
    matrix = torch.tensor(_XYZ_FROM_RGB, dtype=linear.dtype, device="cpu")[..., None, None]
    matrix = to_device(matrix, linear.device)
    xyz = (matrix * linear.unsqueeze(-4)).sum(dim=-3)
    # This is 1.5 times faster than `pow`. Without the limit, the gradient of a black pixel would be NaN.
    roots = (xyz.clamp(min=0.008856).log() / 3).exp()
    fx, fy, fz = torch.where(xyz > 0.008856, roots, 7.787 * xyz + 16 / 116).unbind(-3)
    return torch.stack([116 * fy - 16, 500 * (fx - fy), 200 * (fy - fz)], dim=-3)


def lab_to_rgb(image_lab: Tensor) -> Tensor:
    """Convert CIELAB images (B, 3, H, W) to sRGB in [0, 1]; this is the inverse of `rgb_to_lab`."""
    lightness, a, b = image_lab.unbind(1)
    fy = (lightness + 16) / 116
    roots = torch.stack([fy + a / 500, fy, fy - b / 200], dim=1)
    xyz = torch.where(roots > 0.008856 ** (1 / 3), roots**3, (roots - 16 / 116) / 7.787)
    matrix = image_lab.new_tensor(_RGB_FROM_XYZ)[..., None, None]
    linear = (matrix * xyz[:, None]).sum(dim=2).clamp(0, 1)
    return torch.where(linear > 0.0031308, 1.055 * linear ** (1 / 2.4) - 0.055, 12.92 * linear)


def _srgb_to_linear(values: Tensor) -> Tensor:
    """Convert gamma-encoded sRGB values to linear intensities."""
    return torch.where(values > 0.04045, ((values.clamp(min=0) + 0.055) / 1.055) ** 2.4, values / 12.92)


def pixel_positions(like: Tensor, *, top: int = 0) -> Tensor:
    """Return the (row, column) coordinates of the pixels of a (B, C, H, W) tensor, shape (B, 2, H, W).

    The result has the dtype and device of `like`. Rows are numbered from `top`.
    """
    batch, _, height, width = like.shape
    y = torch.arange(top, top + height, dtype=like.dtype, device=like.device)
    x = torch.arange(width, dtype=like.dtype, device=like.device)
    yx = torch.stack(torch.meshgrid(y, x, indexing="ij"))
    return yx.expand(batch, -1, -1, -1)


def pixel_pos_scale(image_shape: Sequence[int], n_spixels: int, pos_scale: float) -> float:
    """Return the factor that converts pixel coordinates to the position channels of an (H, W) image.

    At any image size, a grid cell of the requested `n_spixels` spans about
    `pos_scale` * sqrt(longer side / shorter side).
    """
    return pos_scale * math.isqrt(n_spixels) / min(image_shape)


def largest_with_same_input(n_spixels: int) -> int:
    """Return the largest number of superpixels that gives the same network input as `n_spixels`."""
    return (math.isqrt(n_spixels) + 1) ** 2 - 1


class Window(NamedTuple):
    """A horizontal strip of a larger image, given by its first row and the height of the full image."""

    top: int
    image_height: int

    def reduced(self, factor: int) -> Window:
        """Return the same strip after downsampling the image by `factor`, which must divide `top`."""
        return Window(self.top // factor, -(-self.image_height // factor))


def model_input(
    model: nn.Module,
    image_lab: Tensor,
    n_spixels: int,
    scales: InputScales,
    *,
    extra: Tensor | None = None,
    window: Window | None = None,
) -> Tensor:
    """Stack the scaled channels [L, a, b, y, x, extra] that a model takes as input.

    Parameters
    ----------
    model : SSNModel, CompositeSSNModel or SSNPix
        Model on the same device as the images.
    image_lab : Tensor, shape (B, 3, H, W)
        CIELAB image: L in [0, 100], a and b roughly in [-128, 127].
    n_spixels : int
        Requested number of superpixels, which sets the position scale; see `pixel_pos_scale`.
    scales : InputScales
        Weights of the channels.
    extra : Tensor, shape (B, n_extra_channels, H, W), float32, optional
        Extra channels, such as optical flow or depth; ignored if the model takes none. A `FusionSSNModel`
        gets them separately. If `scales` has a mean, it replaces NaN and infinite values.
    window : Window, optional
        Position of the input within a larger image. By default, the input is the full image.

    Returns
    -------
    Tensor, shape (B, 5 + extra channels of the model, H, W)
        In channels-last format, in which convolutions are up to twice as fast.

    Raises
    ------
    InputError
        If the model takes extra channels, but their number differs or their scale is missing.
    """
    weight = next(model.parameters(), image_lab)
    top, height = window or (0, image_lab.shape[2])
    scale = pixel_pos_scale((height, image_lab.shape[3]), n_spixels, scales.pos_scale)
    channels = [scales.color_scale * image_lab, scale * pixel_positions(image_lab, top=top)]
    if model.inputs.n_channels and not (extra is None and model.inputs.is_described):
        check_channel_count(model, 0 if extra is None else extra.shape[1])
        assert extra is not None
        if scales.extra_scale is None:
            raise InputError("extra channels need a scale; see InputScales")
        if scales.extra_mean is not None:
            units = torch.tensor([scales.extra_mean, scales.extra_std], dtype=extra.dtype, device="cpu")
            mean, std = to_device(units[..., None, None], extra.device)
            extra = ((extra - mean) / std).nan_to_num(nan=0, posinf=0, neginf=0)
        channels.append(scales.extra_scale * extra)
    return torch.cat(channels, dim=1).to(weight.dtype, memory_format=torch.channels_last)
