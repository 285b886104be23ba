"""Decide which objects in the annotated frames of a video are the same, and how they look in the output.

Stored values win: a gray or indexed label map keeps its values. They are translated, with a warning, only if
all of them match the colors of known objects one to one, as in an output that an editor has saved with other
values. An RGB map identifies its objects by their colors, and so does an indexed map whose background has
moved to another index. A mask of one object is identified by its path alone, and a shape by its name. These
are numbered in the order of the frames, so an object that is added in a later frame changes no other label.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain, count
from pathlib import Path
from textwrap import shorten

import numpy as np
from PIL import ImageColor

from lib.apps.video_masks.propagation.frame_annotations import WHITE, Annotation, name_objects
from lib.files.ground_truth.label_maps import LabelMapFile, color_key, voc_colors
from lib.files.ground_truth.stored_labels import Key
from lib.files.pairing.kinds import words_of
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

MAX_LINE = 200  # characters of a list in the log

_MIN_VISIBLE = 64  # A color whose channels are all lower looks black.
_LUMA = (0.299, 0.587, 0.114)  # Pillow and OpenCV convert colors to gray with these weights.
_MAX_GAP = 32  # Gray values that are at most this far above the known labels continue their numbering.


class Objects:
    """The objects of a video. No object gets the label `reserved`, unless a file stores that value."""

    def __init__(self, reserved: int) -> None:
        self.labels: dict[Annotation, dict[int, int]] = {}  # of each value in each file
        self.names: dict[int, str] = {}
        self.colors: dict[int, Key] = {}  # of each label in the output
        self.palette = voc_colors()  # for the other labels
        self.mode = ""  # "1", "L", "P" or "RGB": how the first annotation stores its labels
        self._reserved = reserved
        self._by_name: dict[str, int] = {}
        self._by_color: dict[Key, int] = {}

    def add_named(self, annotation: Annotation, names: Mapping[int, str]) -> None:
        """Add objects by their names. Equal names in one file are separate objects."""
        self.mode = self.mode or "P"
        self._add(0, 0)
        labels, counts = self.labels.setdefault(annotation, {}), Counter[str]()
        for value, name in names.items():
            counts[name] += 1
            own = name if counts[name] == 1 else f"{name}, shape {counts[name]}"
            if own not in self._by_name:
                label = self._by_name[own] = labels.get(value) or self._find_free_label()
                self.names[label] = own
                self._add(label, _default_color(label))
            labels[value] = self._by_name[own]

    def add_maps(self, annotations: Sequence[Annotation]) -> None:
        """Add label maps of whole frames. Those that may need a translation wait for the others' objects."""
        doubtful = []
        for each in annotations:
            if self._has_labels(each) and _changes(self._match(each)):
                doubtful.append(each)
            else:
                self._add_map(each)
        for each in sorted(doubtful, key=lambda each: -len(each.objects)):
            self._add_doubtful(each)

    def _has_labels(self, annotation: Annotation) -> bool:
        """Return False if only the colors of a map count, because it or the first map stores no values."""
        return annotation.has_values and not (self.mode == "RGB" and annotation.colors)

    def _add_map(self, annotation: Annotation) -> None:
        colors, has_labels = annotation.colors or _show_grays(annotation), self._has_labels(annotation)
        if has_labels and annotation.colors and self.mode in ("", "L"):
            self.mode, self.palette[: len(annotation.palette)] = "P", annotation.palette
            self.colors = {label: color for label, color in self.colors.items() if label not in colors}
        self.mode = self.mode or ("RGB" if annotation.colors else "1" if annotation.mode == "1" else "L")
        labels = self.labels[annotation] = {}
        for value, color in colors.items():
            labels[value] = value if has_labels else self._find_label(color)
            if has_labels and value and max(to_rgb(color)) < _MIN_VISIBLE:
                self._add(value, _default_color(value))
            self._add(labels[value], color)
        if annotation.is_binary:
            self._by_color.setdefault(WHITE, annotation.objects[0])

    def _add_doubtful(self, annotation: Annotation) -> None:
        """Add a map in which some values have the colors of other labels."""
        matches, file = self._match(annotation), annotation.label.file
        changes = shorten(", ".join(_changes(matches)), MAX_LINE)
        if changes and len(set(matches.values())) == len(annotation.values):
            logger.warning("%s has the colors of known objects, so it is translated: %s", file, changes)
            self.labels[annotation] = matches
            return
        if annotation.colors and 0 in map(matches.get, annotation.objects):
            logger.warning("%s does not store its background as 0, so it is read as an RGB map", file)
            annotation.has_values = False
        elif changes and annotation.colors:
            raise InputError(
                f"{file} has the colors of known objects at other values ({changes}); save it as RGB if its "
                "colors identify the objects, or without its palette if its values do"
            )
        elif changes:
            logger.warning("%s keeps its values; if its colors identify the objects, save it as RGB", file)
        self._add_map(annotation)

    def _match(self, annotation: Annotation) -> dict[int, int]:
        """Return the known label that has the color or the brightness of each value, if there is one."""
        if annotation.is_binary and self._by_color.get(WHITE):
            return {value: self._by_color[WHITE] if value else 0 for value in annotation.values}
        if not annotation.colors:
            return self._match_grays(annotation)
        matches, own = {}, dict(enumerate(map(color_key, annotation.palette.tolist())))
        unused = {color for value, color in own.items() if value not in annotation.colors}
        if max(annotation.colors) == len(own) - 1 and not unused <= self._by_color.keys():
            return {}  # A colormap was scaled to the highest label of this frame.
        for value in annotation.values:
            color = annotation.colors[value]
            if (label := self._by_color.get(color)) is not None:
                expected = self.colors.get(value, color_key(self.palette[value].tolist()))
                is_repeated = own.get(label) == color or (label and expected == color)  # by the palette
                matches[value] = value if is_repeated else label
        return matches

    def _match_grays(self, annotation: Annotation) -> dict[int, int]:
        is_continued = self.mode == "L" and max(annotation.values, default=0) <= max(self.colors) + _MAX_GAP
        if is_continued or annotation.mode not in ("L", "LA", "P", "RGB", "RGBA"):
            return {}
        matches = {}
        for label, color in (self.colors | ({0: 0} if 0 in annotation.values else {})).items():
            gray = np.dot(to_rgb(color), _LUMA).round(3)
            for value in {int(gray), round(gray)}.intersection(annotation.values):
                if value == label or value not in self.colors:
                    matches[value] = label
        return matches

    def _add(self, label: int, color: Key) -> None:
        self.colors.setdefault(label, color)
        self._by_color.setdefault(color, label)

    def _find_label(self, color: Key) -> int:
        """Return the label of a color. A new color gets its entry of the palette, if that is unused."""
        if color in self._by_color or not color:
            return self._by_color.get(color, 0)
        return self._find_free_label(np.flatnonzero((self.palette == to_rgb(color)).all(axis=1)).tolist())

    def _find_free_label(self, preferred: Sequence[int] = ()) -> int:
        taken = {0, self._reserved, *self.colors}
        return next(label for label in chain(preferred, count(1)) if label not in taken)


def identify_objects(annotations: Sequence[Annotation], *, reserved: int, partial: bool) -> Objects:
    """Give each object one label in all `annotations`, which are sorted by frame.

    The labels follow from the original annotations alone, as in the first run, so that those of a corrected
    output still fit. Raises `InputError` if objects cannot be told apart.
    """
    parts = _find_parts(annotations, partial=partial)
    named = [each for each in annotations if not each.is_map or each.series in parts]
    maps = sorted((each for each in annotations if each not in named), key=_rank_as_original)
    first = [each for each in named if each.frame_idx == named[0].frame_idx]
    originals = [each for each in maps if first and each.frame_idx < first[0].frame_idx]
    if not partial or first != named:  # Otherwise, the only frame with names adds objects to these maps.
        originals = [each for each in originals if not each.is_like_output]
    elif originals and originals[0].is_like_output:
        text = "%s adds new objects to %s; if that mask is a corrected output, give it in `corrections`"
        logger.warning(text, first[0].label.file, originals[0].label.file)
    if not originals and len(first) == 1 and isinstance(first[0].label, LabelMapFile):
        originals = first  # It keeps its values, as it did before other objects were added.

    names = name_objects(named, partial=partial)
    _reject_repeated_names(names)
    objects = Objects(reserved)
    objects.add_maps(originals)
    for annotation in named:
        objects.add_named(annotation, names[annotation])
    objects.add_maps([each for each in maps if each not in originals])
    _reject_equal_values(maps, objects)
    return objects


def to_rgb(color: Key) -> tuple[int, ...]:
    """Invert `color_key`."""
    return ImageColor.getrgb(color) if isinstance(color, str) else 3 * (color,)


def _changes(matches: Mapping[int, int]) -> list[str]:
    return [f"{value} to {label}" for value, label in matches.items() if value != label]


def _default_color(label: int) -> Key:
    """Return the color of PASCAL VOC for a label, except for 255, where that color would mean void."""
    return WHITE if label == WHITE else color_key(voc_colors()[label % 256].tolist())


def _show_grays(annotation: Annotation) -> dict[int, Key]:
    """Return a visible color for each value of a label map without colors."""
    if annotation.mode == "1":
        return {value: WHITE * value for value in [0, *annotation.objects]}
    is_visible = min(annotation.objects, default=0) >= _MIN_VISIBLE
    return {value: value if is_visible else _default_color(value) for value in [0, *annotation.objects]}


def _rank_as_original(annotation: Annotation) -> tuple[bool, ...]:
    """Return the signs that a label map is an output that an editor has converted, the strongest first."""
    has_numbers = not annotation.colors and max(annotation.objects, default=0) < _MAX_GAP
    return (
        not annotation.objects,
        annotation.is_like_output,
        not has_numbers or annotation.mode == "1",
        str not in map(type, annotation.colors.values()),
        annotation.background != 0,
        not annotation.has_values,
    )


def _find_parts(annotations: Sequence[Annotation], *, partial: bool) -> set[Path]:
    """Return the series of label maps that show only some objects, and are identified by their paths."""
    n_files = Counter(each.frame_idx for each in annotations)
    parts = {each.series for each in annotations if n_files[each.frame_idx] > 1}
    numbered = {each.series for each in annotations if each.series.parent.name.isdecimal()}
    if len({series.parent.name for series in numbered}) > 1:  # SAM 2 writes 001/, 002/ and so on.
        parts |= numbered
    if partial:
        parts |= {each.series for each in _find_subjects(annotations) if each.is_binary}
    return parts


def _find_subjects(annotations: Sequence[Annotation]) -> dict[Annotation, frozenset[str]]:
    """Return the words that only some paths have, such as "cat" in cat/00000.png, for the files with any."""
    words = {each: frozenset(words_of(str(each.series.with_suffix("")))) for each in annotations}
    common = {"cutout"}.union(frozenset.intersection(*words.values()) if words else ())
    if not all(each.is_like_output and each.is_binary for each in annotations):
        words = {each: own for each, own in words.items() if not each.is_like_output}
    return {each: own - common for each, own in words.items() if own - common}


def _reject_repeated_names(names: Mapping[Annotation, Mapping[int, str]]) -> None:
    """Raise if several objects of a frame have one name, and another file does not say which one it shows."""
    n_files = Counter(name for own in names.values() for name in set(own.values()))
    in_frames = Counter((each.frame_idx, name) for each, own in names.items() for name in own.values())
    for (idx, name), n_objects in in_frames.items():
        if n_objects > 1 and n_files[name] > 1:
            raise InputError(
                f"frame {idx} has {n_objects} objects named {name!r}, which cannot be matched with those of "
                "the other annotations; give each its own name, or in labelme its own group_id; if they "
                "should share a label, give them one group_id, or give label maps of the classes instead"
            )


def _reject_equal_values(maps: Sequence[Annotation], objects: Objects) -> None:
    """Raise if masks such as cat/00000.png and dog/00004.png each show one object, with the same label."""
    seen: dict[int, tuple[frozenset[str], Path]] = {}
    for each, subject in _find_subjects([each for each in maps if len(each.objects) == 1]).items():
        other, file = seen.setdefault(objects.labels[each][each.objects[0]], (subject, each.label.file))
        if other != subject:
            raise InputError(
                f"the objects in {file} and {each.label.file} have the same value; if they differ, give "
                "`partial_masks`, or give each its own value; if they are one object, name the files alike"
            )
