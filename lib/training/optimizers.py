"""The optimizers, their schedule, and the moving average. Muon reaches a lower loss than AdamW."""

import math
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from lib.networks.layers import N_BASE_CHANNELS
from lib.networks.registry import RegisteredNetwork, find_output_weights
from lib.training.recipe import Recipe

_ADAMW_RMS = 0.2  # root mean square of a typical AdamW step at learning rate 1, from reference [2] of `Muon`
# A lower momentum becomes 0. That of a dead channel would otherwise decay to denormal numbers, with which a
# step on a CPU takes 1.4 times as long.
_MIN_MOMENTUM = 1e-18


def build_optimizers(
    recipe: Recipe, model: nn.Module, rate_factor: float = 1, *, outputs: Iterable[Tensor] | None = None
) -> list[torch.optim.Optimizer]:
    """Build optimizers that together train all weights that require a gradient, at a multiple of the rate.

    With "muon", `Muon` trains the hidden convolutions, and AdamW all other weights. Batch norm follows a
    hidden convolution, so the size of its weights matters little. The size of the output weights sets the
    sharpness of the superpixels: Muon's steps of constant size would soon saturate the soft assignment.
    `outputs` are these weights. The default is the output layers of the feature networks in `model`.
    """
    hidden: list[Tensor] = []
    others: list[Tensor] = []
    outputs = set(_find_feature_outputs(model) if outputs is None else outputs)
    for weight in model.parameters():
        if weight.requires_grad:
            is_hidden = recipe.optimizer == "muon" and weight.ndim > 1 and weight not in outputs
            (hidden if is_hidden else others).append(weight)
    optimizers: list[torch.optim.Optimizer] = [Muon(hidden, lr=recipe.learning_rate)] if hidden else []
    optimizers.append(torch.optim.AdamW(others, lr=recipe.learning_rate, fused=True))
    for optimizer in optimizers:
        optimizer.param_groups[0]["rate_factor"] = rate_factor
    return optimizers


def _find_feature_outputs(model: nn.Module) -> list[Tensor]:
    """Return the output weights of the feature networks. The built-in ones name that layer `output_conv`."""
    outputs: list[Tensor] = [weight for key, weight in model.named_parameters() if "output_conv." in key]
    for network in model.modules():
        if isinstance(network, RegisteredNetwork):
            outputs += find_output_weights(network, torch.zeros(1, N_BASE_CHANNELS, 64, 64, device="cpu"))
    return outputs


def learning_rate(recipe: Recipe, step: int) -> float:
    """Return the learning rate of a step, from 0: it rises linearly, then falls along half a cosine.

    The schedule starts again after the steps of distillation.
    """
    n_steps = min(recipe.distill_steps, recipe.n_steps)
    if step >= recipe.distill_steps:
        step, n_steps = step - recipe.distill_steps, recipe.n_steps - recipe.distill_steps
    n_warmup = math.ceil(recipe.warmup_share * n_steps)
    if step < n_warmup:
        return recipe.learning_rate * (step + 1) / n_warmup
    progress = (step - n_warmup) / max(1, n_steps - n_warmup)
    return recipe.learning_rate * 0.5 * (1 + math.cos(math.pi * progress))


class Muon(torch.optim.Optimizer):
    """Nesterov momentum with orthogonalized steps.

    A weight's step, as a matrix (outputs, inputs x kernel), has all singular values near one. Directions with
    small gradients are therefore learnt as fast as others. The step is scaled to the size of an AdamW step,
    so that both optimizers take the same learning rate.

    References
    ----------
    .. [1] Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
    .. [2] Liu et al., "Muon is Scalable for LLM Training", 2025 (arXiv 2502.16982).
    """

    def __init__(
        self, weights: Iterable[Tensor], lr: float, *, momentum: float = 0.95, weight_decay: float = 0.01
    ) -> None:
        super().__init__(weights, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Move all weights that have a gradient."""
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is None:
                    continue
                state = self.state[weight]
                if not state:
                    state["average"] = torch.zeros_like(weight)
                state["average"].lerp_(weight.grad, 1 - group["momentum"])
                state["average"] = nn.functional.hardshrink(state["average"], _MIN_MOMENTUM)
                gradient = weight.grad.lerp(state["average"], group["momentum"])
                step = orthogonalize(gradient.flatten(1))
                size = group["lr"] * _ADAMW_RMS * math.sqrt(max(step.shape))
                weight.mul_(1 - group["lr"] * group["weight_decay"])
                weight.sub_(size * step.reshape(weight.shape))


def orthogonalize(matrix: Tensor) -> Tensor:
    """Return a matrix (M, N) with the same singular vectors and singular values of about 0.7 to 1.2.

    Singular values far below the largest one of `matrix` stay smaller. A zero matrix stays zero.
    """
    is_tall = matrix.shape[0] > matrix.shape[1]
    x = matrix.T if is_tall else matrix
    x = x / x.norm().clamp(min=torch.finfo(x.dtype).tiny)
    for _ in range(5):  # Newton-Schulz iteration, steps and coefficients from reference [1] of `Muon`
        gram = x @ x.T
        polynomial = torch.addmm(gram, gram, gram, beta=-4.7750, alpha=2.0315)
        x = torch.addmm(x, polynomial, x, beta=3.4445)
    return x.T if is_tall else x


@torch.no_grad()
def update_average(average: nn.Module, model: nn.Module, step: int, decay: float) -> None:
    """Add the weights and batch norm statistics after a step, from 1, to their exponential moving average.

    The decay rises to its final value over the first steps, so that the initial weights soon lose influence.
    The average scores better than the weights of any single step (Polyak and Juditsky, SICON 1992).
    """
    decay = min(decay, step / (10 + step))
    for mean, value in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
        if mean.is_floating_point():
            mean.lerp_(value, 1 - decay)
        else:  # the count of batches
            mean.copy_(value)
