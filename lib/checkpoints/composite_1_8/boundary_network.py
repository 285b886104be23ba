"""The boundary network that composites of versions 1.8 and 1.9 have for their extra channels."""

from itertools import pairwise

import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.layers import ConvBlock


class ExtraContourNetwork(nn.Module):
    """Predict object boundaries from extra channels, with a small U-Net [1]_.

    It takes `n_descriptors` unit-free descriptors, the RGB boundary map and the colors on a coarse grid; see
    `encoder.contour_network_input`. If it is built `with_foreground`, it also predicts which side of a
    boundary belongs to a moving object.

    References
    ----------
    .. [1] Ronneberger et al., "U-Net: Convolutional Networks for Biomedical Image Segmentation", MICCAI 2015.
    """

    N_STAGE_CHANNELS = (16, 24, 32, 48, 64)  # each stage halves the resolution
    N_IMAGE_CHANNELS = 4  # RGB boundary map, red, green, blue

    def __init__(self, n_descriptors: int, *, with_foreground: bool = False) -> None:
        super().__init__()
        first, widths = self.N_STAGE_CHANNELS[0], list(pairwise(self.N_STAGE_CHANNELS))
        self.down = nn.ModuleList([ConvBlock(n_descriptors + self.N_IMAGE_CHANNELS, first)])
        for fine, coarse in widths:
            self.down.append(nn.Sequential(ConvBlock(fine, coarse, stride=2), ConvBlock(coarse, coarse)))
        self.lateral = nn.ModuleList(nn.Conv2d(coarse, fine, 1) for fine, coarse in reversed(widths))
        self.up = nn.ModuleList(ConvBlock(fine, fine) for fine, _ in reversed(widths))
        self.output_conv = nn.Conv2d(first, 2 if with_foreground else 1, 1)

    def forward(self, x: Tensor) -> Tensor:
        """Map (B, n_descriptors + 4, h, w) to boundary and foreground logits, (B, 1 or 2, h, w)."""
        skips = []
        for stage in self.down:
            x = stage(x)
            skips.append(x)
        for lateral, up, skip in zip(self.lateral, self.up, reversed(skips[:-1]), strict=True):
            x = up(skip + F.interpolate(lateral(x), size=skip.shape[2:], mode="bilinear"))
        return self.output_conv(x)
