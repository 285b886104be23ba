"""Convert NumPy scalars, as a loop over an array yields them, to the numbers of Python."""

from collections.abc import Mapping
from operator import index
from typing import Any

from lib.runtime.errors import InputError


class DefaultInt(int):
    """A default that can be told from the same number as an argument."""


def to_builtin(value: Any) -> Any:
    """Return a value with Python scalars instead of NumPy scalars, also within lists, tuples and mappings.

    NumPy scalars lack some methods of `int`, overflow in small types, and cannot be loaded from a checkpoint.
    """
    if isinstance(value, Mapping):
        return {to_builtin(key): to_builtin(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        items = map(to_builtin, value)
        return value._make(items) if hasattr(value, "_make") else type(value)(items)
    return value.item() if getattr(value, "shape", None) == () else value


def to_count(n_spixels: Any, parameter: str = "n_spixels") -> int:
    """Return a number of superpixels as an `int`. As in scikit-image, a fraction is rounded down."""
    try:
        return index(int(n_spixels))  # `index` makes a symbol of `torch.compile` concrete.
    except TypeError, ValueError, OverflowError:
        raise InputError(f"must be a finite number, got {n_spixels!r:.60}", parameter=parameter) from None
