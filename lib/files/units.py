"""Read units of length and time, as people and programs spell them."""

import math
import re
import unicodedata

INCH = 25_400  # micrometers

_PREFIXES = {"pico": 1e-6, "nano": 1e-3, "micro": 1, "milli": 1e3, "centi": 1e4, "deci": 1e5, "kilo": 1e9}
_MICROMETERS = {f"{prefix}meter": length for prefix, length in _PREFIXES.items()}
_MICROMETERS |= {"pm": 1e-6, "nm": 1e-3, "um": 1, "mm": 1e3, "cm": 1e4, "dm": 1e5, "m": 1e6, "km": 1e9}
_MICROMETERS |= {"a": 1e-4, "angstrom": 1e-4, "u": 1, "micron": 1, "meter": 1e6, "in": INCH, "inch": INCH}

_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1, "min": 60, "h": 3600, "d": 86_400}
_SECONDS |= {"nsec": 1e-9, "usec": 1e-6, "msec": 1e-3, "sec": 1, "hr": 3600}
_SECONDS |= {"microsecond": 1e-6, "millisecond": 1e-3, "second": 1, "minute": 60, "hour": 3600, "day": 86_400}


def to_micrometers(unit: str) -> float | None:
    """Return the length of a unit such as "nm" or "Microns" in micrometers, or None if it is unknown."""
    return _MICROMETERS.get(re.sub(r"(?<=...)e?s$", "", _normalize(unit).replace("metre", "meter")))


def to_seconds(value: str | float | None, unit: str) -> float:
    """Return a time in a unit such as "ms" or "Minutes" in seconds, or NaN if either is unknown."""
    try:
        return float(str(value)) * _SECONDS[re.sub(r"(?<=..)s$", "", _normalize(str(unit)))]
    except ValueError, KeyError:
        return math.nan


def _normalize(unit: str) -> str:
    # ImageJ and ilastik escape the characters beyond ASCII. Recent tifffile drops the backslash of \x.
    unit = re.sub(r"(?:\\+[ux]|^x)([0-9a-fA-F]{2,4})", lambda code: chr(int(code[1], 16)), unit)
    unit = unicodedata.normalize("NFKD", unit).casefold().replace("\N{GREEK SMALL LETTER MU}", "u")
    return re.sub(r"[\s\-\u0300-\u036f]", "", unit)  # This removes the accents of angstrom too.
