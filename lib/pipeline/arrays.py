"""The operations that NumPy and PyTorch spell differently. A result has the type and the device of its input.

All other operations of the graph stages are methods of both types, or functions of their `namespace`. Two
differences remain: an integer tensor times a Python float is float32, and indices of tensors must be int64.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from lib.runtime.device import to_device

Array: TypeAlias = np.ndarray | Tensor  # noqa: UP040 (for isinstance)


def namespace(values: Array) -> Any:
    """Return the module `torch` for a tensor, and `numpy` for an array."""
    return torch if isinstance(values, Tensor) else np


def as_array(values: Array) -> np.ndarray:
    """Return an array as it is, and a tensor as an array on the CPU."""
    if not isinstance(values, Tensor):
        return np.asanyarray(values)
    values = values.detach().cpu()
    return (values.float() if values.dtype == torch.bfloat16 else values).numpy()


def to_arrays[Record: NamedTuple](record: Record) -> Record:
    """Return a named tuple whose tensors are replaced by arrays."""
    return record._make(as_array(each) if isinstance(each, Tensor) else each for each in record)


def convert(values: Array, like: Array) -> Array:
    """Return values with the type and the device of `like`."""
    return to_device(values, like.device) if isinstance(like, Tensor) else as_array(values)


def stack(parts: Sequence[Array], device: torch.device | str | None = None) -> Array:
    """Stack arrays, or arrays and tensors on a `device`. If all parts are arrays, they take one transfer."""
    if all(isinstance(each, np.ndarray) for each in parts):
        return np.stack(parts) if device is None else to_device(np.stack(parts), device)
    if len(parts) == 1:
        return to_device(parts[0][None], device)
    like = next(each for each in parts if isinstance(each, Tensor))  # The tensors then take one transfer too.
    tensors = [each if isinstance(each, Tensor) else convert(each.copy(), like) for each in parts]
    return to_device(torch.stack(tensors), device)


def cast(values: Array, dtype: str) -> Array:
    """Return values with a data type, without a copy if they have it."""
    if isinstance(values, Tensor):
        return values.to(getattr(torch, dtype))
    return values.astype(dtype, copy=False)


def as_labels(values: Array) -> Array:
    """Return integers with the data type of label maps: int32 for an array, and int64 for a tensor."""
    return cast(values, "int64" if isinstance(values, Tensor) else "int32")


def copy(values: Array) -> Array:
    """Return a contiguous copy."""
    return (
        values.clone(memory_format=torch.contiguous_format) if isinstance(values, Tensor) else values.copy()
    )


def full(shape: int | Sequence[int], value: float, like: Array) -> Array:
    """Return a constant, whose data type is bool, int64 or float64, like that of `value`."""
    xp, shape = namespace(like), (shape,) if isinstance(shape, int) else tuple(shape)
    return xp.full(shape, value, dtype=type(value), device=like.device)


def arange(n: int, like: Array) -> Array:
    """Return the indices from 0 to n - 1."""
    return namespace(like).arange(n, device=like.device)


def nonzero(mask: Array) -> Array:
    """Return the flat indices at which a mask is set. The host waits for a GPU to count them."""
    return mask.ravel().nonzero()[:, 0] if isinstance(mask, Tensor) else np.flatnonzero(mask)


def take(values: Array, idx: Array, axis: int = 0) -> Array:
    """Select the entries `idx` (n,) along an axis. This is faster than indexing."""
    return values.index_select(axis, idx) if isinstance(values, Tensor) else values.take(idx, axis=axis)


def fill_at(values: Array, idx: Array, value: int) -> None:
    """Set the entries `idx` (n,) to a number. An assignment would wait for a GPU to receive that number."""
    if isinstance(values, Tensor):
        values.index_fill_(0, idx, value)
    else:
        values[idx] = value


def repeat(values: Array, counts: Array | int, length: int, axis: int = 0) -> Array:
    """Repeat each entry along an axis. With the `length` of the result, the host need not wait for a GPU."""
    if isinstance(values, Tensor):
        return values.repeat_interleave(counts, axis, output_size=length)
    return values.repeat(counts, axis)


def sum_at(idx: Array, values: Array | None, n: int) -> Array:
    """Sum values (m,) or (m, C) by their index, (n,) or (n, C). Without values, count the indices.

    The sums are float64, so the order in which a GPU adds the values hardly matters.
    """
    if isinstance(idx, Tensor):
        values = full(len(idx), 1.0, like=idx) if values is None else values.double()
        return values.new_zeros(n, *values.shape[1:]).index_add_(0, idx, values)
    if values is None or values.ndim == 1:
        return np.bincount(idx, values, n).astype(np.float64, copy=False)
    idx, sums = idx.astype(np.intp, copy=False), np.empty((n, values.shape[1]))
    for column, weights in zip(sums.T, values.T, strict=True):
        column[:] = np.bincount(idx, weights, n)
    return sums


def min_at(target: Array, idx: Array, values: Array) -> Array:
    """Lower `target[idx]` to `values` in place, and return it. The indices may repeat."""
    if isinstance(target, Tensor):
        return target.scatter_reduce_(0, idx, values, "amin")
    np.minimum.at(target, idx, values)
    return target


def gradient(values: Array, axis: int) -> Array:
    """Return the central differences along an axis."""
    return (
        torch.gradient(values, dim=axis)[0] if isinstance(values, Tensor) else np.gradient(values, axis=axis)
    )


def sum_columns(values: Array) -> Array:
    """Return `values.sum(axis=1)`, which is several times slower in NumPy for a few columns."""
    return values.sum(1) if isinstance(values, Tensor) else np.einsum("nc->n", values)


def dot_rows(first: Array, second: Array) -> Array:
    """Return the dot product of each pair of rows, (n, C) to (n,)."""
    return (first * second).sum(1) if isinstance(first, Tensor) else np.einsum("nc,nc->n", first, second)


def to_bits(is_set: Array) -> Array:
    """Pack eight booleans into an integer, (8, n) to (n,). The first one is the lowest bit."""
    if isinstance(is_set, Tensor):
        return (is_set << arange(8, like=is_set)[:, None]).sum(0)
    return np.einsum("k,kn->n", (1 << np.arange(8)).astype(np.uint8), is_set.view(np.uint8))


def sort(values: Tensor) -> Tensor:
    """Sort a tensor along its last axis. On a CPU, NumPy is ten times as fast."""
    return torch.from_numpy(np.sort(values.numpy())) if values.is_cpu else values.sort().values


def order_by(*keys: Array) -> Array:
    """Return the stable order by the first key, then by the second key, and so on."""
    if not isinstance(keys[0], Tensor):
        return np.lexsort(keys[::-1])
    order = keys[-1].argsort(stable=True)
    for key in keys[-2::-1]:
        order = order[key[order].argsort(stable=True)]
    return order


def unique_inverse(keys: Array) -> tuple[Array, Array]:
    """Return the sorted distinct keys, which are non-negative int64, and the index of each key among them."""
    n_bits = len(keys).bit_length()
    if isinstance(keys, Tensor) or int(keys.max(initial=0)).bit_length() + n_bits > 63:
        return namespace(keys).unique(keys, return_inverse=True)
    packed = (keys << n_bits) + np.arange(len(keys))  # Sorting with the index in the low bits is faster.
    packed.sort()
    keys, inverse = packed >> n_bits, np.empty_like(packed)
    is_first = np.ones(len(keys), bool)
    np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
    inverse[packed & (2**n_bits - 1)] = is_first.cumsum() - 1
    return keys.compress(is_first), inverse
