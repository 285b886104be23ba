"""What the readers of ground truth report. `lib.files.ground_truth.meaning` decides what it means."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

Key = int | str  # identifies a class: a value, a color such as "#ff0000", or a name


class Shape(NamedTuple):
    """An object in an annotation file or a vector file."""

    name: str = ""  # the category, if the tool has one
    fields: Mapping[str, Any] = {}
    number: Any = None  # of the category, if the tool has one besides the name
    group: Any = None  # the group_id of labelme, which may identify the object in other frames


class StoredLabels(NamedTuple):
    """The labels of an image in one file."""

    labels: np.ndarray  # (H, W), integers; masked where the file has no data
    shapes: Mapping[int, Shape] = {}  # by label; empty for a label map
    is_voc: bool = False  # True for a label map with the folder or the palette of PASCAL VOC
    class_map: StoredLabels | None = None  # of a map of objects, in the layout of PASCAL VOC
