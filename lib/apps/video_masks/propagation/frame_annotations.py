"""What an annotation of a frame states about its objects: their values, colors and names."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image, UnidentifiedImageError

from lib.files.ground_truth.annotation_files import DrawnImage
from lib.files.ground_truth.class_fields import find_class_fields
from lib.files.ground_truth.label_maps import LabelMapFile, color_key, find_medians, read_colors
from lib.files.ground_truth.meaning import Decision, Label
from lib.files.ground_truth.stored_labels import Key, Shape, StoredLabels
from lib.runtime.errors import InputError

WHITE = 255


class Annotation:
    """The labels of a frame in one file. `series` is its path, with a star for the number of the frame."""

    def __init__(self, frame_idx: int, label: Label, stored: StoredLabels, series: Path) -> None:
        self.frame_idx, self.label, self.stored, self.series = frame_idx, label, stored, series
        self.is_like_output = isinstance(label, LabelMapFile) and label.is_like_output
        # The objects of a CVAT export have a class map, and are numbered again in each frame.
        self.is_map = isinstance(label, LabelMapFile) and stored.class_map is None
        self.values: list[int] = np.unique(np.ma.compressed(stored.labels)).tolist()
        self.objects = [value for value in self.values if value]
        self.mode, self.palette = "", np.zeros((0, 3), np.uint8)
        self.colors: dict[int, Key] = {}  # of each value; empty unless the file has colors or a palette
        self.has_values = True  # False if the reader has numbered the colors
        if isinstance(label, LabelMapFile):
            self._read_format(label.file)
        # An editor that builds a new palette may move the black background to another index.
        self.background = min((value for value, color in self.colors.items() if not color), default=0)
        # A white mask or a cut-out has no value that could tell it from another object.
        is_opaque = self.objects == [1] and self.mode in ("1", "LA", "RGBA")
        self.is_binary = not self.colors and (is_opaque or self.objects in ([WHITE], [2**16 - 1]))

    def _read_format(self, file: Path) -> None:
        colors, has_values = read_colors(file)
        if str in map(type, colors.values()):
            self.colors, self.has_values = colors, has_values
        with suppress(UnidentifiedImageError), Image.open(file) as image:
            self.mode, self.palette = image.mode, np.array(image.getpalette() or [], np.uint8).reshape(-1, 3)
            indices = np.unique(np.asarray(image)).tolist() if image.mode == "P" and has_values else []
            # If the indices are not the labels, the reader has taken the gray values of the palette.
            if indices and set(self.values) <= set(indices) and indices[-1] < len(self.palette):
                self.colors = {idx: color_key(self.palette[idx].tolist()) for idx in indices}


def name_objects(annotations: Sequence[Annotation], *, partial: bool) -> dict[Annotation, dict[int, str]]:
    """Return the name of each value in each file. The order of shapes says nothing about their identity."""
    shapes: dict[Path, list[Shape]] = defaultdict(list)
    for each in annotations:
        shapes[each.label.file] += each.stored.shapes.values()
    decision = Decision(class_fields={file: fields[0] for file, fields in find_class_fields(shapes).items()})
    with_several = {each.series for each in annotations if len(each.objects) > 1}
    joining = _find_joining_groups(annotations, partial=partial)
    names: dict[Annotation, dict[int, str]] = {}
    for each in annotations:
        own = names[each] = {}
        if each.is_map:
            for value in each.objects:
                key = value if each.has_values else each.colors[value]
                own[value] = f"{key} in {each.series}" if each.series in with_several else str(each.series)
        elif isinstance(each.label, LabelMapFile) and each.stored.class_map is not None:
            classes = find_medians(np.ma.getdata(each.stored.class_map.labels)[..., None], each.stored.labels)
            colors, has_values = read_colors(each.label.class_file)
            for value in each.objects:
                own[value] = f"class {classes[value][0] if has_values else colors[classes[value][0]]}"
        else:
            for value in each.objects:
                shape = each.stored.shapes[value]
                is_identity = shape.group is not None and (shape.name, shape.group) not in joining
                group = f", group {shape.group}" if is_identity else ""
                own[value] = f"{decision.class_of(each.label.file, shape)}{group}"
    return names


def _find_joining_groups(annotations: Sequence[Annotation], *, partial: bool) -> set[tuple[str, Hashable]]:
    """Return the groups that only join the parts of an object, which has no group in other frames."""
    by_class: dict[str, dict[int, set[Hashable]]] = defaultdict(lambda: defaultdict(set))
    with_parts = set()
    for each in annotations:
        if isinstance(each.label, DrawnImage):
            with_parts |= {key for key, n in Counter(key for key, _ in each.label.shapes).items() if n > 1}
        for shape in each.stored.shapes.values():
            by_class[shape.name][each.frame_idx].add(shape.group)
    joining = set()
    for name, frames in by_class.items():
        others = {group for groups in frames.values() if None in groups for group in groups}
        if others and all(len(groups - others) <= 1 for groups in frames.values()):
            joining |= {(name, group) for groups in frames.values() for group in groups - others}
    if not partial and (single := joining - with_parts):
        raise InputError(
            f"the shapes named {min(name for name, _ in single)!r} have a group_id in only some frames; give "
            "each object the same group_id in all frames"
        )
    return joining & with_parts if partial else joining  # In a partial mask, a group may add an object.
