"""Segment images or frames of one size in batches on a GPU, while threads read and write the others."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from lib.pipeline.plan import Request
from lib.pipeline.preprocessing.image import Picture
from lib.runtime.errors import InputError, RunError, may_be_out_of_memory
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter, segment_on_device


class Task(NamedTuple):
    """An image file or a frame, with what has been computed for it in advance."""

    item: Any
    picture: Picture | None = None
    superpixels: Superpixels | None = None


def segment_in_advance(
    segmenter: Segmenter,
    request: Request,
    prepare: Callable[[Any], Picture | None],
    items: Iterable[Any],
    size: int,
    mapper: Mapper,
) -> Iterator[Task]:
    """Yield a task for each item, in order. The items are prepared in threads, and segmented in batches.

    A task lacks its results if its image cannot join a batch, or from the first image of a batch that fails.
    The caller then processes that item alone, so an error costs only the result of its own image.
    """

    def load(item: Any) -> Task:
        with stop_flag.raises_at_once(), suppress(InputError, RunError, OSError, MemoryError):
            return Task(item, prepare(item))
        return Task(item)

    def segment(tasks: list[Task]) -> list[Task]:
        pictures = [each.picture for each in tasks if each.picture is not None and each.picture.is_plain]
        results: dict[Picture | None, Superpixels] = {}
        try:
            with stop_flag.raises_at_once():
                results.update(zip(pictures, segment_on_device(segmenter, pictures, request), strict=True))
        except (InputError, RuntimeError, MemoryError) as error:
            if not (isinstance(error, InputError) or may_be_out_of_memory(error)):
                raise
        return [each._replace(superpixels=results.get(each.picture)) for each in tasks]

    if size == 0:
        return map(Task, items)
    return chain.from_iterable(mapper(segment, _batched(mapper(load, items, n_ahead=size), size), n_ahead=1))


def _batched(tasks: Iterable[Task], size: int) -> Iterator[list[Task]]:
    """Yield lists of `size` tasks. Unlike `itertools.batched`, keep the tasks before a frame that fails."""
    batch: list[Task] = []
    try:
        for task in tasks:
            batch.append(task)
            if len(batch) == size:
                yield batch
                batch = []
    except Exception:
        yield batch
        raise
    yield batch
