"""The feature network of the default model."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.inputs import Window
from lib.networks.layers import (
    VECTOR_LENGTH,
    ConvBlock,
    append_features,
    apply_shortcut,
    initial_shortcut,
    is_plain_convolution,
    per_channel,
    upsample_cropped,
    without_position,
)
from lib.networks.registry import ARCHITECTURES


class UNetExtractor(nn.Module):
    """Compute per-pixel features with a small U-Net, whose wide convolutions run at coarser scales.

    The convolutions take only the colors as input. The position enters through a linear shortcut from the
    input to the features, which stays fixed in training. It is a scaled identity, unless it is fitted to a
    teacher. The input channels follow the learned features. For the parameters, see `SSNModel`.
    """

    MID_GRAY = 13.0  # L = 50 at the default color scale; zero padding then adds gray instead of black
    GAIN = 8.0  # Features span tens of units, which the output weights would take many steps to reach.

    def __init__(
        self,
        n_out_features: int,
        n_mid_channels: int,
        *,
        sees_position: bool = True,
        padding_mode: str = "zeros",
    ) -> None:
        super().__init__()
        self.sees_position = sees_position
        narrow, wide = n_mid_channels, 2 * n_mid_channels
        self.fine = ConvBlock(3, narrow, padding_mode)
        self.middle = nn.Sequential(
            ConvBlock(narrow, wide, padding_mode, stride=2), ConvBlock(wide, wide, padding_mode)
        )
        self.coarse = nn.Sequential(
            ConvBlock(wide, wide, padding_mode, stride=2), ConvBlock(wide, wide, padding_mode)
        )
        self.lateral = nn.Conv2d(wide, wide, 1)
        self.up = ConvBlock(wide, narrow, padding_mode, with_relu=False)
        self.output_conv = nn.Sequential(
            nn.Conv2d(narrow, n_out_features, 3, padding=1, padding_mode=padding_mode)
        )
        self.register_buffer("shortcut", initial_shortcut(n_out_features))

    def forward(self, x: Tensor, window: Window | None = None) -> Tensor:
        """Map (B, 5, H, W) to (B, n_out_features + 5, H, W). A `window` must start at a multiple of 4."""
        fine = self.fine(x[:, :3] - per_channel([self.MID_GRAY, 0, 0], x))
        middle = self.middle(fine)
        middle = middle + upsample_cropped(self.lateral(self.coarse(middle)), middle)
        fine = (fine + upsample_cropped(self.up(middle), fine)).relu_()

        n_features = len(self.shortcut)
        n_zeros = -n_features % VECTOR_LENGTH  # Zero filters pad the output to the vector length.

        def pad(weight: Tensor) -> Tensor:
            return torch.cat([weight, weight.new_zeros(n_zeros, *weight.shape[1:])])

        if is_plain_convolution(self.output_conv):
            conv = self.output_conv[0]
            learned = conv._conv_forward(fine, pad(self.GAIN * conv.weight), pad(self.GAIN * conv.bias))
        else:
            learned = F.pad(self.GAIN * self.output_conv(fine), (0, 0, 0, 0, 0, n_zeros))
        shortcut = self.shortcut if self.sees_position else without_position(self.shortcut)
        learned = apply_shortcut(x, pad(shortcut)).add_(learned)
        return append_features(learned[:, :n_features], x)


ARCHITECTURES["unet"] = lambda model: UNetExtractor(
    model.n_learned_features,
    model.n_mid_channels,
    sees_position=model.sees_position,
    padding_mode=model.padding_mode,
)
