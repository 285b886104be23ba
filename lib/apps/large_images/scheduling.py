"""Run Dask tasks with a progress bar, in threads of this process or on a cluster."""

import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import dask
from dask.callbacks import Callback
from tqdm import tqdm

from lib.runtime.errors import InputError, RunError
from lib.runtime.memory import keep_freed_memory
from lib.runtime.notices import hides_progress

logger = logging.getLogger(__name__)

Compute = Callable[[Sequence[Any], tqdm], Sequence[Any]]  # returns the results of tasks, and counts them

_TIMEOUT = 10  # seconds to connect to a scheduler
_BATCH_SIZE = 16  # tasks of `stream` whose results are in memory at a time


class Scheduler:
    """Compute lists of delayed tasks; see `open_scheduler`."""

    def __init__(self, compute: Compute) -> None:
        self._compute = compute

    def compute(self, tasks: Sequence[Any], title: str) -> Sequence[Any]:
        """Return the results of the tasks, which may depend on each other."""
        with _open_progress_bar(tasks, title) as progress:
            return self._compute(tasks, progress)

    def stream(self, tasks: Sequence[Any], title: str) -> Iterator[Any]:
        """Yield the large results of independent tasks in order."""
        with _open_progress_bar(tasks, title) as progress:
            for start in range(0, len(tasks), _BATCH_SIZE):
                yield from self._compute(tasks[start : start + _BATCH_SIZE], progress)


@contextmanager
def open_scheduler(address: str | None, n_threads: int) -> Iterator[Scheduler]:
    """Connect to the scheduler of a `dask.distributed` cluster. Without an address, use local threads."""
    if address is None:
        with ThreadPoolExecutor(n_threads) as pool:
            yield Scheduler(partial(_compute_locally, pool))
        return
    from distributed import Client  # takes time to load
    from distributed.comm import get_address_host_port

    logging.getLogger("distributed").setLevel(logging.CRITICAL)  # Failures are reported in one line.
    try:
        get_address_host_port(address)  # A client with a malformed address cannot be closed.
        client = Client(address, timeout=_TIMEOUT, set_as_default=False)
    except (OSError, ValueError) as error:
        raise InputError(f"{address}: cannot connect ({error})", parameter="scheduler") from error
    with client, dask.config.set({"distributed.admin.large-graph-warning-threshold": "10 GB"}):
        if not client.nthreads():
            logger.warning("the scheduler at %s has no workers yet; waiting for them", address)
        yield Scheduler(partial(_compute_on_cluster, client, address))


def _open_progress_bar(tasks: Sequence[Any], title: str) -> tqdm:
    return tqdm(desc=title, total=len(tasks), unit="tile", leave=False, disable=hides_progress())


def _compute_locally(pool: ThreadPoolExecutor, tasks: Sequence[Any], progress: tqdm) -> Sequence[Any]:
    keys = {task.key for task in tasks}
    counter = Callback(posttask=lambda key, *_: progress.update(key in keys))
    with counter:
        return dask.compute(*tasks, scheduler=pool, optimize_graph=False)


def _compute_on_cluster(client: Any, address: str, tasks: Sequence[Any], progress: tqdm) -> Sequence[Any]:
    """Compute tasks on a cluster, which repeats those of a worker that dies."""
    from distributed import KilledWorker, as_completed

    try:
        client.run(keep_freed_memory, on_error="ignore")
        futures = client.compute(list(tasks))
        for future in as_completed(futures, loop=client.loop):
            if future.status != "finished":
                future.result()  # raises the error of the task
            progress.update()
        return client.gather(futures)
    except KilledWorker as error:
        raise RunError(
            f"the workers of {address} keep dying; each needs 2 GB of memory per thread"
        ) from error
    except (CancelledError, OSError) as error:
        raise RunError(f"lost the connection to the scheduler at {address}") from error
    except (ImportError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and "deserialization" not in str(error):
            raise
        raise RunError(
            f"the scheduler at {address} and its workers need the same packages as this program"
        ) from error
