"""Decide what the ground truth of a dataset means: by options, then by its files, and last by a guess."""

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import numpy as np

from lib.files.ground_truth.annotation_files import YOLO, DrawnImage
from lib.files.ground_truth.class_fields import find_class_fields, find_code, qupath_type, to_key
from lib.files.ground_truth.class_lists import (
    COLOR_LISTS,
    INDEX_LISTS,
    YOLO_LISTS,
    ClassList,
    find_class_list,
)
from lib.files.ground_truth.label_maps import (
    VOC_VOID,
    LabelMapFile,
    find_medians,
    has_colors,
    looks_inverted,
    read_colors,
)
from lib.files.ground_truth.legends import (
    BACKGROUND,
    MAX_CLASSES,
    OBJECT,
    Legend,
    assign_values,
    describe_segments,
    interpret_values,
    to_name,
    unify_palettes,
)
from lib.files.ground_truth.qupath import find_roles
from lib.files.ground_truth.stored_labels import Key, Shape, StoredLabels
from lib.files.ground_truth.vector_files import VectorFile
from lib.files.images import read_image_shape
from lib.files.marks import KEYFRAME, has_mark, is_propagated
from lib.runtime.errors import InputError, count_text, size_text
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

Label = LabelMapFile | DrawnImage | VectorFile
Labelled = dict[Path, list[Label]]  # This maps each image to its labels.

NO_FIELD = "none"  # As `class_field`, it gives all shapes one class.
UNUSED_LABEL = -1  # As `ignore_label`, it states that the masks are complete, and that 255 is a class.

_N_SAMPLED = 12  # images whose files show the void and the frames of a dataset, so that it opens quickly
_N_SEARCHED = 200  # images in which `ignore_label` is searched before a warning

_INVERTED = "the background of %s is many islands in one object; is the mask inverted?"
_VOID_NOTE = "255 is void next to small class numbers (`ignore_label` -1 keeps it as a class)"


@dataclass
class Decision:
    """The meaning of the ground truth of a dataset. By default, each file speaks for itself."""

    ignore_label: int | None = None
    # None if no sampled mask tells, so that 255 is void only in a mask with several classes.
    is_255_void: bool | None = False
    class_fields: dict[Path, str] = field(default_factory=dict)  # of each file that has one
    # Only classification needs the legends of the files of each image, and the value of each class name.
    legends: dict[Path, list[Legend]] = field(default_factory=dict)
    values: dict[str, int] = field(default_factory=dict)

    def read(self, label: Label, size: tuple[int, int], image: Path | None) -> StoredLabels:
        """Read a file of an image (H, W), with masked void pixels and with frames as background."""
        if isinstance(label, VectorFile):
            roles = find_roles(label.read_layer(image), self.class_fields.get(label.file, "classification"))
            stored = label.read(size, image, below=roles.frames)
            void = [BACKGROUND] if roles.is_framed else []
            # Next to samples of classes, QuPath's ignored classes are the samples of the background.
            if self.ignore_label != BACKGROUND:
                void += roles.ignored
            is_void = np.isin(stored.labels, void)
            stored.labels[np.isin(stored.labels, roles.frames)] = BACKGROUND
        else:
            stored = label.read(size, image)
            is_void = self._find_stated_void(label, stored)
        if stored.labels.shape != size:
            text = (
                f"has labels for {size_text(stored.labels.shape)} pixels, but the image has {size_text(size)}"
            )
            raise InputError(f"{label.file} {text}")
        if self.ignore_label is not None:
            is_void |= self.find_ignored(label, stored)
        return stored._replace(labels=np.ma.MaskedArray(stored.labels, is_void)) if is_void.any() else stored

    def class_of(self, file: Path, shape: Shape) -> Key:
        """Return the class of a shape. The value 0 is reserved for the pixels outside all shapes."""
        key = shape.name or to_key(shape.fields.get(self.class_fields.get(file, "")))
        if str(key).endswith("*") and qupath_type(shape):
            return "background"
        return OBJECT if key is None else key or "class 0"

    def _find_stated_void(self, label: Label, stored: StoredLabels) -> np.ndarray:
        labels, is_void = np.ma.getdata(stored.labels), np.ma.getmaskarray(stored.labels).copy()
        if stored.is_voc:
            is_void |= labels == -1  # as in the arrays of labelme
        if isinstance(label, LabelMapFile) and VOC_VOID in labels and self._ignores_255(label.file, stored):
            is_void |= labels == VOC_VOID
        if stored.class_map is not None:
            is_void |= self._find_stated_void(label, stored.class_map)
        return is_void

    def _ignores_255(self, file: Path, stored: StoredLabels) -> bool:
        if self.ignore_label == UNUSED_LABEL or VOC_VOID - 1 in stored.labels:
            return False
        if stored.is_voc:
            return bool(self.is_255_void) or _has_voc_labels(stored)
        if is_propagated(file) or has_mark(file, KEYFRAME):  # This program saves an object with that label.
            return False
        if self.is_255_void is None and _decide_255({file: stored}):
            log_once(logger, _VOID_NOTE, "%s: %s", file, _VOID_NOTE, level=logging.INFO)
            return True
        return bool(self.is_255_void)

    def find_ignored(self, label: Label, stored: StoredLabels) -> np.ndarray | bool:
        """Return the pixels whose class is `ignore_label`. The number of an object is not a class."""
        labels = np.ma.getdata((stored.class_map or stored).labels)
        if isinstance(label, LabelMapFile) and self.legends and stored.class_map is None:
            return False  # `Legend.ignore` also knows the colors.
        if self.ignore_label == BACKGROUND:
            return labels == BACKGROUND
        if isinstance(label, LabelMapFile):  # In an RGB file, the number may also be that of a gray color.
            colors = read_colors(label.class_file)[0] if has_colors(label.class_file) else {}
            grays = [number for number, color in colors.items() if color == self.ignore_label]
            return (labels == self.ignore_label) | np.isin(labels, grays)
        shapes = {number: stored.shapes.get(number, Shape()) for number in np.unique(labels).tolist()}
        codes = {
            number: find_code(shape, self.class_of(label.file, shape)) for number, shape in shapes.items()
        }
        return np.isin(labels, [number for number, code in codes.items() if code == self.ignore_label])


def decide(
    labels: Labelled,
    root: Path,
    *,
    ignore_label: int | None = None,
    background: Sequence[int] | None = None,
    class_field: str | None = None,
    label_maps: str | None = None,
    read_image: Callable[[Path], np.ndarray] | None = None,
) -> Decision:
    """Decide what is a class, an object, a frame or void in the dataset below `root`, and log it.

    Classes are identified only if `read_image` is given, because that reads every file. Training and
    evaluation need only the objects and the void. `class_field` is the field of vector and VIA files that
    holds the class. `label_maps` is "classes" or "instances", or None for a guess. A stated `background`
    is never void.
    """
    decision, notes = Decision(ignore_label), []
    if read_image or ignore_label:
        notes += _choose_fields(decision, labels, class_field, is_strict=read_image is not None)
    sampled = list(labels)[:: math.ceil(len(labels) / _N_SAMPLED)]
    if read_image and label_maps is None:
        _reject_inverted(decision, {image: labels[image][0] for image in sampled})
    maps = {}
    for image in sampled:
        with suppress(InputError):  # The error is reported when the image is used.
            if isinstance(label := labels[image][0], LabelMapFile):
                maps[label.file] = label.read(read_image_shape(image), image)
                _warn_if_inverted(decision, label, maps[label.file].labels)
            else:
                notes += _examine(decision, label, image)
    if ignore_label not in (UNUSED_LABEL, VOC_VOID) and set(background or ()) != {VOC_VOID}:
        decision.is_255_void = _decide_255(maps)
    if decision.is_255_void:
        notes.append(_VOID_NOTE)
    if ignore_label not in (None, UNUSED_LABEL) and not read_image:
        _warn_unless_ignored(decision, labels)
    if read_image:
        notes += _identify_classes(decision, labels, root, label_maps, read_image)
        notes.insert(0, f"the classes are {', '.join(decision.values)}")
    if notes:
        logger.info("ground truth: %s", "; ".join(dict.fromkeys(notes)))
    return decision


def warn_of_skipped_shapes(labels: Labelled) -> None:
    """Count the shapes without an area by their class, in one warning."""
    skipped: dict[Path, Sequence[Shape]] = {}
    shapes = {}  # The polygons help to find the class field.
    for image, label in ((image, label) for image, files in labels.items() for label in files):
        if isinstance(label, LabelMapFile) or label.file in skipped:
            continue
        with suppress(InputError):  # The error is reported when the image is used.
            if found := label.read_layer(image).skipped if isinstance(label, VectorFile) else label.skipped:
                skipped[label.file], shapes[label.file] = found, [*found, *_list_shapes(label, image)]
    fields, counts = find_class_fields(shapes), Counter[str]()
    for file, found in skipped.items():
        for shape in found:
            names = fields.get(file, [])
            if shape.fields.keys().isdisjoint(names):  # Each layer of a file has its own fields.
                names = find_class_fields({file: [shape]}).get(file, [])
            keys = (to_key(shape.fields.get(name)) for name in names)
            counts[shape.name or "/".join(str(key) for key in keys if key is not None) or "no class"] += 1
    if counts:
        text = (
            "skipped %d points, lines, bounding boxes or unknown shapes, as in %s: %s; draw polygons instead"
        )
        classes = ", ".join(f"{name} ({count})" for name, count in sorted(counts.items()))
        logger.warning(text, counts.total(), next(iter(skipped)), classes)


def _warn_unless_ignored(decision: Decision, labels: Labelled) -> None:
    """Warn if no pixel has the class `ignore_label`. Of a large dataset, only a sample is read."""
    images = list(labels)[:: math.ceil(len(labels) / _N_SEARCHED)]
    for image in images:
        with suppress(InputError):  # The error is reported when the image is used.
            stored = ((label, label.read(read_image_shape(image), image)) for label in labels[image])
            if any(np.any(decision.find_ignored(*each)) for each in stored):
                return
    text = "`ignore_label` %d matches no class in the ground truth of %s, so it has no effect there"
    logger.warning(text, decision.ignore_label, count_text(len(images), "checked image"))


def _identify_classes(
    decision: Decision,
    labels: Labelled,
    root: Path,
    label_maps: str | None,
    read_image: Callable[[Path], np.ndarray],
) -> list[str]:
    """Set the legends and the class values from all files, and return what the log says about them."""
    find_list = cache(lambda start, lists: find_class_list(start, root, lists))
    notes: list[str] = []
    unstated = []
    for image, files in labels.items():
        image_rgb, decision.legends[image] = read_image(image), []
        for label in files:
            legend, is_stated = _read_legend(decision, label, image, image_rgb, find_list, notes)
            decision.legends[image].append(legend)
            if not is_stated:
                unstated.append(legend)

    if label_maps != "classes":
        notes += unify_palettes(unstated)
    legends = [legend for of_image in decision.legends.values() for legend in of_image]
    for legend in legends:
        legend.ignore(decision.ignore_label)
    if unstated:
        notes += interpret_values(unstated, label_maps)
    decision.values = assign_values({key for legend in legends for key in legend.keys.values()})
    return notes


def _list_shapes(label: Label, image: Path) -> list[Shape]:
    if isinstance(label, VectorFile):
        return list(label.read_layer(image).shapes.values())
    if isinstance(label, DrawnImage) and label.fields:
        return [label.describe(key) for key, _ in label.shapes]
    return []


def _choose_fields(decision: Decision, labels: Labelled, chosen: str | None, *, is_strict: bool) -> list[str]:
    """Set the class field of each file. If `is_strict`, an unclear choice raises `InputError`."""
    files: dict[Path, list[Shape]] = defaultdict(list)
    for image, label in ((image, label) for image, each in labels.items() for label in each):
        if chosen != NO_FIELD and not (isinstance(label, VectorFile) and label.file in files):
            files[label.file] += _list_shapes(label, image)
    present = {file: dict.fromkeys(name for each in files[file] for name in each.fields) for file in files}
    found = (
        {file: [chosen] for file in files if chosen in present[file]} if chosen else find_class_fields(files)
    )
    decision.class_fields = {file: names[0] for file, names in found.items() if len(names) == 1}
    for file in (each for each in files if is_strict and present[each] and each not in decision.class_fields):
        advice = f"set `class_field` to one of {', '.join([*present[file], NO_FIELD])}"
        if file in found or (chosen and not found):
            problem = f"has no field {chosen}" if chosen else "has several fields that may hold classes"
            raise InputError(f"{file} {problem}; {advice}")
        text = "no field of %s seems to hold classes, so all its shapes form one class; %s"
        log_once(logger, "no class field", text, file, advice)
    names = " or ".join(sorted(set(decision.class_fields.values())))
    if not names or not is_strict:
        return []
    return [f"the field {names} holds the classes (`class_field` selects another)"]


def _examine(decision: Decision, label: Label, image: Path) -> list[str]:
    """Look for frames and void in a vector file, and return what the log says about them."""
    notes = []
    if isinstance(label, VectorFile):
        roles = find_roles(label.read_layer(image), decision.class_fields.get(label.file, "classification"))
        if roles.is_framed:
            notes.append("the pixels outside QuPath's frames are void (a frame with a class is an object)")
        if roles.ignored:
            meaning = "background" if decision.ignore_label == BACKGROUND else "void"
            notes.append(f"QuPath's ignored classes are {meaning}")
    return notes


def _decide_255(maps: Mapping[Path, StoredLabels]) -> bool | None:
    """Return True if 255 is void in some label maps. It is white among colors, and in binary masks."""
    if any(stored.is_voc and _has_voc_labels(stored) for stored in maps.values()):
        return True
    values = [set(np.unique(np.ma.compressed(stored.labels)).tolist()) for stored in maps.values()]
    colors = (color for file in maps if has_colors(file) for color in read_colors(file)[0].values())
    largest = max(set().union(*values) - {VOC_VOID}, default=0)
    if largest >= MAX_CLASSES or any(isinstance(color, str) for color in colors):
        return False
    drawn = [each for each in values if each - {BACKGROUND}]  # An empty mask fits both meanings.
    if drawn and 2 * drawn.count({BACKGROUND, VOC_VOID}) >= len(drawn):
        return False
    return True if any(len(each) > 2 for each in values) else None


def _has_voc_labels(stored: StoredLabels) -> bool:
    """Return True if a map has small numbers, so that 255 is neither its only object nor its last one."""
    labels = np.ma.filled(stored.labels, BACKGROUND)
    return bool(((labels > 0) & (labels < MAX_CLASSES)).any()) and VOC_VOID - 1 not in labels


def _seems_inverted(decision: Decision, labels: np.ndarray) -> bool:
    return decision.ignore_label not in (BACKGROUND, labels.max()) and looks_inverted(labels)


def _warn_if_inverted(decision: Decision, label: Label, labels: np.ndarray) -> None:
    if _seems_inverted(decision, labels):
        log_once(logger, "inverted mask", f"{_INVERTED} Store objects above 0", label.file)


def _reject_inverted(decision: Decision, labels: Mapping[Path, Label]) -> None:
    """Raise an InputError if most masks seem inverted, because their background would be counted."""
    inverted = []
    for image, label in labels.items():
        if isinstance(label, LabelMapFile):
            stored = label.read(read_image_shape(image), image)
            inverted += [label.file] if _seems_inverted(decision, stored.labels) else []
    if 2 * len(inverted) > len(labels):
        advice = "Store objects above 0, or set `label_maps` classes for a net-like object"
        raise InputError(f"{_INVERTED % inverted[0]} {advice}")


def _read_legend(
    decision: Decision,
    label: Label,
    image: Path,
    image_rgb: np.ndarray,
    find_list: Callable[[Path, Sequence[str]], ClassList | None],
    notes: list[str],
) -> tuple[Legend, bool]:
    """Return the classes of the labels in a file, and whether it states them, and add to `notes`."""
    stored = decision.read(label, image_rgb.shape[:2], image)
    present = np.unique(np.ma.compressed(stored.labels)).tolist()
    if not isinstance(label, LabelMapFile):
        notes += _examine(decision, label, image)
        keys = {n: decision.class_of(label.file, stored.shapes[n]) if n else BACKGROUND for n in present}
        if label.kind == YOLO and (listing := find_list(label.file.parent, YOLO_LISTS)):
            numbers = {n: float(str(key).removeprefix("class ")) for n, key in keys.items() if n}
            keys |= {n: _look_up(listing, int(number), label.file, notes) for n, number in numbers.items()}
        return Legend(label.file, image, keys, True, {}, {}), True
    _warn_if_inverted(decision, label, stored.labels)
    values = dict(zip(present, present, strict=True))  # in the class map
    if stored.class_map is not None:
        medians = find_medians(np.ma.getdata(stored.class_map.labels)[..., None], stored.labels)
        values = {number: medians[number][0] for number in present}
    colors, has_values = read_colors(label.class_file)
    keys = {n: value if has_values else colors[value] for n, value in values.items()}
    listing = find_list(label.class_file.parent, COLOR_LISTS) if colors else None
    entries: dict[int, Key] = {n: colors[value] if listing else value for n, value in values.items()}
    if listing is None and has_values:
        listing = find_list(label.class_file.parent, INDEX_LISTS)
        # Outside the folders of VOC, a list must start as those of labelme do, and must name all values.
        names = listing[1] if listing else {}
        is_valid = names.get(0) == "_background_" and set(values.values()) <= set(names)
        if listing and not stored.is_voc and not is_valid:
            text = "%s is ignored for %s; it must start with _background_, and name each label"
            log_once(logger, listing[0], text, listing[0], label.class_file)
            listing = None
    if listing:
        named = (n for n, value in values.items() if value != decision.ignore_label)
        keys = {n: _look_up(listing, entries[n], label.class_file, notes) for n in named}
    if stored.class_map is not None:
        keys = {n: BACKGROUND if to_name(key) == "background" else key for n, key in keys.items()}
        return Legend(label.file, image, keys, True, {}, {}), True
    colors = {number: colors[number] for number in present if number in colors}
    looks = {} if listing else describe_segments(stored.labels, present, image_rgb)
    return Legend(label.file, image, keys, False, colors, looks), bool(listing)


def _look_up(listing: ClassList, key: Key, file: Path, notes: list[str]) -> Key:
    """Return the name of a number or a color in a list of classes. Black need not be listed."""
    source, names = listing
    if key == BACKGROUND and key not in names and source.name in COLOR_LISTS:
        return BACKGROUND
    if not names.get(key):
        raise InputError(f"{source} has no single name for the class {key} of {file}; correct the list")
    if (note := f"the names come from {source}") not in notes:
        notes.append(note)
    return names[key]
