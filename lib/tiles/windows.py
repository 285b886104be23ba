"""Let each tile compute its own window of a lazy array, so that no chunks wait in memory for other tiles."""

from functools import partial
from typing import Any

import dask
import dask.array as da
import numpy as np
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
    def __init__(self, array: da.Array) -> None:
        self.shape, self._array = array.shape, array

    def __getitem__(self, region: Region) -> Any:
        (part,) = dask.optimize(self._array[region])
        return partial(part.compute, scheduler="synchronous")
