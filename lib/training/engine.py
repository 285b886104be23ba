"""The training loop. `tasks.py` has the crops, the forward pass and the losses of each network."""

from collections.abc import Mapping, Sequence

import torch
from torch import nn

from lib.runtime.ranks import data_parallel
from lib.training.crops import Batch
from lib.training.optimizers import learning_rate, update_average
from lib.training.state import Training
from lib.training.tasks import Losses, Task


def train(run: Training) -> None:
    """Take the remaining steps of a run. Between the steps, `run` logs, validates and saves."""
    model, recipe = run.model, run.recipe
    compute_losses = data_parallel(_TaskLosses(model))
    for batches in run.batches():
        tasks = run.current_tasks
        model.train()
        terms = compute_losses(tasks, batches, run.step)
        loss = torch.stack(list(terms.values())).sum()

        model.zero_grad(set_to_none=True)
        loss.backward()

        rate = learning_rate(recipe, run.step)
        grad_norms = [task.update_weights(rate) for task in tasks]
        update_average(run.segmenter.model, model, run.step + 1, recipe.ema_decay)
        run.count_step({"loss": loss, **terms, "grad_norm": torch.stack(grad_norms).norm()})


class _TaskLosses(nn.Module):
    """The losses of all tasks as a module, because `DistributedDataParallel` wraps only modules."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, tasks: Sequence[Task], batches: Mapping[str, Batch], step: int) -> Losses:
        terms: Losses = {}
        for task in tasks:
            terms |= task.losses(batches[task.name], step)
        return terms
