"""Layers and resampling operations that the networks share."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.modules.module import _global_forward_hooks, _global_forward_pre_hooks

from lib.networks.inputs import Window
from lib.runtime.device import to_device, without_autocast

N_BASE_CHANNELS = 5  # L, a, b, y, x: see lib/networks/inputs.py
VECTOR_LENGTH = 8  # float32 numbers that a CPU with AVX2 computes at once

# These weights of L, a, b, y and x were chosen on training images of BSDS500. Objects differ more reliably
# in chroma than in lightness, which shading also changes.
_SHORTCUT_SCALES = (2.5, 6.0, 6.0, 1.1, 1.1)


class ConvBlock(nn.Sequential):
    """Convolution, batch norm and ReLU. In inference, a plain batch norm is folded into the convolution."""

    def __init__(
        self,
        n_in_channels: int,
        n_out_channels: int,
        padding_mode: str = "zeros",
        *,
        kernel_size: int = 3,
        stride: int = 1,
        with_relu: bool = True,
    ) -> None:
        super().__init__(
            nn.Conv2d(
                n_in_channels,
                n_out_channels,
                kernel_size,
                stride,
                padding=kernel_size // 2,
                bias=False,
                padding_mode=padding_mode,
            ),
            nn.BatchNorm2d(n_out_channels),
            nn.ReLU() if with_relu else nn.Identity(),  # A ReLU in place would break backward hooks.
        )

    def forward(self, x: Tensor) -> Tensor:
        if self.training or torch.is_grad_enabled() or not self._can_fold():
            return super().forward(x)
        conv, norm, activation = self
        # The result is not cached, because some optimizers change the parameters without leaving a trace.
        factor = norm.weight * torch.rsqrt(norm.running_var + norm.eps)
        bias = torch.addcmul(norm.bias, factor, norm.running_mean, value=-1)
        weight = factor[:, None, None, None] * conv.weight
        x = conv._conv_forward(x, weight, bias)
        return x.relu_() if is_plain(activation, nn.ReLU) else activation(x)

    def _can_fold(self) -> bool:
        """Return True if one convolution can replace the first two modules, which a user may have changed."""
        if len(self) != 3:
            return False
        conv, norm, _ = self
        if not (is_plain(conv, nn.Conv2d) and is_plain(norm, nn.BatchNorm2d, nn.SyncBatchNorm)):
            return False
        return conv.bias is None and norm.affine and norm.running_var is not None and not norm.training


def is_plain(module: nn.Module, *classes: type[nn.Module]) -> bool:
    """Return True if a module has exactly one of the classes, and no hook or patch changes its call.

    Only then may a network compute with the weights of the module instead of calling it.
    """
    hooks = [module._forward_pre_hooks, module._forward_hooks]
    hooks += [module._backward_pre_hooks, module._backward_hooks]
    hooks += [_global_forward_pre_hooks, _global_forward_hooks]
    return type(module) in classes and "forward" not in module.__dict__ and not any(hooks)


def is_plain_convolution(layers: nn.Sequential) -> bool:
    """Return True if some layers are a single plain convolution with a bias; see `is_plain`."""
    is_single = is_plain(layers, nn.Sequential) and len(layers) == 1
    return is_single and is_plain(layers[0], nn.Conv2d) and layers[0].bias is not None


def initial_shortcut(n_features: int) -> Tensor:
    """Return the linear map (n_features, 5) from [L, a, b, y, x] to the features of an untrained network.

    It is a scaled identity, so training starts from a tuned SLIC instead of from blurred assignments.
    """
    return torch.eye(n_features, N_BASE_CHANNELS) * torch.tensor(_SHORTCUT_SCALES)


def apply_shortcut(x: Tensor, shortcut: Tensor) -> Tensor:
    """Apply a linear map (C, 5) to each pixel of the input channels (B, 5, H, W)."""
    with without_autocast(x.device):  # bfloat16 cannot resolve large positions.
        return F.conv2d(x, shortcut[:, :, None, None])


def per_channel(values: Sequence[float], like: Tensor) -> Tensor:
    """Return constants as a tensor (C, 1, 1). A buffer outside the state dict would be lost by `to_empty`."""
    return to_device(torch.tensor(values, dtype=like.dtype, device="cpu")[:, None, None], like.device)


def resize_like(scale: Tensor, x: Tensor, window: Window | None) -> Tensor:
    """Resize a coarser scale bilinearly to the size of `x`; in a window, as the whole image would be."""
    n_rows, n_scale_rows = x.shape[2], scale.shape[2]
    if window is not None and n_scale_rows < n_rows:
        top, image_height = window
        factor = round(n_rows / n_scale_rows)
        n_image_rows = -(-image_height // factor)  # rows of this scale in the whole image
        row = torch.arange(top, top + n_rows, device=x.device)
        position = ((row + 0.5) * (n_image_rows / image_height) - 0.5).clamp(min=0)
        upper = position.floor().long()
        fraction = (position - upper).to(scale.dtype)[:, None]
        first, last = top // factor, n_scale_rows - 1
        above = scale.index_select(2, (upper - first).clamp(0, last))
        below = scale.index_select(2, (upper + 1 - first).clamp(0, last))
        scale = torch.lerp(above, below, fraction)
    if scale.shape[2:] == x.shape[2:]:
        return scale
    return F.interpolate(scale, size=x.shape[2:], mode="bilinear", align_corners=False)


def upsample_cropped(scale: Tensor, like: Tensor, factor: float = 2) -> Tensor:
    """Upsample by exactly `factor`, and crop to `like`. Stretching to an odd size would shift the map."""
    return crop_to(F.interpolate(scale, scale_factor=factor, mode="bilinear"), *like.shape[2:])


def crop_to(x: Tensor, height: int, width: int) -> Tensor:
    """Return the top left part of maps (B, C, H, W)."""
    if torch.compiler.is_compiling():  # The strides of a slice would tie an exported graph to one parity.
        rows, cols = torch.arange(height, device=x.device), torch.arange(width, device=x.device)
        return x.index_select(2, rows).index_select(3, cols)
    return x[:, :, :height, :width]


def pad_to_multiple(x: Tensor, multiple: int) -> Tensor:
    """Pad maps (B, C, H, W) by reflection at the bottom and the right, until both sides are multiples.

    Strided convolutions were trained on such sizes. At others, their last window covers more zero padding,
    which they take for an edge. Unlike `F.pad`, indexing also works for the smallest maps, and in an export.
    """
    pixels = x.movedim(1, -1)  # The result is in channels-last memory.
    for dim, length in enumerate(x.shape[2:], 1):
        if torch.compiler.is_compiling() or length % multiple:
            idx = torch.arange((length + multiple - 1) // multiple * multiple, device=x.device)
            pixels = pixels.index_select(dim, (length - 1 - (length - 1 - idx).abs()).clamp(min=0))
    return pixels.movedim(-1, 1)


def without_position(channels: Tensor) -> Tensor:
    """Return a copy of channels (B, 5 + n_extra_channels, H, W) with the position set to zero."""
    channels = channels.clone()  # unlike a concatenation, keeps the channels-last memory format
    channels[:, N_BASE_CHANNELS - 2 : N_BASE_CHANNELS] = 0
    return channels


def append_features(features: Tensor, *others: Tensor | None) -> Tensor:
    """Append the channels of any maps that exist to features (B, C, H, W), in channels-last memory."""
    parts = [each.movedim(1, -1) for each in (features, *others) if each is not None]
    if len(parts) > 1:  # Along the last axis, the result needs no second copy.
        return torch.cat(parts, dim=-1).movedim(-1, 1)
    return features.contiguous(memory_format=torch.channels_last)
