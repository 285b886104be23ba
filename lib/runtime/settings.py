"""Check settings by their types, whether they come from a caller or from a file."""

import math
from collections.abc import Mapping
from numbers import Integral, Real
from types import UnionType
from typing import Any, get_args, get_origin

from lib.runtime.errors import InputError

# A number is finite and at least 0, except for these settings. Those without a limit may even be NaN.
_LOWEST: dict[str, float | None] = {
    **dict.fromkeys(("n_iter", "sample_step", "downsampling", "reduce", "fine_factor", "spixel_size"), 1),
    "frame_scale": 1,
    **dict.fromkeys(("fine_width", "min_spixel_width", "extra_std"), 1e-30),
    **dict.fromkeys(("extra_mean", "extra_missing", "best_score", "counted_score", "scores")),
    "validated_step": -1,
}


def check_settings(values: Mapping[str, Any], types: Mapping[str, Any], file: object = None) -> None:
    """Raise an InputError for a value that does not fit the type of its name. It names `file`, if given."""
    for name, kind in types.items():
        lowest = _LOWEST.get(name, 0)
        if name not in values or has_type(values[name], kind, lowest):
            continue
        if name.startswith(("min_", "max_")) and has_type(values[name], float) and values[name] > 0:
            continue  # A limit may be infinite.
        if file is not None:
            raise InputError(f"{file} is damaged: its entry {name} cannot be {values[name]!r:.60}")
        noun = "a whole number" if has_type(values[name], float, lowest) else "a number"
        raise InputError(f"{values[name]!r} is not {noun} of at least {lowest}", parameter=name)


def has_type(value: Any, kind: Any, lowest: float | None = None) -> bool:
    """Return True if a value fits a type annotation, and its numbers are finite and at least `lowest`."""
    origin, parts = get_origin(kind), get_args(kind)
    if origin is UnionType:
        return any(has_type(value, part, lowest) for part in parts)
    if origin is list:
        return isinstance(value, list | tuple) and all(has_type(each, parts[0], lowest) for each in value)
    if origin in (dict, Mapping):
        items = value.items() if isinstance(value, Mapping) else ()
        fits = [has_type(key, parts[0], 1) and has_type(each, parts[1], lowest) for key, each in items]
        return bool(fits) and all(fits)
    if kind in (int, float):
        is_number = isinstance(value, Integral if kind is int else Real)
        return is_number and (lowest is None or lowest <= value < math.inf)
    return kind is Any or isinstance(value, int if kind is bool else kind)
