"""Let each tile compute its own window of a lazy array, so that no chunks wait in memory for other tiles."""

from collections import defaultdict
from functools import partial
from typing import Any

import dask
import dask.array as da
import numpy as np
from dask.core import flatten, get_dependencies, literal, toposort
from dask.delayed import Delayed
from dask.optimization import cull
from distributed import futures_of
from torch import Tensor

from lib.runtime.defaults import Region


def open_array(array: Any, *, is_channels_first: bool = False) -> Any:
    """Return an array (H, W, ...) that `Sources.crop` can slice without reading it. None stays None."""
    if array is None:
        return None
    if not isinstance(array, np.ndarray):
        array = da.asarray(array.numpy(force=True) if isinstance(array, Tensor) else array, name=False)
    if is_channels_first:
        array = array.transpose(1, 2, 0)
    is_in_memory = isinstance(array, np.ndarray) or futures_of(array)  # Futures are chunks on a cluster.
    return array if is_in_memory else _Windows(array)


class _Windows:
    """A Dask array whose slices are tasks for a function that computes them. They share only reductions."""

    def __init__(self, array: da.Array) -> None:
        graph = dict(array.dask)
        self.shape, self._keys = array.shape, _find_reductions(array, graph)
        self._reductions = dask.delayed(list)([Delayed(key, cull(graph, [key])[0]) for key in self._keys])
        self._array = da.Array(graph | dict.fromkeys(self._keys), array.name, array.chunks, meta=array)

    def __getitem__(self, region: Region) -> Delayed:
        part = self._array[region]
        graph, _ = cull(dict(part.dask), list(flatten(part.__dask_keys__())))
        part = da.Array(graph, part.name, part.chunks, meta=part)
        # Dask does not look into the inner `partial`, so it schedules only the reductions.
        return dask.delayed(partial)(partial(_compute, part, self._keys), self._reductions)


def _compute(part: da.Array, keys: list[Any], reductions: list[Any]) -> np.ndarray:
    known = {key: (literal(value),) for key, value in zip(keys, reductions, strict=True)}
    part = da.Array(dict(part.dask) | known, part.name, part.chunks, meta=part)
    return part.compute(scheduler="synchronous")


def _find_reductions(array: da.Array, graph: dict[Any, Any]) -> list[Any]:
    """Return the last tasks on which opposite sides of an array both depend, such as its maximum."""
    opposites = [{(axis, 0), (axis, array.numblocks[axis] - 1)} for axis in (0, 1)]
    opposites = [pair for pair in opposites if len(pair) == 2] or opposites
    users: dict[Any, set] = defaultdict(set)  # the rows and columns of chunks that need each task
    for idx in np.ndindex(array.numblocks):
        users[array.name, *idx] = set(enumerate(idx[:2]))
    reductions = []
    for key in reversed(toposort(graph)):
        if any(pair <= users[key] for pair in opposites):
            reductions.append(key)
        else:
            for dependency in get_dependencies(graph, key):
                users[dependency] |= users[key]
    return reductions
