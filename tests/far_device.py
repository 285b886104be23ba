"""A device for tests without a GPU: its tensors are in main memory, but do not mix with those of the CPU.

So code that leaves a tensor on the wrong device fails here as on CUDA. The project treats it as a discrete
GPU, so it takes the branches of CUDA: pinned memory, synchronization and the query for bfloat16. As on CUDA,
a pickled tensor returns to the device, and a process that was forked after its first use cannot use it.
"""

import os
import sys
import traceback
from collections import Counter
from contextlib import nullcontext
from functools import cache

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend

COPIES = ("_to_copy", "copy_")  # the only operations that may have tensors on two devices,
INDEXED = ("index", "index_put", "index_put_", "_index_put_impl_")  # but for an index on the CPU
# The size of these results depends on the values, so the host waits for it, as for a boolean index.
SIZED_BY_VALUES = ("nonzero", "_unique2", "unique_consecutive", "masked_select", "bincount")
CONVOLUTIONS = ("convolution", "convolution_backward")

fetched = Counter()  # how often the host read from the device, by operation
work = Counter()  # "operations" other than views, "waits" of the host, and the "bytes" that it has read
calls = Counter()  # how often the host pinned memory or synchronized the device


class _Backend(_DummyBackendModule):
    def get_amp_supported_dtype(self):
        return [torch.bfloat16]

    def device(self, device):
        return nullcontext()

    def is_bf16_supported(self, including_emulation=True):
        return True

    def mem_get_info(self, device=None):
        return 2**33, 2**33

    def memory_reserved(self, device=None):
        return 0

    memory_allocated = memory_reserved

    def get_device_name(self, device=None):
        return "simulated GPU"


_setup_privateuseone_for_python_backend("far", backend_module=_Backend())
FAR = torch.device("far:0")


class FarTensor(torch.Tensor):
    """Tensor that says it is on `FAR`; its values are in `near`."""

    @staticmethod
    def __new__(cls, near):
        _check_process()
        layout = {"dtype": near.dtype, "device": FAR, "layout": near.layout}
        if near.layout == torch.strided:
            layout |= {"strides": near.stride(), "storage_offset": near.storage_offset()}
        tensor = torch.Tensor._make_wrapper_subclass(cls, near.shape, **layout)
        tensor.near = near
        return tensor

    def tolist(self):
        fetched["tolist"] += 1
        work.update(waits=1, bytes=self.near.nbytes)
        return self.near.tolist()

    def __reduce_ex__(self, protocol):
        # Checkpoints hold only the values, because `map_location` cannot move this class.
        if any(
            frame.f_globals is vars(torch.serialization) for frame, _ in traceback.walk_stack(sys._getframe())
        ):
            return self.near.__reduce_ex__(protocol)
        return FarTensor, (self.near,)

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        return _compute(operation, args, kwargs or {})


@cache
def _first_process():
    return os.getpid()


def _check_process():
    if os.getpid() != _first_process():
        raise RuntimeError("Cannot re-initialize the device in forked subprocess")


def _compute(operation, args, kwargs):
    """Compute on the CPU; the result is on `FAR`, unless it is a copy to the CPU."""
    _check_process()
    name = operation.overloadpacket.__name__
    tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
    is_mixed = any(tensor.ndim > 0 and not isinstance(tensor, FarTensor) for tensor in tensors)
    if is_mixed and name not in COPIES + INDEXED:
        raise RuntimeError(f"Expected all tensors to be on the same device: {operation}")
    is_fetched = torch.device(kwargs.get("device") or FAR) != FAR
    is_fetched |= name == "copy_" and not isinstance(args[0], FarTensor)
    if name == "_local_scalar_dense" or is_fetched:
        fetched[name] += 1
        work.update(waits=1, bytes=args[name == "copy_"].near.nbytes)
    has_mask = name in INDEXED and any(each is not None and each.dtype == torch.bool for each in args[1])
    work.update(operations=not operation.is_view, waits=has_mask or name in SIZED_BY_VALUES)

    def bring(leaf):
        if isinstance(leaf, FarTensor):
            leaf = leaf.near
            if name in CONVOLUTIONS and torch.is_autocast_enabled("far"):
                leaf = leaf.bfloat16()
        return torch.device("cpu") if isinstance(leaf, torch.device) else leaf

    result = operation(*tree_map(bring, args), **tree_map(bring, kwargs))
    if is_fetched:
        return result
    in_place = {id(each.near): each for each in tensors if isinstance(each, FarTensor)}

    def send(leaf):
        if not isinstance(leaf, torch.Tensor):
            return leaf
        return in_place[id(leaf)] if id(leaf) in in_place else FarTensor(leaf)

    return tree_map(send, result)


def _empty(size, dtype=None, layout=None, device=None, pin_memory=None, memory_format=None):
    return FarTensor(torch.empty(size, dtype=dtype, memory_format=memory_format or torch.contiguous_format))


def _empty_strided(size, stride, dtype=None, layout=None, device=None, pin_memory=None):
    return FarTensor(torch.empty_strided(size, stride, dtype=dtype))


def _arange(*limits, dtype=None, layout=None, device=None, pin_memory=None):
    return FarTensor(torch.arange(*limits, dtype=dtype))


def _pin_memory(tensor, device=None):
    calls["pin_memory"] += 1
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype).copy_(tensor)  # as on CUDA


def _synchronize(device=None):
    calls["synchronize"] += 1


# A backend in Python has neither an allocator for pinned memory nor streams. As on CUDA, `torch.compile`
# cannot trace `_pin_memory`.
_host = torch.library.Library("aten", "IMPL", "CPU")
_host.impl("_pin_memory", _pin_memory)
_host.impl("is_pinned", lambda tensor, device=None: False)
torch.accelerator.synchronize = _synchronize

# Other functions that make tensors fill an empty one.
_library = torch.library.Library("aten", "IMPL", "PrivateUse1")
_library.impl("empty.memory_format", _empty)
_library.impl("empty_strided", _empty_strided)
for _overload in ("arange", "arange.start", "arange.start_step"):
    _library.impl(_overload, _arange)
# `_compute` casts convolutions itself.
_fallback = torch.library.Library("_", "IMPL", "AutocastPrivateUse1")
_fallback.fallback(torch.library.fallthrough_kernel)
