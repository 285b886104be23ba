"""The function with which programs for versions 1.5 to 1.8 run the boundary detector."""

import torch
from torch import Tensor

from lib.networks.detector import ContourNetwork


@torch.no_grad()
def find_contours(network: ContourNetwork, image_rgb: Tensor, *, scale: float = 0.5) -> Tensor:
    """Return the boundary map (B, H, W) of images (B, 3, H, W), which are resized by `scale` on the fly."""
    return network.detect(image_rgb, scale).contours[:, 0]
