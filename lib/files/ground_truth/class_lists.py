"""Find and read the lists of classes that YOLO, CVAT, CamVid and labelme keep above their label files."""

import re
from collections.abc import Sequence
from contextlib import suppress
from os.path import abspath
from pathlib import Path

import yaml

from lib.files.ground_truth.label_maps import color_key
from lib.files.ground_truth.stored_labels import Key
from lib.files.pairing.candidates import UNPACKED
from lib.files.pairing.kinds import IMAGE_WORDS, PARTS
from lib.files.pairing.listing import list_visible
from lib.files.reading import named_errors
from lib.files.text import read_text
from lib.runtime.errors import InputError

# Within a folder, the first pattern that matches a list is used.
YOLO_LISTS = ("data.y*ml", "data*.y*ml", "classes.txt", "*.y*ml", "obj.names")
COLOR_LISTS = ("labelmap.txt", "label_colors.txt")
INDEX_LISTS = ("class_names.txt",)

_RGB = r"(?P<r>\d+)[,\s]+(?P<g>\d+)[,\s]+(?P<b>\d+)"
_COLOR_LINES = {
    "labelmap.txt": rf"(?P<name>[^#].*?):\s*{_RGB}",
    "label_colors.txt": rf"{_RGB}\s+(?P<name>.+)",
}

ClassList = tuple[Path, dict[Key, str]]  # a file, and the name of each number or color


def find_class_list(start: Path, root: Path, patterns: Sequence[str]) -> ClassList | None:
    """Return the nearest list in or above a folder of labels, up to the top of the dataset in `root`."""
    start, root = Path(abspath(start)), Path(abspath(root))
    for folder in (start, *start.parents):
        for pattern in patterns:
            lists = [(file, names) for file in list_visible(folder, pattern) if (names := _read_list(file))]
            if others := [file for file, names in lists if names != lists[0][1]]:
                raise InputError(f"{lists[0][0]} and {others[0]} list different classes; remove one of them")
            if lists:
                return lists[0]
        is_top = root.is_relative_to(folder) and folder.name.lower() not in IMAGE_WORDS | PARTS.keys()
        if is_top or folder.name.startswith(UNPACKED):
            break
    return None


def _read_list(file: Path) -> dict[Key, str]:
    """Return the name of each number or color. A color that is listed with several names gets none."""
    with named_errors(file, "list of classes"):
        if file.suffix.lower() in (".yaml", ".yml"):
            return _read_yaml(file)
        lines = [line.strip() for line in re.split(r"\r*\n|\r", read_text(file).rstrip())]
        if file.name not in _COLOR_LINES:
            lines = lines[1:] if lines[0] == "__ignore__" and file.name in INDEX_LISTS else lines  # class -1
            return {idx: line for idx, line in enumerate(lines) if line}
        names: dict[Key, str] = {}
        for entry in filter(None, map(re.compile(_COLOR_LINES[file.name]).match, lines)):
            color = color_key([int(entry[part]) for part in "rgb"])
            names[color] = entry["name"] if names.get(color, entry["name"]) == entry["name"] else ""
        return names


def _read_yaml(file: Path) -> dict[Key, str]:
    """Return the `names` of a YOLO dataset, or nothing for the YAML file of another program."""
    text = read_text(file)
    if not re.search(r"\bnames[\"']?\s*:", text):
        return {}
    match yaml.load(text, yaml.BaseLoader):  # The base loader keeps names such as "no" as text.
        case {"names": list(names)}:
            return dict(enumerate(names))
        case {"names": dict(names)}:
            return {int(number): name for number, name in names.items()}
        case {"names": str(path)} if path:
            with suppress(InputError):
                return _read_list(file.parent / path) if not path.endswith((".yaml", ".yml")) else {}
            raise InputError(f"has `names: {path}`, which is neither a list of classes nor a readable file")
    return {}
