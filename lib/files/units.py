"""Read units of length, as people and programs spell them."""

import re
import unicodedata

INCH = 25_400  # micrometers

_PREFIXES = {"pico": 1e-6, "nano": 1e-3, "micro": 1, "milli": 1e3, "centi": 1e4, "deci": 1e5, "kilo": 1e9}
_MICROMETERS = {f"{prefix}meter": length for prefix, length in _PREFIXES.items()}
_MICROMETERS |= {"pm": 1e-6, "nm": 1e-3, "um": 1, "mm": 1e3, "cm": 1e4, "dm": 1e5, "m": 1e6, "km": 1e9}
_MICROMETERS |= {"a": 1e-4, "angstrom": 1e-4, "u": 1, "micron": 1, "meter": 1e6, "in": INCH, "inch": INCH}


def to_micrometers(unit: str) -> float | None:
    """Return the length of a unit such as "nm" or "Microns" in micrometers, or None if it is unknown."""
    # ImageJ and ilastik escape the characters beyond ASCII. Recent tifffile drops the backslash of \x.
    unit = re.sub(r"(?:\\+[ux]|^x)([0-9a-fA-F]{2,4})", lambda code: chr(int(code[1], 16)), unit)
    unit = unicodedata.normalize("NFKD", unit).casefold().replace("\N{GREEK SMALL LETTER MU}", "u")
    unit = re.sub(r"[\s\-\u0300-\u036f]", "", unit)  # This removes the accents of angstrom too.
    return _MICROMETERS.get(re.sub(r"(?<=...)e?s$", "", unit.replace("metre", "meter")))
