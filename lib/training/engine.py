"""The training loop. `tasks.py` has the crops, the forward pass and the losses of each network."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn
from torch.backends import cudnn
from tqdm import tqdm

from lib.runtime.notices import hides_progress
from lib.runtime.ranks import data_parallel, on_first_rank, rank
from lib.training.crops import Batch
from lib.training.optimizers import learning_rate, update_average
from lib.training.state import Training
from lib.training.tasks import Losses, Task

logger = logging.getLogger(__name__)


def train(run: Training) -> None:
    """Take the remaining steps of a run, and log, validate and save between them.

    If the stop flag is set, the run is saved after the current step; see `Training.saving_on_stop`.
    """
    recipe, settings = run.recipe, run.settings
    # A distillation does not cluster, so it skips any weights of the clustering.
    compute_losses = data_parallel(_TaskLosses(run.model), may_skip_weights=recipe.distill_steps > 0)
    with run.saving_on_stop(), _tuned_convolutions():
        run.report_setup()
        loader = run.start_loader()
        run.start_clock()
        with tqdm(total=recipe.n_steps, initial=run.step, unit="step", disable=hides_progress()) as progress:
            while True:
                is_validated = run.is_validation_due()
                is_saved = run.step > 0 and run.step % settings.save_interval == 0
                is_new_stage = run.first_step < run.step == recipe.distill_steps
                if is_validated or is_saved or is_new_stage or run.step % settings.log_interval == 0:
                    run.log()  # This raises if a loss is not finite, so broken weights are never validated.
                if is_validated:
                    run.validate()
                if is_saved:
                    on_first_rank(lambda: run.folder.save_periodic(run.state(), settings.n_kept))
                if run.has_ended():
                    break
                if is_new_stage:
                    loader = run.start_loader()

                batches = run.next_batches(loader)
                if run.step == run.first_step or is_new_stage:
                    progress.unpause()  # The ETA of the bar also omits the loading of the data.
                _take_step(run, compute_losses, batches)
                if run.is_backup_due():
                    run.save()
                progress.update()
        if run.step < recipe.n_steps:
            logger.info("stopped early at step %d, because the validation score no longer improves", run.step)


def _take_step(run: Training, compute_losses: nn.Module, batches: Mapping[str, Batch]) -> None:
    """Update the weights of each current task on its batch, and then their moving average."""
    model, recipe, tasks = run.model, run.recipe, run.current_tasks
    model.train()
    # Layers such as dropout use the global generator. A seed for each step makes a resumed run repeat them.
    torch.manual_seed(np.random.default_rng([recipe.seed, 10, run.step, rank()]).integers(2**63))
    terms = compute_losses(tasks, batches, run.step)
    loss = torch.stack(list(terms.values())).sum()

    model.zero_grad(set_to_none=True)
    loss.backward()

    rate = learning_rate(recipe, run.step)
    grad_norms = [task.update_weights(rate) for task in tasks]
    update_average(run.segmenter.model, model, run.step + 1, recipe.ema_decay)
    run.count_step({"loss": loss, **terms, "grad_norm": torch.stack(grad_norms).norm()})


@contextmanager
def _tuned_convolutions() -> Iterator[None]:
    """Let cuDNN search for the fastest convolutions, which pays because all batches have the same size."""
    before, cudnn.benchmark = cudnn.benchmark, True
    try:
        yield
    finally:
        cudnn.benchmark = before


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
