"""The feature network of the paper, which the pretrained `base` uses."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.hyperparameters import N_MID_CHANNELS
from lib.networks.inputs import Window
from lib.networks.layers import (
    N_BASE_CHANNELS,
    VECTOR_LENGTH,
    ConvBlock,
    initial_shortcut,
    is_plain,
    is_plain_convolution,
    resize_like,
    without_position,
)
from lib.networks.registry import ARCHITECTURES
from lib.runtime.device import to_device, without_autocast


class FeatureExtractor(nn.Module):
    """Compute per-pixel features from three scales of convolutions.

    This is the network of the paper, with `n_mid_channels` hidden channels. With `concat_input`, the input
    channels follow the learned features. With `resizes_last`, the output convolution is applied to each scale
    before upsampling, which is faster. The same weights work either way, but the features differ by 1 %.
    A hook or an adapter on that convolution selects the order of the paper. For `sees_position` and
    `padding_mode`, see `SSNModel`.
    """

    def __init__(
        self,
        n_in_channels: int,
        n_out_features: int,
        n_mid_channels: int = N_MID_CHANNELS,
        *,
        concat_input: bool = True,
        sees_position: bool = True,
        padding_mode: str = "zeros",
        resizes_last: bool = False,
    ) -> None:
        super().__init__()
        self.concat_input = concat_input
        self.sees_position = sees_position
        self.resizes_last = resizes_last
        self.scale1 = nn.Sequential(
            ConvBlock(n_in_channels, n_mid_channels, padding_mode),
            ConvBlock(n_mid_channels, n_mid_channels, padding_mode),
        )
        self.scale2 = nn.Sequential(
            nn.MaxPool2d(3, stride=2, padding=1),
            ConvBlock(n_mid_channels, n_mid_channels, padding_mode),
            ConvBlock(n_mid_channels, n_mid_channels, padding_mode),
        )
        self.scale3 = nn.Sequential(
            nn.MaxPool2d(3, stride=2, padding=1),
            ConvBlock(n_mid_channels, n_mid_channels, padding_mode),
            ConvBlock(n_mid_channels, n_mid_channels, padding_mode),
        )
        n_concatenated = n_in_channels + len(self.scales) * n_mid_channels
        self.output_conv = nn.Sequential(
            nn.Conv2d(n_concatenated, n_out_features, 3, padding=1, padding_mode=padding_mode)
        )

    @property
    def scales(self) -> list[nn.Sequential]:
        """The modules `scale1`, `scale2` and so on. Each takes the output of the previous one."""
        return [module for name, module in self.named_children() if name.startswith("scale")]

    @torch.no_grad()
    def start_from_shortcut(self) -> None:
        """Make the output convolution apply `initial_shortcut` to the five input channels.

        Unlike the shortcut of the U-Net, these weights are trained with the others.
        """
        weight = self.output_conv[0].weight[:, :N_BASE_CHANNELS]
        weight.copy_(F.pad(initial_shortcut(len(weight))[:, :, None, None], (1, 1, 1, 1)))

    def forward(self, x: Tensor, window: Window | None = None) -> Tensor:
        """Map (B, n_in_channels, H, W) to (B, n_out_features [+ n_in_channels], H, W), float dtype of `x`.

        With a `window`, `x` is a horizontal strip of a larger image. Rows that are far enough from the ends
        of the strip get the same features as in the whole image.
        """
        learned = self._extract(x if self.sees_position else without_position(x), window)
        return torch.cat([learned, x], dim=1) if self.concat_input else learned

    def _extract(self, x: Tensor, window: Window | None) -> Tensor:
        """Return the learned features, at the size of `x`."""
        # The input stays in float32, because bfloat16 rounds positions of several hundred to integers.
        first, *coarser = self.scales
        is_split = is_plain(first, nn.Sequential)
        with without_autocast(x.device):
            fine = first[0](x) if is_split else first(x)
        scales = [first[1:](fine) if is_split else fine]
        for scale in coarser:
            scales.append(scale(scales[-1]))
        if not is_plain_convolution(self.output_conv):
            with without_autocast(x.device):
                return self.output_conv(torch.cat([x, *(resize_like(each, x, window) for each in scales)], 1))
        # The same convolution as a sum over the parts saves a third of the time. Zero filters pad the output
        # to the vector length of a CPU.
        conv = self.output_conv[0]
        n_filters = conv.out_channels
        n_zeros = -n_filters % VECTOR_LENGTH
        input_weight, *scale_weights = F.pad(conv.weight, (0, 0, 0, 0, 0, 0, 0, n_zeros)).split(
            [part.shape[1] for part in (x, *scales)], dim=1
        )
        with without_autocast(x.device):
            learned = conv._conv_forward(x, input_weight, F.pad(conv.bias, (0, n_zeros)))
        if self.resizes_last:
            learned += self._convolve_scales(scales, scale_weights, window)
        else:
            for scale, weight in zip(scales, scale_weights, strict=True):
                learned += conv._conv_forward(resize_like(scale, x, window), weight, None)
        return learned[:, :n_filters]

    def _convolve_scales(self, scales: list[Tensor], weights: list[Tensor], window: Window | None) -> Tensor:
        """Convolve each scale at its own size, and add the coarser ones to the finer ones.

        The neighbor of a pixel is 1 / `factor` of a coarse pixel away, so its kernel weight is split
        linearly between the two nearest coarse pixels.
        """
        total: Tensor | None = None
        for level in reversed(range(len(scales))):
            factor = 2**level
            near, far = 1 / factor, 1 - 1 / factor
            fractions = torch.tensor([[near, 0, 0], [far, 1, far], [0, 0, near]], device="cpu")
            fractions = to_device(fractions.to(weights[level].dtype), weights[level].device)
            weight = torch.einsum("ya,xb,ocab->ocyx", fractions, fractions, weights[level])
            output = self.output_conv[0]._conv_forward(scales[level], weight, None)
            if total is not None:
                output += resize_like(total, output, window and window.reduced(factor))
            total = output
        return total


ARCHITECTURES["ssn"] = lambda model: FeatureExtractor(
    N_BASE_CHANNELS,
    model.n_learned_features,
    model.n_mid_channels,
    sees_position=model.sees_position,
    padding_mode=model.padding_mode,
    resizes_last=model.resizes_last,
)
