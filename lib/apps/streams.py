"""The training loop of the propagation network and of the click network.

Both learn from their own predictions. A stream is an endless sequence of such steps, such as sweeps through
clips, and yields the loss terms of each step. Consecutive steps of a stream are too similar, so each batch
continues a few of many streams.
"""

import json
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from torch import Tensor, nn

from lib.checkpoints.weights import save_checkpoint
from lib.files.atomic import name_failed_write
from lib.runtime.errors import RunError
from lib.runtime.signals import stop_flag
from lib.training.optimizers import learning_rate
from lib.training.recipe import Recipe

logger = logging.getLogger(__name__)

_MAX_GRADIENT_NORM = 1.0
_N_REPORTS = 6  # in a run


@contextmanager
def _without_denormals() -> Iterator[None]:
    """Round denormal numbers to 0. Tiny gradients would otherwise take a third of the time."""
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


@_without_denormals()
def train_on_streams(
    network: nn.Module,
    optimizers: Sequence[torch.optim.Optimizer],
    streams: Sequence[Iterator[dict[str, Tensor]]],
    term_weights: Mapping[str, float],
    validate: Callable[[], float],
    *,
    recipe: Recipe,
    rng: np.random.Generator,
    out: Path,
    keeps_last: bool = False,
) -> None:
    """Train a network, and keep the weights with the best mean IoU (J) from `validate` in the file `out`.

    The loss terms and the scores are logged to a file of the same name with the extension .jsonl.
    With `keeps_last`, the file holds the latest weights, whatever their score.
    """
    history: dict[str, list[float]] = defaultdict(list)
    start, best_score, n_steps = time.perf_counter(), -math.inf, recipe.n_steps
    for step in range(1, n_steps + 1):
        stop_flag.raise_if_set()
        network.zero_grad()
        for idx in rng.choice(len(streams), recipe.batch_size, replace=False).tolist():
            terms = next(streams[idx])
            loss = torch.stack([term_weights[name] * term for name, term in terms.items()]).sum()
            loss.backward()
            for name, value in {"loss": loss, **terms}.items():
                history[name].append(value.item())
        if not nn.utils.clip_grad_norm_(network.parameters(), _MAX_GRADIENT_NORM).isfinite():
            raise RunError(f"the gradient is not finite in step {step}; try another `seed`")
        for optimizer in optimizers:
            (group,) = optimizer.param_groups
            group["lr"] = group["rate_factor"] * learning_rate(recipe, step - 1)
            optimizer.step()

        if step % math.ceil(n_steps / _N_REPORTS) == 0 or step == n_steps:
            score = validate()
            if keeps_last or score >= best_score:
                best_score = score
                save_checkpoint({"weights": network.state_dict(), "step": step, "score": score}, out)
            means = {name: fmean(values) for name, values in history.items()}
            history.clear()
            with name_failed_write(log := out.with_suffix(".jsonl")), log.open("a") as file:
                file.write(json.dumps({"step": step, **means, "score": score}) + "\n")
            losses = ", ".join(f"{name} loss {means[name]:.3f}" for name in term_weights)
            text = "step %d of %d: loss %.3f (%s), validation J %.3f, %.0f s"
            logger.info(text, step, n_steps, means["loss"], losses, score, time.perf_counter() - start)
