"""Find the classes that files of ground truth state, in their attributes or in a list next to them."""

import logging
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import yaml

from lib.files.listing import list_visible, read_lines
from lib.files.reading import named_errors
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

Key = int | str  # identifies a class: a value, a color such as "#ff0000", or a name
OBJECT = "object"  # the class of objects that have none
NO_FIELD = "none"  # As `class_field`, it skips the search for classes, which training does not need.

_CLASS_WORD = re.compile(r"(?i)class|categor|label")
# A field with such a word holds a measurement, a remark or a style, unless its name ends as in "area_class".
_OTHER_WORD = re.compile(
    r"\b(area|leng|perim|pixels|date|time|note|comment|descr|author|colou?r|fill|stroke)"
)
_CLASS_ENDINGS = ("class", "category", "label", "type")
_QUPATH_TYPES = {"annotation", "cell", "detection", "tile"}
_MAX_SINGLE_NAMES = 12  # More names that each occur once are those of objects.


class Objects(NamedTuple):
    """What each reader of ground truth returns."""

    labels: np.ndarray  # (H, W), integers; masked where void
    classes: Mapping[int, Key]  # of each label; empty for a label map that does not state them
    are_instances: bool = True  # False if a label may cover several objects
    colors: Mapping[int, Key] = {}  # of each label, in a label map with colors; a gray is its value
    has_values: bool = True  # False if only the `colors` are stored, and not the labels


def choose_classes(
    fields: Mapping[str, Sequence[Any]], class_field: str | None, file: Path
) -> dict[int, Key]:
    """Return the class of each shape of a file that has one, given the values of each field.

    Raises an InputError that lists the fields if `class_field` is missing, or is needed to choose.
    """
    if class_field == NO_FIELD:
        return {}
    columns = {name: [to_key(value) for value in values] for name, values in fields.items()}
    names = _find_class_fields(columns) if class_field is None else [class_field]
    advice = f"set `class_field` to one of {', '.join([*columns, NO_FIELD])}"
    if not names:
        if columns and not _is_from_qupath(columns):
            text = "no field of %s seems to hold classes, so all its shapes form one class; %s"
            log_once(logger, "no class field", text, file, advice)
        return {}
    if len(names) > 1 or names[0] not in columns:
        problem = f"has no field {class_field}" if class_field else "has several fields that may hold classes"
        raise InputError(f"{file} {problem}; {advice}")
    text = "the classes come from the field %s of %s; `class_field` selects another"
    log_once(logger, ("class field", names[0]), text, names[0], file, level=logging.INFO)
    # The value 0 is reserved for the pixels outside all shapes.
    return {idx: key or "class 0" for idx, key in enumerate(columns[names[0]]) if key is not None}


def to_key(value: Any) -> Key | None:
    """Return the class that the value of a field stands for, or None if it is empty or a measurement."""
    match value:
        case str(name) | {"name": str(name)}:
            return name.strip() or None
        case {"names": [*names]}:  # a derived class of QuPath
            return ": ".join(names)
        case dict():  # the checkboxes of VIA
            return ", ".join(name for name, is_checked in value.items() if is_checked is True) or None
        case int() | float() if float(value).is_integer():
            return int(value)
    return None


def _is_from_qupath(columns: Mapping[str, Sequence[Key | None]]) -> bool:
    return not _QUPATH_TYPES.isdisjoint(columns.get("objectType") or columns.get("object_type") or ())


def _find_class_fields(columns: Mapping[str, Sequence[Key | None]]) -> list[str]:
    """Return the fields that may hold the classes. Of a code and a name that agree, the name is kept."""
    if "classification" in columns:
        return ["classification"]
    if _is_from_qupath(columns):
        return []
    ranks = {name: rank for name, values in columns.items() if (rank := _rank_field(name, values))}
    codes_first = sorted(ranks, key=lambda name: any(isinstance(each, str) for each in columns[name]))
    by_partition = {}
    for name in codes_first:
        numbers = {value: idx for idx, value in enumerate(dict.fromkeys(columns[name]))}
        partition = tuple(numbers[value] for value in columns[name])
        replaces_code = partition in by_partition and len(numbers) > 1
        if ranks[name] == max(ranks.values()) or replaces_code:
            by_partition[partition] = name
    return list(by_partition.values())


def _rank_field(name: str, values: Sequence[Key | None]) -> int:
    """Return how plainly a field holds classes, from 0 (not at all) to 3 (its name says so)."""
    words = re.sub(r"_|(?<=[a-z])(?=[A-Z])", " ", name).lower()
    distinct = set(values) - {None}
    if not distinct or (_OTHER_WORD.search(words) and not words.endswith(_CLASS_ENDINGS)):
        return 0
    repeats = 1 < len(distinct) < len(values) - values.count(None)
    has_words = not any(re.search(r"\d", str(each)) for each in distinct)
    are_few = len(distinct) <= _MAX_SINGLE_NAMES
    if _CLASS_WORD.search(name) and (repeats or has_words or are_few):
        return 3
    if repeats or (has_words and are_few):
        return 2 if len(distinct) > 1 else 1
    return 0


def read_yolo_names(file: Path) -> dict[Key, str]:
    """Return the names of "class 0" and so on, from the data.yaml or classes.txt nearest to a YOLO file."""
    for folder in file.absolute().parents[:3]:
        for listing in list_visible(folder, "data*.y*ml") + list_visible(folder, "classes.txt"):
            with named_errors(listing, "list of classes"):
                if listing.suffix == ".txt":
                    names = read_lines(listing)
                else:  # The base loader keeps names such as "no" as text.
                    names = yaml.load(listing.read_bytes(), yaml.BaseLoader).get("names")
                if names:
                    pairs = names.items() if isinstance(names, dict) else enumerate(names)
                    return {f"class {number}": name for number, name in pairs}
    return {}


def read_color_names(file: Path) -> dict[Key, str]:
    """Return the class of each color of a label map, from the list in CVAT's export of masks or of CamVid."""
    rgb = r"(?P<r>\d+)[,\s]+(?P<g>\d+)[,\s]+(?P<b>\d+)"
    patterns = {"labelmap.txt": rf"(?P<name>[^#].*?):\s*{rgb}", "label_colors.txt": rf"{rgb}\s+(?P<name>.+)"}
    for folder in file.absolute().parents[:3]:
        for name, pattern in patterns.items():
            if (folder / name).is_file():
                entries = filter(None, map(re.compile(pattern).match, read_lines(folder / name)))
                return {color_key([int(each[part]) for part in "rgb"]): each["name"] for each in entries}
    return {}


def color_key(color: Sequence[int]) -> Key:
    """Return the value of a gray, and a text such as "#ff0000" for another color."""
    return color[0] if len(set(color)) == 1 else "#{:02x}{:02x}{:02x}".format(*color)
