"""Distribution of work over the ranks that `torchrun` starts; without it, a process is a single rank.

All ranks call the functions of this module in the same order. An error or a `Stop` on one rank ends the
other ranks at their next call of `gather`.
"""

import atexit
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from types import ModuleType
from typing import TYPE_CHECKING, Any

from lib.runtime.errors import OtherRankError, RunError
from lib.runtime.signals import Stop

if TYPE_CHECKING:
    from torch import nn


exit_status = 1  # of this process, for `joined_ranks`; stays 1 if an error ends it with a traceback


@contextmanager
def joined_ranks() -> Iterator[None]:
    """Join the process group if `torchrun` started this process; leave it at the end.

    Raises a RunError if the connection to another rank breaks, for example because it was killed.
    """
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        yield
        return
    import torch
    from torch import distributed

    atexit.register(_exit_at_once)  # here, to be the last handler: they run in reverse order
    if torch.cuda.is_available():
        torch.cuda.set_device(local_rank() % torch.cuda.device_count())
    has_nccl = torch.cuda.is_available() and distributed.is_nccl_available()  # Windows builds lack it
    backend = "cpu:gloo,cuda:nccl" if has_nccl else "gloo"
    # Ranks wait for hours while others load, save or evaluate. A killed one breaks the connection at once.
    distributed.init_process_group(backend, timeout=timedelta(days=7))
    try:
        yield
    except RuntimeError as error:
        if isinstance(error, distributed.DistError) or "gloo" in str(error):
            raise RunError(f"rank {rank()} lost the connection to another rank") from error
        raise
    distributed.destroy_process_group()  # After an error, this could wait for ranks that wait for this one.


def _exit_at_once() -> None:
    """Exit without the teardown of the interpreter, which threads of gloo may outlive, and then abort."""
    vars(sys.modules["__main__"]).clear()  # This closes the files that a script has left open.
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_status)


def _group() -> ModuleType | None:
    """Return `torch.distributed` if this process has joined others; it has not if PyTorch is not loaded."""
    module = sys.modules.get("torch.distributed")  # in some builds, it has only `is_available`
    return module if module is not None and module.is_available() and module.is_initialized() else None


def rank() -> int:
    """Index of this process among all ranks, from 0."""
    group = _group()
    return 0 if group is None else group.get_rank()


def n_ranks() -> int:
    """Number of ranks that share the work."""
    group = _group()
    return 1 if group is None else group.get_world_size()


def local_rank() -> int:
    """Index of this process among the ranks on this machine, from 0."""
    return int(os.environ.get("LOCAL_RANK", 0))


def is_first_rank() -> bool:
    """Return True on rank 0, which writes files and logs."""
    return rank() == 0


def gather[T](function: Callable[[], T]) -> list[T]:
    """Call a function on every rank, wait for all ranks, and return the results of all.

    A rank on which the function fails raises its error, and the others an `OtherRankError`. All raise `Stop`
    if the function raised that on any rank, and no rank raised another error.
    """
    group = _group()
    if group is None:
        return [function()]
    value: Any = None
    error: BaseException | None = None
    signal_number = 0
    try:
        value = function()
    except Stop as stop:
        signal_number = stop.number
    except BaseException as caught:
        error = caught
    of_ranks: list[Any] = [None] * n_ranks()
    group.all_gather_object(of_ranks, (value, error is not None, signal_number))
    values, have_failed, signal_numbers = zip(*of_ranks, strict=True)
    if error is not None:
        raise error
    if any(have_failed):
        raise OtherRankError
    if any(signal_numbers):
        raise Stop(max(signal_numbers))
    return list(values)


def together[T](function: Callable[[], T]) -> T:
    """Call a function on every rank as `gather` does, but return the result of this rank alone."""
    results: list[T] = []
    gather(lambda: results.append(function()))
    return results[0]


def on_first_rank[T](function: Callable[[], T]) -> T:
    """Call a function on rank 0 only; return its result on all ranks. Raises the errors of `gather`."""
    results: list[Any] = gather(lambda: function() if is_first_rank() else None)
    return results[0]


def data_parallel(model: nn.Module, *, may_skip_weights: bool = False) -> nn.Module:
    """Wrap a model so that its gradients are means over the ranks, even if a step `may_skip_weights`.

    On a GPU, batch norm uses the batches of all ranks. PyTorch has no such layer for the CPU: there, each
    rank uses its own batch, and the running statistics of rank 0 are kept.
    """
    if n_ranks() == 1:
        return model
    from torch import nn

    if next(model.parameters()).device.type != "cpu":
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
    options = {"gradient_as_bucket_view": True, "find_unused_parameters": may_skip_weights}
    return nn.parallel.DistributedDataParallel(model, **options)
