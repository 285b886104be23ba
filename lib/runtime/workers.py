"""Send objects with many tensors to other processes, such as the workers of a `DataLoader`.

PyTorch passes a file descriptor for each tensor, but the start method `forkserver` takes only about 250.
"""

import io
import pickle
from collections.abc import Sequence
from multiprocessing.reduction import ForkingPickler
from typing import Any

from torch import Tensor


class SentByValue:
    """Base class of objects whose tensors are copied to a new process, unless they are meant to be shared."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        ForkingPickler.register(cls, _pack)

    def _list_shared_tensors(self) -> list[Tensor]:
        """Return the tensors that PyTorch sends in its own way."""
        return []


def _pack(value: SentByValue) -> tuple[Any, ...]:
    file, shared = io.BytesIO(), value._list_shared_tensors()
    indices = {id(tensor): idx for idx, tensor in enumerate(shared)}
    pickler: Any = pickle.Pickler(file)
    pickler.persistent_id = lambda each: indices.get(id(each))
    pickler.dump(value)
    return _unpack, (file.getvalue(), shared)


def _unpack(content: bytes, shared: Sequence[Tensor]) -> SentByValue:
    unpickler: Any = pickle.Unpickler(io.BytesIO(content))
    unpickler.persistent_load = shared.__getitem__
    return unpickler.load()
