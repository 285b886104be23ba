"""Load the weights of the propagation network."""

from pathlib import Path

import torch
import torch.nn.functional as F

from lib.checkpoints.weights import check_finite, read_checkpoint
from lib.runtime.defaults import PROPAGATION_WEIGHTS
from lib.runtime.errors import InputError
from lib.video.propagator import N_SIGHTING_INPUTS, Propagator


def load_propagator(path: Path | str | None = None) -> Propagator:
    """Load a result of train_propagation.py onto the CPU, or else the pretrained network.

    Raises `InputError` if the file is missing or damaged, or holds another network.
    """
    path = PROPAGATION_WEIGHTS if path is None else path
    weights = read_checkpoint(path)["weights"]
    check_finite(weights, path)
    # Neither the default device nor the random generator of the caller is involved.
    with torch.device("cpu"), torch.random.fork_rng(devices=[]):
        network = Propagator().float()
    stored = weights.get(name := "encoder.0.weight")
    if stored is not None and stored.shape[1:] == (network.get_parameter(name).shape[1] - N_SIGHTING_INPUTS,):
        weights[name] = F.pad(stored, (0, N_SIGHTING_INPUTS))  # Version 1.17.0 did not have these inputs.
    try:
        network.load_state_dict(weights)
    except RuntimeError as error:
        raise InputError(f"{path} is not a propagation network; train_propagation.py writes one") from error
    return network.requires_grad_(False)
