"""Assign classes to the labels of a dataset, and guess them for label maps that state none."""

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from unicodedata import normalize

import numpy as np
from scipy import ndimage
from skimage.measure import label as find_components

from lib.files.ground_truth.stored_labels import Key
from lib.files.pairing.candidates import folder_of, without_shared_start
from lib.files.pairing.kinds import PARTS

logger = logging.getLogger(__name__)

BACKGROUND = 0
OBJECT = "object"  # the class of objects that have none

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+|\d+")  # also in CamelCase
_SPLIT = "|".join([*PARTS, "dev", "eval"])
_SPLIT_WORD = re.compile(rf"(?i)(?<![a-z])({_SPLIT})(?![a-z])")
# The name of a folder of masks that consists of these words says nothing about a class.
_GENERIC = re.compile(
    rf"(({_SPLIT}|obj|object|instance|mask|label|annot|annotation|gt|groundtruth|seg|segmentation|batch|part"
    r"|set|(split|fold)\d|\d)s?)*"
)
_MAX_SHARED_VALUES = 4  # If most maps have the same values, and at most this many, these are classes.
MAX_CLASSES = 64  # A map with more values shows instances.
_MAX_SCATTERED = 0.2  # fraction of the instances that may consist of several parts, as after an occlusion
_MIN_VARIANCE = 0.04**2  # of the relative colors of objects that differ in appearance
_DARK = 16  # gray levels; a darker background says little about the exposure
_WHITES = {1, 2**8 - 1, 2**16 - 1}


@dataclass
class Legend:
    """The meaning of the labels that occur in one file of ground truth."""

    file: Path
    image: Path
    keys: dict[int, Key]  # the class of each label; void labels are missing
    are_instances: bool
    colors: dict[int, Key]  # see `read_colors`
    looks: dict[int, tuple[bool, np.ndarray]]  # see `describe_segments`

    @property
    def foreground(self) -> set[Key]:
        """The classes other than the background."""
        return set(self.keys.values()) - {BACKGROUND}

    def ignore(self, value: int | None) -> None:
        """Make a value void. A shape that is named "background" stays labeled, even if 0 is ignored."""
        self.keys = {label: key for label, key in self.keys.items() if key != value}
        if value in self.colors and (value != BACKGROUND or self.colors[value] == BACKGROUND):
            self.keys.pop(value, None)  # The option may also name the index of a color.

    def set_class(self, key: Key, *, are_instances: bool) -> None:
        """Give one class to all labels but the background."""
        self.keys = {label: BACKGROUND if old == BACKGROUND else key for label, old in self.keys.items()}
        self.are_instances = are_instances


def to_name(key: Key) -> str:
    """Return the name of a class in the outputs."""
    name = f"class {key}" if isinstance(key, int) else normalize("NFC", str(key).strip())
    return "background" if key == BACKGROUND or name.strip("_").casefold() == "background" else name


def describe_segments(
    labels: np.ndarray, present: list[int], image_rgb: np.ndarray
) -> dict[int, tuple[bool, np.ndarray]]:
    """Return for each label whether it has several parts, and its color relative to the exposure."""
    if not 1 < len(present) <= MAX_CLASSES:
        return {}
    described, brightness = {}, np.median(image_rgb[::4, ::4]) + _DARK
    boxes = ndimage.find_objects(np.searchsorted(present, np.ma.getdata(labels)) + 1)
    for label, box in zip(present, boxes, strict=False):
        is_inside = np.ma.getdata(labels[box]) == label
        parts = np.bincount(find_components(is_inside)[is_inside])
        described[label] = (
            bool(parts.max() < 0.9 * parts.sum()),
            image_rgb[box][is_inside].mean(axis=0) / brightness,
        )
    return described


def unify_palettes(legends: Sequence[Legend]) -> list[str]:
    """Identify labels by their colors if their palette indices mean different things in different files."""
    pairs = {(each.keys[label], color) for each in legends for label, color in each.colors.items()}
    keys, colors = ({pair[idx] for pair in pairs} for idx in (0, 1))
    # Files with the same few indices, each in colors of its own, have only been recolored.
    is_recolored = all(len(each.keys) == len(keys) > 2 for each in legends)
    differ = len(colors) < len(pairs) or (len(keys) < len(pairs) and not is_recolored)
    if not differ or keys == {BACKGROUND, 255}:
        return []
    for legend in legends:
        legend.keys |= legend.colors
    return [
        "the palettes differ, so labels are identified by their colors (`label_maps` classes overrides this)"
    ]


def interpret_values(legends: Sequence[Legend], label_maps: str | None) -> list[str]:
    """Set the classes of label maps that state none, and return what the log says about them."""
    has_parts = len({each.image for each in legends}) < len(legends)  # Some image has several files.
    folders, notes = _find_class_folders(legends, has_parts=has_parts), []
    is_binary = all(len(each.foreground) <= 1 for each in legends)
    may_merge = is_binary or label_maps != "classes"
    if (
        all(folders)
        and len(set(folders)) > 1
        and may_merge
        and (has_parts or (is_binary and label_maps is None))
    ):
        for legend, folder in zip(legends, folders, strict=True):
            is_one_object = legend.file.parent.name == legend.image.stem
            legend.set_class(
                folder, are_instances=is_one_object or not is_binary or label_maps == "instances"
            )
        return ["each folder of masks is a class" + ("" if has_parts else " (`label_maps` overrides this)")]
    values = set().union(*(each.foreground for each in legends))
    if label_maps is None and is_binary and len(values) > 1 and values <= _WHITES:
        notes.append("binary masks of different bit depths show one class (`label_maps` overrides this)")
        for legend in legends:
            legend.set_class(255, are_instances=False)
    kind = label_maps or ("instances" if has_parts or _are_instances(legends) else "classes")
    if label_maps is None:
        notes.append(f"the label maps seem to hold {kind}; `label_maps` overrides this guess")
    # An image editor converts 8 to 16 bits by this factor.
    narrowed: dict[Key, Key] = {257 * value: value for value in values if isinstance(value, int)}
    for legend in legends:
        if kind == "instances":
            legend.set_class(OBJECT, are_instances=True)
        elif label_maps is None and legend.foreground and legend.foreground <= narrowed.keys():
            legend.keys = {label: narrowed.get(key, key) for label, key in legend.keys.items()}
            notes.append("16-bit values are matched with 8-bit ones (`label_maps` classes overrides this)")
    return notes


def assign_values(keys: set[Key]) -> dict[str, int]:
    """Return the value of each name in a mask, in order. Stored values are kept, and other names follow."""
    values = {to_name(key): key for key in keys if isinstance(key, int) and 0 <= key < 2**31}
    others = {to_name(key) for key in keys} - values.keys()
    for name in sorted(others, key=lambda name: (len(name) if name.startswith("class ") else 0, name)):
        values[name] = BACKGROUND if name == "background" else max(values.values(), default=0) + 1
    counts = Counter(name.casefold() for name in values)
    if alike := ", ".join(name for name in values if counts[name.casefold()] > 1):
        logger.warning("the classes %s differ only in case; rename them if they are the same", alike)
    return dict(sorted(values.items(), key=lambda item: item[1]))


def _find_class_folders(legends: Sequence[Legend], *, has_parts: bool) -> list[str]:
    """Return the innermost folder of each label map that names neither a split, nor masks, nor its image."""
    folders = []
    for legend in legends:
        own, of_image = without_shared_start(folder_of(legend.file), folder_of(legend.image))
        shared = set() if has_parts else set(_WORD.findall(" ".join(of_image)))
        names = (name for name in reversed(own) if name not in (*of_image, legend.image.stem))
        folders.append(next((name for name in names if not _is_generic(name, shared)), ""))
    if len({split.lower() for name in folders for split in _SPLIT_WORD.findall(name)}) < 2:
        return folders  # The word of a single split may be part of a class, as in "test_tube".
    return [_SPLIT_WORD.sub("", name).strip("_- ") for name in folders]


def _is_generic(folder: str, words_of_image: set[str]) -> bool:
    words = (word for word in _WORD.findall(folder) if word not in words_of_image)
    return _GENERIC.fullmatch("".join(words).lower()) is not None


def _are_instances(legends: Sequence[Legend]) -> bool:
    """Return True if each value marks one object on a background, and says nothing about its appearance."""
    values = [each.foreground for each in legends if each.foreground]
    n_values = len(set().union(*values))
    if max(map(len, values), default=0) >= MAX_CLASSES:
        return True
    if n_values <= _MAX_SHARED_VALUES and 2 * sum(len(each) == n_values for each in values) > len(values):
        return False
    looks = defaultdict(list)
    for legend in legends:
        for label in legend.keys.keys() & legend.looks.keys():
            looks[legend.keys[label]].append(legend.looks[label])
    if looks.pop(BACKGROUND, None) is None or len(looks) < 2:
        return False
    if np.mean([is_scattered for each in looks.values() for is_scattered, _ in each]) > _MAX_SCATTERED:
        return False
    groups = [np.array([color for _, color in each]) for each in looks.values()]
    n_repeats = sum(len(colors) - 1 for colors in groups)
    if n_repeats == 0:  # No value occurs in two images.
        return len(groups) > _MAX_SHARED_VALUES
    within = sum(np.square(colors - colors.mean(axis=0)).sum() for colors in groups) / n_repeats
    overall = np.concatenate(groups).var(axis=0, ddof=1).sum()
    return bool(within > overall / 4 or overall < _MIN_VARIANCE)
