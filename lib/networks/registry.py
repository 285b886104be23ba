"""The registries of networks, from which `--architecture`, `--fusion_architecture` and `--encoder` select.

To add a network, put a file into this folder and decorate its class with `register_architecture`. All files
of the folder are imported when a name is looked up. docs/modifying.md has examples.
"""

import copy
import importlib
import logging
import pkgutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lib.networks import discovered_modules
from lib.networks.inputs import Window
from lib.networks.layers import without_position
from lib.runtime.errors import InputError
from lib.runtime.importing import allow_short_imports
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)


# Each entry builds a feature network from the settings of a model. The network maps the input channels and a
# `Window` to its learned features, followed by the input channels.
ARCHITECTURES: dict[str, Callable[[nn.Module], nn.Module]] = {}
FUSION_ARCHITECTURES: dict[str, Callable[[int, int, int], nn.Module]] = {}
ENCODERS: dict[str, type[nn.Module]] = {}


def register_architecture[Network: Callable[..., nn.Module]](
    name: str, *, is_fusion: bool = False, is_encoder: bool = False
) -> Callable[[Network], Network]:
    """Return a class decorator that registers a feature network, a fusion network or an encoder by name.

    A feature network is constructed with the numbers of learned features and of hidden channels. It maps the
    channels [L, a, b, y, x], (B, 5, H, W), to the learned features, (B, n_features, H, W). A fusion network
    has the interface of `FusionNetwork`, and the frozen encoder of a head has that of `SamEncoder`.
    """
    if is_fusion and is_encoder:
        raise ValueError("a network cannot be both a fusion network and an encoder")
    registry: dict[str, Any] = (
        ENCODERS if is_encoder else FUSION_ARCHITECTURES if is_fusion else ARCHITECTURES
    )

    def register(network_class: Network) -> Network:
        if name in registry:
            raise ValueError(f"the architecture {name!r} is already registered; choose another name")
        registry[name] = (
            partial(RegisteredNetwork, network_class) if registry is ARCHITECTURES else network_class
        )
        return network_class

    return register


def build_feature_network(model: nn.Module) -> nn.Module:
    """Build the feature network that `model.architecture` names, or raise an InputError."""
    return _look_up(ARCHITECTURES, model.architecture, "architecture")(model)


def build_fusion_network(model: nn.Module, n_descriptors: int) -> nn.Module:
    """Build the fusion network that `model.fusion_architecture` names, or raise an InputError."""
    network_class = _look_up(FUSION_ARCHITECTURES, model.fusion_architecture, "fusion_architecture")
    return network_class(n_descriptors, model.n_learned_features, model.n_extra_features)


def find_encoder(name: str) -> type[nn.Module]:
    """Return the class of a registered encoder, or raise an InputError."""
    return _look_up(ENCODERS, name, "encoder")


def _look_up(registry: dict[str, Any], name: str, parameter: str) -> Any:
    advice, cause = "a new one needs a file in lib/networks", None
    folder = Path(__file__).parent
    for module in pkgutil.iter_modules([str(folder)]):
        if f"{__package__}.{module.name}" not in sys.modules:
            discovered_modules.add(module.name)
            allow_short_imports(folder)  # The file may have been added since this package was imported.
            try:
                importlib.import_module(f"{__package__}.{module.name}")
            except (Exception, SystemExit) as error:  # The file of a user must not stop other models.
                advice = f"lib/networks/{module.name}.py cannot be imported ({type(error).__name__}: {error})"
                cause = error
                log_once(logger, advice, "%s; correct or remove it", advice)
    if name not in registry:
        text = f"must be one of {', '.join(sorted(registry))}, got {name!r}; {advice}"
        raise InputError(text, parameter=parameter) from cause
    return registry[name]


class RegisteredNetwork(nn.Module):
    """A registered network, to which the settings `sees_position` and `padding_mode` of a model apply."""

    def __init__(self, network_class: Callable[[int, int], nn.Module], model: nn.Module) -> None:
        super().__init__()
        self.n_features, self.sees_position = model.n_learned_features, model.sees_position
        self.network = network_class(model.n_learned_features, model.n_mid_channels)
        for layer in self.network.modules():
            if isinstance(layer, nn.Conv2d) and layer.padding_mode == "zeros":
                layer.padding_mode = model.padding_mode

    def forward(self, x: Tensor, window: Window | None = None) -> Tensor:
        """Map (B, 5, H, W) to the learned features and the input, (B, n_features + 5, H, W)."""
        learned = self.network(x if self.sees_position else without_position(x))
        expected = (x.shape[0], self.n_features, *x.shape[2:])
        if learned.shape != expected:
            name = type(self.network).__name__
            raise InputError(f"{name} must return features of shape {expected}, got {tuple(learned.shape)}")
        return torch.cat([learned, x], dim=1)


@torch.enable_grad()
def find_output_weights(network: nn.Module, *inputs: Tensor) -> list[Tensor]:
    """Return the weights of the output layers, whose result passes through no further layer.

    A copy of the network runs on `inputs`, on the CPU. The input of each of its layers is detached, so that
    only the output layers receive a gradient.
    """
    probe = copy.deepcopy(network).cpu().eval().requires_grad_(True)
    probe.zero_grad()
    for layer in probe.modules():
        if isinstance(layer, nn.Conv2d | nn.ConvTranspose2d | nn.Linear):
            layer.register_forward_pre_hook(lambda _, inputs: (inputs[0].detach(), *inputs[1:]))
    probe(*inputs).sum().backward()
    pairs = zip(network.parameters(), probe.parameters(), strict=True)
    return [weight for weight, copied in pairs if copied.grad is not None]
