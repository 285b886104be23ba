"""The network that fuses extra channels with a frozen base model, or adapts that model to a domain."""

from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.detector import ContourNetwork
from lib.networks.layers import ConvBlock, append_features, upsample_cropped
from lib.networks.registry import register_architecture

N_FLOW_DESCRIPTORS = 6  # the forward and the backward vector, and their lengths
N_WARPING_DESCRIPTORS = 9  # precede the descriptors of flow, if a model takes the adjacent frames
N_CHANNEL_DESCRIPTORS = 5  # for each scalar channel: its integrated steps, its normal, and the step strength

INPUT_STRIDES = (1, 1, 1, 4, 8, 16)  # of the fields of `FusionInputs`


class FusionInputs(NamedTuple):
    """The maps that every fusion network takes, in the order of its arguments."""

    descriptors: Tensor  # (B, n_descriptors, H, W): of the extra channels
    features: Tensor  # (B, n_base_features + 3, H, W): learned features and scaled colors of the base model
    rgb_contours: Tensor  # (B, 1, H, W): boundary map of the detector
    resnet_4: Tensor  # (B, C, H / 4, W / 4): features of the detector's backbone
    resnet_8: Tensor
    resnet_16: Tensor

    @property
    def pyramid(self) -> list[Tensor]:
        """The features of the backbone, from fine to coarse."""
        return [self.resnet_4, self.resnet_8, self.resnet_16]


@register_architecture("unet", is_fusion=True)
class FusionNetwork(nn.Module):
    """Predict an embedding and a boundary logit for each pixel, from extra channels and frozen RGB features.

    It is a small U-Net, whose encoder also receives the ResNet features of the boundary detector. Its last
    layers combine that context with the inputs at full resolution, which place the boundaries.

    Parameters
    ----------
    n_descriptors : int
        Number of unit-free descriptors of the extra channels; see `lib.pipeline.encoding.descriptors`.
    n_base_features : int
        Number of learned features of the base model.
    n_features : int
        Dimension of the embedding.
    """

    WIDTHS = (16, 24, 32, 48, 64)  # channels at strides of 2 to 32
    N_RESNET_CHANNELS = ContourNetwork.N_STAGE_CHANNELS[1:]  # at strides of 4 to 16
    N_DETAILS = 12  # channels that the base features are projected to
    DETAIL_SIZE = 16  # pixels over which the mean is removed from those channels
    FEATURE_SCALE = 8.0  # typical contrast of a base feature across a boundary

    def __init__(self, n_descriptors: int, n_base_features: int, n_features: int) -> None:
        super().__init__()
        first, *coarser = self.WIDTHS
        n_inputs = n_descriptors + self.N_DETAILS + 4  # with three colors and the RGB boundary map
        self.project = nn.Conv2d(n_base_features + 3, self.N_DETAILS, 1, bias=False)
        self.first = ConvBlock(n_inputs, first)
        self.down = nn.ModuleList(ConvBlock(fine, coarse, stride=2) for fine, coarse in pairwise(self.WIDTHS))
        self.side = nn.ModuleList(
            ConvBlock(n_channels, width, kernel_size=1, with_relu=False)
            for n_channels, width in zip(self.N_RESNET_CHANNELS, coarser, strict=False)
        )
        self.mix = nn.ModuleList(ConvBlock(width, width) for width in coarser)
        self.lateral = nn.ModuleList(nn.Conv2d(coarse, fine, 1) for fine, coarse in pairwise(self.WIDTHS))
        self.up = nn.ModuleList(ConvBlock(width, width) for width in self.WIDTHS[:-1])
        self.from_pixels = nn.Conv2d(n_inputs, first, 1)
        self.from_context = nn.Conv2d(first, first, 1)
        self.output_conv = nn.Conv2d(first, n_features + 1, 3, padding=1)
        with torch.no_grad():  # An untrained network changes the superpixels little.
            self.output_conv.weight *= 0.3
            self.output_conv.bias[-1] = -4

    def forward(self, descriptors: Tensor, features: Tensor, contours: Tensor, *pyramid: Tensor) -> Tensor:
        """Return the embedding, followed by the boundary logit, (B, n_features + 1, H, W).

        `features` holds the learned features and the scaled colors of the base model, and `contours` is its
        boundary map. Both have the size of `descriptors`. `pyramid` holds the ResNet features.
        """
        # The base features change linearly with the position. Removing their local mean removes that trend.
        # Without `count_include_pad=False`, ONNX Runtime 1.20 to 1.24 average partial windows wrongly.
        details = self.project(features) / self.FEATURE_SCALE
        means = F.avg_pool2d(details, self.DETAIL_SIZE, ceil_mode=True, count_include_pad=False)
        details = details - upsample_cropped(means, details, self.DETAIL_SIZE)
        colors = features[:, -3:] / self.FEATURE_SCALE
        pixels = append_features(descriptors, details, colors, 3 * contours)

        x = self.first(F.avg_pool2d(pixels, 2, ceil_mode=True, count_include_pad=False))
        skips = []
        for level, (down, mix) in enumerate(zip(self.down, self.mix, strict=True)):
            skips.append(x)
            x = down(x)
            if level < len(pyramid):
                x = x + self.side[level](pyramid[level])
            x = mix(x)
        for skip, lateral, up in reversed(list(zip(skips, self.lateral, self.up, strict=True))):
            x = up(skip + upsample_cropped(lateral(x), skip))
        x = self.from_pixels(pixels).add_(upsample_cropped(self.from_context(x), pixels))
        return self.output_conv(x.relu_())


def count_descriptors(n_channels: int, *, is_flow: bool, with_neighbors: bool = False) -> int:
    """Return the number of descriptors per pixel that a composite model takes for its extra channels."""
    if is_flow:
        return N_FLOW_DESCRIPTORS + (N_WARPING_DESCRIPTORS if with_neighbors else 0)
    return n_channels * N_CHANNEL_DESCRIPTORS


def make_blank_inputs(n_descriptors: int, n_base_features: int, size: int = 64) -> list[Tensor]:
    """Return zeros on the CPU, in the shapes of the inputs of a fusion network for one square image."""
    n_channels = n_descriptors, n_base_features + 3, 1, *FusionNetwork.N_RESNET_CHANNELS
    return [
        torch.zeros(1, n, size // stride, size // stride, device="cpu")
        for n, stride in zip(n_channels, INPUT_STRIDES, strict=True)
    ]


@torch.no_grad()
def copy_with_new_inputs(network: nn.Module, source: nn.Module) -> None:
    """Copy the weights of a fusion network that takes no descriptors, so that `network` has the same output.

    In each layer that takes or passes on the descriptors, they must be the first channels. The other output
    channels get zero weights for them. The descriptors' own channels, as in a batch norm of the input, keep
    their initial values, so that they can still learn.
    """
    theirs = source.state_dict()
    for name, weight in network.state_dict().items():
        n_added = (new - old for new, old in zip(weight.shape, theirs[name].shape, strict=True))
        known = tuple(slice(n, None) for n in n_added)
        weight[known[:1]] = 0
        weight[known] = theirs[name]
