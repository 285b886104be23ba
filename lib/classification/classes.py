"""Give each class of the ground truth the same identity in all images of a dataset."""

import logging
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple
from unicodedata import normalize

import numpy as np
from skimage.measure import label as find_components
from skimage.util import map_array

from lib.datasets.annotation_files import lay_on_top
from lib.datasets.class_fields import Key
from lib.datasets.folder import FolderDataset
from lib.datasets.labels import split_annotations
from lib.datasets.meaning import (
    BACKGROUND,
    Legend,
    describe_segments,
    interpret_values,
    unify_palettes,
)
from lib.datasets.vector_files import VectorFile
from lib.files.images import read_image_shape
from lib.postprocessing.connectivity import label_of_regions
from lib.runtime.defaults import VOID

logger = logging.getLogger(__name__)


class Truth(NamedTuple):
    """The ground truth of an image."""

    classes: np.ndarray  # (H, W), int32: index of the class, or `VOID`
    objects: np.ndarray  # (H, W), int32: annotated instances, or else connected regions, from 1

    def objects_of(self, class_idx: int) -> np.ndarray:
        """Return the objects of one class, with 0 for the other classes and `VOID` for void pixels."""
        return np.where(self.classes == class_idx, self.objects, np.minimum(self.classes, 0))


@dataclass(frozen=True)
class Classes:
    """The classes of a dataset, in the order of their values."""

    names: list[str]
    values: list[int]  # in a class mask
    with_instances: list[int]  # indices of the classes whose ground truth separates objects
    dataset: FolderDataset
    legends: list[list[Legend]]  # of the files of each image

    @property
    def foreground(self) -> list[int]:
        """The indices of all classes but the background."""
        return [idx for idx, value in enumerate(self.values) if value != BACKGROUND]

    def read(self, idx: int) -> Truth:
        """Read the first annotation of an image. Where its files overlap, the smaller object is on top."""
        image = self.dataset.image_files[idx]
        size, files = read_image_shape(image), split_annotations(self.dataset.labels[image])[0]
        objects = np.zeros(size, np.int32)
        areas = np.full(size, np.inf, np.float32)  # of the topmost object at each pixel
        class_of = [VOID]  # the class of each number in `objects`
        for file, legend in zip(files, self.legends[idx], strict=True):
            labels = file.read(size, image).labels
            known = np.array(list(legend.keys), np.int64)
            numbers = map_array(
                np.asarray(labels, np.int64), known, np.arange(1, len(known) + 1, dtype=np.int32)
            )
            numbers[np.ma.getmaskarray(labels)] = 0
            indices = np.array([VOID, *(self.names.index(_to_name(key)) for key in legend.keys.values())])
            if not legend.are_instances:
                components = find_components(numbers)
                indices = indices[np.append(0, label_of_regions(components - 1, numbers))]
                numbers = components
            n_pixels = np.bincount(numbers.ravel(), minlength=len(indices))
            sizes = np.where(np.isin(indices, self.foreground), n_pixels, np.inf)
            pixels = np.nonzero(numbers)
            lay_on_top(objects, areas, pixels, len(class_of) + numbers[pixels], sizes[numbers[pixels]])
            class_of += indices.tolist()
        return Truth(np.array(class_of, np.int32)[objects], objects)


def find_classes(
    dataset: FolderDataset, *, class_field: str | None = None, label_maps: str | None = None
) -> Classes:
    """Identify classes by the name that a file states, or by the folder, value or color of a label map.

    `class_field` is the field of vector and VIA files that holds the class. For `label_maps`, see
    `interpret_values`. Instance masks, and objects without a name, give the class "object".
    """
    legends: list[list[Legend]] = [[] for _ in dataset.image_files]
    unstated = []
    for of_image, image, label_files in zip(legends, dataset.image_files, dataset.label_files, strict=True):
        image_rgb = dataset.read(image, label_files).image_rgb
        for label in split_annotations(dataset.labels[image])[0]:
            has_fields = isinstance(label, VectorFile) or getattr(label, "fields", None)
            objects = label.read(image_rgb.shape[:2], image, class_field if has_fields else None)
            present = np.unique(np.ma.compressed(objects.labels)).tolist()
            stated = objects.classes or ({} if objects.has_values else objects.colors)
            keys = {number: stated.get(number, number) for number in present}
            looks = {} if objects.classes else describe_segments(objects.labels, present, image_rgb)
            of_image.append(
                Legend(label.file, image, keys, objects.are_instances, dict(objects.colors), looks)
            )
            if not objects.classes:
                unstated.append(of_image[-1])

    unify_palettes(unstated)
    of_files = [legend for of_image in legends for legend in of_image]
    for legend in of_files:
        legend.ignore(dataset.ignore_label)
    if unstated:
        interpret_values(unstated, label_maps)
    values = _assign_values({key for legend in of_files for key in legend.keys.values()})
    names = sorted(values, key=values.__getitem__)
    counts = Counter(name.casefold() for name in names)
    if alike := [name for name in names if counts[name.casefold()] > 1]:
        logger.warning(
            "the classes %s differ only in case; rename them if they are the same", ", ".join(alike)
        )
    separated = {_to_name(key) for legend in of_files if legend.are_instances for key in legend.foreground}
    with_instances = [idx for idx, name in enumerate(names) if name in separated and values[name]]
    return Classes(names, sorted(values.values()), with_instances, dataset, legends)


def _to_name(key: Key) -> str:
    name = f"class {key}" if isinstance(key, int) else normalize("NFC", str(key).strip())
    return "background" if key == BACKGROUND or name.strip("_").casefold() == "background" else name


def _assign_values(keys: set[Key]) -> dict[str, int]:
    """Return the value of each name in a mask. Stored values are kept, and other names follow in order."""
    values = {_to_name(key): key for key in keys if isinstance(key, int) and 0 <= key < 2**31}
    others = {_to_name(key) for key in keys} - values.keys()
    for name in sorted(others, key=lambda name: (len(name) if name.startswith("class ") else 0, name)):
        values[name] = BACKGROUND if name == "background" else max(values.values(), default=0) + 1
    return values
