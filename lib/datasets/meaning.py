"""Decide what the labels mean in the label maps of a dataset that state no classes."""

import logging
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from scipy import ndimage
from skimage.measure import label as find_components

from lib.datasets.class_fields import OBJECT, Key
from lib.files.places import PARTS

logger = logging.getLogger(__name__)

BACKGROUND = 0

_MAX_SHARED_VALUES = 4  # If most maps have the same values, and at most this many, these are classes.
_MAX_CLASSES = 64  # A map with more values shows instances.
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
    colors: dict[int, Key]  # see `Objects`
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


def describe_segments(
    labels: np.ndarray, present: list[int], image_rgb: np.ndarray
) -> dict[int, tuple[bool, np.ndarray]]:
    """Return for each label whether it has several parts, and its color relative to the exposure."""
    if not 1 < len(present) <= _MAX_CLASSES:
        return {}
    described, brightness = {}, np.median(image_rgb[::4, ::4]) + _DARK
    boxes = ndimage.find_objects(np.searchsorted(present, np.ma.getdata(labels)) + 1)
    for label, box in zip(present, boxes, strict=False):
        is_inside = np.ma.getdata(labels[box]) == label
        parts = np.bincount(find_components(is_inside)[is_inside])
        described[label] = (
            parts.max() < 0.9 * parts.sum(),
            image_rgb[box][is_inside].mean(axis=0) / brightness,
        )
    return described


def unify_palettes(legends: Sequence[Legend]) -> None:
    """Identify labels by their colors if their palette indices mean different things in different files."""
    pairs = {(each.keys[label], color) for each in legends for label, color in each.colors.items()}
    n_keys, n_colors = (len({pair[idx] for pair in pairs}) for idx in (0, 1))
    # Files with the same few indices, each in colors of its own, have only been recolored.
    is_recolored = all(len(each.keys) == n_keys > 2 for each in legends)
    if n_colors < len(pairs) or (n_keys < len(pairs) and not is_recolored):
        logger.info("the palettes of the label maps differ, so labels are identified by their colors")
        for legend in legends:
            legend.keys |= legend.colors


def interpret_values(legends: Sequence[Legend], label_maps: str | None) -> None:
    """Set the classes of label maps. `label_maps` is "classes" or "instances", or None for a guess."""
    folders = [_find_class_folder(each) for each in legends]
    has_parts = len({each.image for each in legends}) < len(legends)  # Some image has several files.
    is_binary = all(len(each.foreground) <= 1 for each in legends)
    if all(folders) and len(set(folders)) > 1 and (has_parts or (is_binary and label_maps is None)):
        logger.info("each folder of masks is a class%s", "" if has_parts else "; `label_maps` overrides this")
        for legend, folder in zip(legends, folders, strict=True):
            is_one_object = legend.file.parent.name == legend.image.stem
            legend.set_class(
                folder, are_instances=is_one_object or not is_binary or label_maps == "instances"
            )
        return
    values = set().union(*(each.foreground for each in legends))
    if is_binary and len(values) > 1 and values <= _WHITES:
        for legend in legends:
            legend.set_class(255, are_instances=False)
    if label_maps is None:
        label_maps = "instances" if has_parts or _are_instances(legends) else "classes"
        logger.info("the label maps seem to hold %s; `label_maps` overrides this guess", label_maps)
    # An image editor converts 8 to 16 bits by this factor.
    narrowed: dict[Key, Key] = {257 * value: value for value in values if isinstance(value, int)}
    for legend in legends:
        if label_maps == "instances":
            legend.set_class(OBJECT, are_instances=True)
        elif legend.foreground <= narrowed.keys():
            legend.keys = {label: narrowed.get(key, key) for label, key in legend.keys.items()}


def _find_class_folder(legend: Legend) -> str:
    """Return the innermost folder of a label map that its image lacks, unless it is only numbered."""
    shared = {*legend.image.absolute().parts, legend.image.stem, *PARTS}
    name = next((part for part in reversed(legend.file.absolute().parent.parts) if part not in shared), "")
    is_numbered = re.fullmatch(r"(?i)(obj|object|instance|mask|label|batch|part|set)?s?[\W\d_]*", name)
    return "" if is_numbered else name


def _are_instances(legends: Sequence[Legend]) -> bool:
    """Return True if each value marks one object on a background, and says nothing about its appearance."""
    values = [each.foreground for each in legends if each.foreground]
    n_values = len(set().union(*values))
    if max(map(len, values), default=0) >= _MAX_CLASSES:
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
