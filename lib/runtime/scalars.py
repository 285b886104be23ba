"""Convert NumPy scalars, as a loop over an array yields them, to the numbers of Python."""

from collections.abc import Mapping
from typing import Any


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
