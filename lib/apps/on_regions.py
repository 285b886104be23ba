"""Parts that the two networks on region graphs share: the propagation network and the click network."""

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.detector import ContourNetwork


def mlp(n_inputs: int, n_hidden: int, n_outputs: int) -> nn.Sequential:
    """Return a perceptron with one hidden layer."""
    return nn.Sequential(nn.Linear(n_inputs, n_hidden), nn.ReLU(), nn.Linear(n_hidden, n_outputs))


def sample_context(context: Sequence[tuple[Tensor, float]], centers: np.ndarray) -> Tensor:
    """Sample the stages of the detector, given with their strides, at points (R, 2), and normalize each."""
    widths = ContourNetwork.N_STAGE_CHANNELS[1:]
    stages = torch.from_numpy(np.zeros((len(centers), sum(widths)), np.float32))  # Missing stages stay 0.
    for stage, (features, stride) in zip(stages.split(widths, dim=1), context, strict=False):
        grid = (2 * centers / stride + 1) / features.shape[2:] - 1
        grid_xy = torch.from_numpy(grid).float().flip(1)[None, None]
        sampled = F.grid_sample(features.cpu().float(), grid_xy, padding_mode="border", align_corners=False)
        stage.copy_(F.normalize(sampled[0, :, 0].T))
    return stages
