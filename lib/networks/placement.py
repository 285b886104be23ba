"""The network that places boundaries to the pixel; see lib/pipeline/merging/placement.py."""

from functools import cache

import torch
from torch import nn

from lib.runtime.defaults import PLACEMENT_WEIGHTS

_N_HIDDEN, _N_OUTPUTS = 48, 12


class PlacementNetwork(nn.Sequential):
    """A perceptron that rates the 6x2 pixels around each crack between two superpixels A and B.

    It maps the result of `Placement.describe` to ratings (n, 12). A rating estimates the fraction of
    annotators for whom only B has the right object at that pixel, minus the fraction for whom only A has.
    """

    def __init__(self, n_inputs: int) -> None:
        super().__init__(
            nn.Linear(n_inputs, _N_HIDDEN),
            nn.ReLU(),
            nn.Linear(_N_HIDDEN, _N_HIDDEN),
            nn.ReLU(),
            nn.Linear(_N_HIDDEN, _N_OUTPUTS),
            nn.Tanh(),
        )


@cache
def load_placement_network(device: torch.device) -> PlacementNetwork:
    """Load the pretrained network, which serves all models, without drawing random numbers."""
    weights = torch.load(PLACEMENT_WEIGHTS, map_location="cpu", weights_only=True)["weights"]
    with torch.device("cpu"), torch.random.fork_rng(devices=[]):
        network = PlacementNetwork(n_inputs=weights["0.weight"].shape[1])
    network.load_state_dict(weights, assign=True)
    return network.requires_grad_(False).to(device)
