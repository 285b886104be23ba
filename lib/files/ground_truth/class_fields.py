"""Find the fields of vector files and VIA files that may hold classes."""

import re
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from lib.files.ground_truth.stored_labels import Key, Shape

_CLASS_WORD = re.compile(r"(?i)class|categor|label")
# Such a word marks a measurement, a remark, a person or a style, unless the name ends as in "area_class".
_OTHER_WORD = re.compile(
    r"\b(area|leng|perim|pixels|date|time|note|comment|descr|colou?r|fill|stroke"
    r"|author|annotator|creator|editor|observer|operator|surveyor|user\b|by\b)"
)
_CLASS_ENDINGS = ("class", "category", "label", "type")
_MAX_SINGLE_NAMES = 12  # More names that each occur once are those of objects.
_QUPATH_TYPE = re.compile(r"(?i)(?:path)?(annotation|cell|detection|tile|tma)(?:_?core)?(?:object)?")
_QUPATH_FIELDS = {
    "id",
    "objectType",
    "object_type",
    "classification",
    "name",
    "color",
    "isLocked",
    "isMissing",
}
_QUPATH_FIELDS |= {"measurements", "metadata"}

Column = list[list[Key | None]]  # the values of a field in each file


def to_key(value: Any) -> Key | None:
    """Return the class that the value of a field stands for, or None if it is empty or a measurement."""
    match value:
        case {"parentClass": dict(parent), "name": str(name)}:  # a derived class before QuPath 0.4
            return f"{to_key(parent)}: {name}"
        case str(name) | {"name": str(name)}:
            return name.strip() or None
        case {"names": [*names]}:  # a derived class since QuPath 0.4
            return ": ".join(names)
        case dict():  # the checkboxes of VIA
            return ", ".join(name for name, is_checked in value.items() if is_checked is True) or None
        case int() | float() if float(value).is_integer():
            return int(value)
    return None


def find_code(shape: Shape, key: Key) -> int | None:
    """Return the number of a shape's class `key`: its name if that is a number, or else its ID or code."""
    codes = (
        value for name, value in shape.fields.items() if _CLASS_WORD.search(name) or "code" in name.lower()
    )
    texts = (str(to_key(each)).removeprefix("class ") for each in (key, shape.number, *codes))
    return next((int(text) for text in texts if text.removeprefix("-").isdecimal()), None)


def qupath_type(shape: Shape) -> str:
    """Return "annotation", "cell", "detection", "tile" or "tma" for an object of QuPath, and otherwise ""."""
    fields = {name: value for name, value in shape.fields.items() if value is not None}
    has_class = isinstance(stated := fields.get("classification"), dict) and not {"name", "names"}.isdisjoint(
        stated
    )
    if (
        not has_class and not fields.keys() <= _QUPATH_FIELDS
    ):  # Other programs also have types such as "cell".
        return ""
    types = [str(fields.get(name)) for name in ("objectType", "object_type", "id")]
    default = "annotation" if has_class else ""
    return next((match[1].lower() for match in map(_QUPATH_TYPE.fullmatch, types) if match), default)


def find_class_fields(files: Mapping[Any, Sequence[Shape]]) -> dict[Any, list[str]]:
    """Return the fields of each file that may hold its classes, judged by their values in all files.

    Files without the best field get the best of their own, except for those that have lost to another.
    """
    found: dict[Any, list[str]] = {}
    unused: dict[Hashable, set[str]] = {}  # the fields of the undecided files
    for file, shapes in files.items():
        unused[file] = {name for shape in shapes for name in shape.fields}
        if any(map(qupath_type, shapes)):
            found[file] = ["classification"]
            del unused[file]
    while names := _find_best_fields(
        {
            name: [[to_key(shape.fields.get(name)) for shape in files[file]] for file in unused]
            for name in sorted(set().union(*unused.values()))
        }
    ):
        decided = {file: fields for file, fields in unused.items() if fields.intersection(names)}
        found |= {file: [name for name in names if name in fields] for file, fields in decided.items()}
        unused = {file: unused[file].difference(*decided.values()) for file in unused if file not in decided}
    return found


def _find_best_fields(columns: Mapping[str, Column]) -> list[str]:
    """Return the fields with the highest rank. Of a code and a name that agree, the name is kept."""
    ranks = {name: rank for name, column in columns.items() if (rank := _rank_field(name, column))}
    pooled = {name: [value for values in columns[name] for value in values] for name in ranks}
    by_partition = {}
    for name in sorted(ranks, key=lambda name: any(isinstance(each, str) for each in pooled[name])):
        numbers = {value: idx for idx, value in enumerate(dict.fromkeys(pooled[name]))}
        partition = tuple(numbers[value] for value in pooled[name])
        replaces_code = partition in by_partition and len(numbers) > 1
        if ranks[name] == max(ranks.values()) or replaces_code:
            by_partition[partition] = name
    return list(by_partition.values())


def _rank_field(name: str, column: Column) -> int:
    """Return how plainly a field holds classes, from 0 (not at all) to 5 (its name and values say so)."""
    words = re.sub(r"_|(?<=[a-z])(?=[A-Z])", " ", name).lower()
    of_files = [[value for value in values if value is not None] for values in column]
    distinct = set().union(*of_files)
    if not distinct or (_OTHER_WORD.search(words) and not words.endswith(_CLASS_ENDINGS)):
        return 0
    has_words = not any(re.search(r"\d", str(each)) for each in distinct)
    are_few = len(distinct) <= _MAX_SINGLE_NAMES
    varies_in_a_file = any(len(set(values)) > 1 for values in of_files)
    if has_words:
        repeats = 1 < len(distinct) < sum(map(len, of_files))
    else:  # The numbers of objects start again in each file, and the number of a file fills the whole file.
        is_code = varies_in_a_file or words.endswith(("code", *_CLASS_ENDINGS))
        repeats = is_code and len(distinct) > 1 and any(len(set(each)) < len(each) for each in of_files)
    if _CLASS_WORD.search(name) and (repeats or has_words or are_few):
        return 5 if len(distinct) > 1 else 4
    if not repeats and not (has_words and are_few):
        return 0
    if len(distinct) == 1:
        return 1
    return 3 if varies_in_a_file or words.endswith(_CLASS_ENDINGS) else 2
