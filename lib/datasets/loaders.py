"""Load images in worker processes."""

import logging
import math
import multiprocessing
import os
from collections.abc import Iterator
from functools import partial
from typing import Any

from PIL import Image
from torch.utils.data import DataLoader

from lib.datasets.base import SegmentedImage, check_image
from lib.runtime.errors import MORE_SHARED_MEMORY
from lib.runtime.notices import log_once
from lib.runtime.signals import outlive_signals, signals_held_back

logger = logging.getLogger(__name__)


def evaluation_loader(dataset: Any, *, n_workers: int) -> Iterator[SegmentedImage]:
    """Load validated images one at a time, in order."""
    return start_loader(dataset, n_workers, batch_size=None, collate_fn=check_image)


def start_loader(dataset: Any, n_workers: int, **options: Any) -> Iterator[Any]:
    """Start a `DataLoader` with the given `options`, and return the iterator over its batches."""
    n_workers = usable_workers(n_workers)
    start_worker = partial(_start_worker, Image.MAX_IMAGE_PIXELS)
    loader = DataLoader(dataset, num_workers=n_workers, worker_init_fn=start_worker, **options)
    with signals_held_back():
        return iter(loader)


def count_dataset_copies(n_workers: int) -> int:
    """Return how many copies of a dataset are in memory. Only forked workers share that of this process."""
    method = multiprocessing.get_start_method(allow_none=True) or multiprocessing.get_all_start_methods()[0]
    return 1 if method == "fork" else 1 + usable_workers(n_workers)


def usable_workers(n_workers: int) -> int:
    """Limit a number of workers to the available cores, which the ranks on a machine share.

    More workers are slower, and PyTorch warns about them. The samples do not depend on the number of workers.
    """
    try:
        if n_workers:
            multiprocessing.Lock()  # It needs shared memory, as the queues of the workers do.
    except OSError:
        text = f"there is no free shared memory, so `n_workers` is ignored; {MORE_SHARED_MEMORY}"
        log_once(logger, "shared memory", text)
        return 0
    n_cores = os.process_cpu_count() or 1
    n_local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    return min(n_workers, math.ceil(n_cores / n_local_ranks))


def _start_worker(max_image_pixels: int | None, worker_idx: int) -> None:
    """Prepare a worker. Unless it is forked, it would have Pillow's default limit on the size of images."""
    Image.MAX_IMAGE_PIXELS = max_image_pixels
    outlive_signals(worker_idx)
