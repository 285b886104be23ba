"""Segment the images of a dataset with all runs, and compute their metrics.

One thread reads, segments and scores a whole image, as in inference on a folder. The runs of an image share
the outputs of their networks; see `lib.runtime.reuse`.
"""

import math
import time
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np
import torch

from lib.cell_grid import check_n_spixels
from lib.datasets.base import FileDataset, SegmentedImage, check_image
from lib.evaluation.methods import N_TRIES, Run, run_key
from lib.evaluation.progress import show_progress
from lib.metrics.definitions import score_label_maps
from lib.runtime.ranks import gather, n_ranks, rank
from lib.runtime.reuse import NetworkCache
from lib.runtime.signals import stop_flag
from lib.runtime.threads import count_threads, worker_threads

# The scores of some runs on one image: its "dataset", "index" and name "image", and a list of "scores". Each
# of these has the `run_key` "run", the fields of `Scores`, and the "seconds" if the image was timed.
Entry = dict[str, Any]

_CPU = torch.device("cpu")


def score_images(
    runs: Sequence[Run],
    dataset: Any,
    metrics: Sequence[str],
    *,
    title: str,
    device: torch.device = _CPU,
    known: Mapping[int, Collection[tuple]] | None = None,
    n_timed: int = 0,
    max_threads: int | None = None,
) -> Iterator[Entry]:
    """Yield the scores of each image, in the order of the dataset.

    Under `torchrun`, the processes divide the images among them, but each one yields all scores.

    Parameters
    ----------
    runs : sequence of pairs of a Method and a Setting
        What to evaluate; see `list_runs`.
    dataset : sequence of SegmentedImage
        The images, or a `Dataset` with a length.
    metrics : sequence of str
        Keys of `ALL_METRICS`.
    title : str
        The name of the dataset.
    device : torch.device
        The device of the models.
    known : mapping, optional
        For the index of an image, the `run_key` of each run to skip. An image without other runs is skipped.
    n_timed : int
        The first images of the dataset, up to this number, run one at a time, and are timed.
    max_threads : int, optional
        Evaluate at most this many images at a time. Default: see `count_threads`.
    """
    known = known or {}
    missing = {
        idx: lacking
        for idx in range(len(dataset))
        if (lacking := [run for run in runs if run_key(run) not in known.get(idx, ())])
    }
    cache = NetworkCache()

    def score(idx: int) -> Entry:
        image = check_image(dataset[idx])
        label_maps, seconds = segment_image(image, missing[idx], cache)
        found = score_label_maps(label_maps, image.image_rgb, image.annotations, ["n_spixels", *metrics])
        scores = [
            {"run": run_key(run), **each._asdict(), "seconds": duration if idx < n_timed else None}
            for run, each, duration in zip(missing[idx], found, seconds, strict=True)
        ]
        return {"dataset": title, "index": idx, "image": image.name, "scores": scores}

    n_threads = _count_threads(runs, dataset, device, max_threads)
    own = _map_images(score, list(missing)[rank() :: n_ranks()], n_timed, n_threads)
    rounds = (gather(partial(next, own, None)) for _ in range(0, len(missing), n_ranks()))
    # In the last round, some processes may have no image left.
    entries = (each for of_ranks in rounds for each in of_ranks if each is not None)
    progress = show_progress(entries, len(dataset), title, "image", len(dataset) - len(missing))
    with closing(own), closing(progress):
        yield from progress


def segment_image(
    image: SegmentedImage, runs: Sequence[Run], cache: NetworkCache
) -> tuple[list[np.ndarray], list[float]]:
    """Return the label map of each run, and the seconds that it would take without the other runs.

    If a method is called several times to reach the requested number, the time is that of a single call.
    """
    largest = max(setting.n_spixels or 1 for _, setting in runs)  # Labels from files request no number.
    check_n_spixels(largest, image.image_rgb[..., 0].size, image.name)
    label_maps, seconds = [], []
    with stop_flag.raises_at_once(), cache.for_image(is_shared=len(runs) > 1) as outputs:
        for method, setting in runs:
            start = time.perf_counter() + outputs.saved_seconds
            label_maps += method.segment(image, [setting])
            duration = time.perf_counter() + outputs.saved_seconds - start
            seconds.append(duration / method.description.get(N_TRIES, 1))
    return label_maps, seconds


def median_seconds(entries: Sequence[Entry]) -> list[float]:
    """Return the median time of each run over the timed images, whose entries must have the same runs.

    Of two middle values, the lower one counts, because the first image also warms up.
    """
    seconds = [[each["seconds"] for each in entry["scores"]] for entry in entries]
    return np.quantile([row for row in seconds if None not in row], 0.5, axis=0, method="lower").tolist()


def _count_threads(runs: Sequence[Run], dataset: Any, device: torch.device, max_threads: int | None) -> int:
    """Return how many images to evaluate at a time. A user's own classes may not work in threads."""
    is_safe = all(getattr(method, "is_thread_safe", False) for method, _ in runs)
    if not (is_safe and isinstance(dataset, FileDataset)):
        return 1
    n_threads = count_threads(device, max(map(math.prod, dataset.image_shapes().values()), default=0))
    return min(n_threads, max_threads or n_threads)


def _map_images(
    score: Callable[[int], Entry], indices: Sequence[int], n_timed: int, n_threads: int
) -> Generator[Entry]:
    """Score the timed images one at a time, and then the others in threads."""
    yield from (score(idx) for idx in indices if idx < n_timed)
    others = [idx for idx in indices if idx >= n_timed]
    with worker_threads(min(n_threads, len(others))) as mapper:
        yield from mapper(score, others)
