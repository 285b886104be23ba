"""Process several images or frames at once, in threads.

Half of the pipeline is single-threaded NumPy, so one image per core is faster than all cores on one image.
NumPy, PyTorch and OpenCV release the interpreter lock while they compute.
"""

import os
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from threading import Lock
from typing import Any

import torch

from lib.runtime.device import is_discrete_gpu

# This works like `map`. With threads, it also takes `n_ahead` of `_map_ahead`.
type Mapper = Callable[..., Iterator[Any]]

_MAX_THREADS = 8  # They keep a GPU busy while the CPU reads, merges and writes.
_MAX_PIXELS = 2**25  # in all images that are in progress, which limits the memory

_lock = Lock()
# One entry for each open block of `one_thread`, by process. A child must not restore its parent's number.
_saved_counts: dict[int, list[int]] = defaultdict(list)


def count_threads(device: torch.device, n_pixels: int, wanted: int | None = None) -> int:
    """Return how many images of `n_pixels` pixels to segment at once, at most `wanted` if that is given.

    On a CPU, the default follows `torch.get_num_threads()`, and therefore OMP_NUM_THREADS.
    """
    if device.type == "cpu":
        default = min(torch.get_num_threads(), _MAX_THREADS)
    elif is_discrete_gpu(device):
        default = _MAX_THREADS
    else:  # PyTorch aborts the process if two threads use MPS at the same time.
        return 1
    return max(1, min(wanted or default, _MAX_PIXELS // max(1, n_pixels)))


@contextmanager
def worker_threads(n_threads: int) -> Iterator[Mapper]:
    """Yield a replacement for `map` that calls its function in threads, and keeps the order of the results.

    PyTorch uses one thread per operation until the block ends. The block then waits for the calls that have
    started, and cancels the others. If `n_threads` is 1, everything runs in the calling thread as usual.
    """
    if n_threads <= 1:
        yield map
        return
    pool = ThreadPoolExecutor(n_threads, initializer=torch.set_num_threads, initargs=(1,))
    with one_thread():
        try:
            yield partial(_map_ahead, pool, n_ahead=n_threads + 1)
        finally:
            pool.shutdown(cancel_futures=True)


def map_for_device[Result](
    function: Callable[[Any], Result], items: Sequence[Any], device: torch.device
) -> list[Result]:
    """Do the work of the host for each image of a batch. For a GPU, which would wait for it, use threads."""
    with worker_threads(min(len(items), _MAX_THREADS) if is_discrete_gpu(device) else 1) as mapper:
        return list(mapper(function, items))


@contextmanager
def one_thread() -> Iterator[None]:
    """Let PyTorch use one thread. Blocks in several threads all restore the number from before the first."""
    with _lock:
        n_now = torch.get_num_threads()  # In a new thread, PyTorch would otherwise reset the number later.
        saved = _saved_counts[os.getpid()]
        saved.append(saved[0] if saved else n_now)
        torch.set_num_threads(1)
    try:
        yield
    finally:
        with _lock:
            torch.set_num_threads(saved.pop())


def _map_ahead(
    pool: ThreadPoolExecutor, function: Callable[[Any], Any], items: Iterable[Any], *, n_ahead: int
) -> Iterator[Any]:
    """Yield the results in order, and read at most `n_ahead` items beyond the one that is yielded.

    If reading an item fails, the results of the earlier items are yielded before the error is raised.
    """
    pending: deque[Future] = deque()
    remaining, failure = iter(items), None
    while True:
        try:
            item = next(remaining)
        except StopIteration:
            break
        except Exception as error:
            failure = error
            break
        pending.append(pool.submit(function, item))
        if len(pending) > n_ahead:
            yield pending.popleft().result()
    while pending:
        yield pending.popleft().result()
    if failure is not None:
        raise failure
