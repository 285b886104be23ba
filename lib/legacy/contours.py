"""The function with which programs for versions 1.5 to 1.8 run the boundary detector."""

import torch
from torch import Tensor

from lib.networks.detector import ContourNetwork


@torch.no_grad()
def find_contours(network: ContourNetwork, image_rgb: Tensor, *, scale: float = 0.5) -> Tensor:
    """Predict the boundary map of a batch of images.

    Parameters
    ----------
    network : ContourNetwork
        The boundary detector.
    image_rgb : Tensor, shape (B, 3, H, W)
        Images on the device of the network, uint8 or float32 in [0, 1].
    scale : float
        Resolution at which the detector runs, relative to the images. Half of the original resolution is
        four times faster than all of it, and equally accurate. Use 1 for images that are halved already.

    Returns
    -------
    Tensor, shape (B, H, W), float32
        Probability that an annotator marks an object boundary at each pixel.
    """
    return network.detect(image_rgb, scale).contours[:, 0]
