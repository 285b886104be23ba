"""Give each class of the ground truth the same identity in all images of a dataset."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from skimage.measure import label as find_components
from skimage.util import map_array

from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.annotation_files import lay_on_top
from lib.files.ground_truth.labels import split_annotations
from lib.files.ground_truth.legends import BACKGROUND, to_name
from lib.files.ground_truth.meaning import Decision, decide
from lib.files.images import read_image_shape
from lib.pipeline.regions.connectivity import label_of_regions
from lib.runtime.defaults import VOID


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
    decision: Decision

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
        for file, legend in zip(files, self.decision.legends[image], strict=True):
            labels = self.decision.read(file, size, image).labels
            known = np.array(list(legend.keys), np.int64)
            numbers = map_array(
                np.asarray(labels, np.int64), known, np.arange(1, len(known) + 1, dtype=np.int32)
            )
            numbers[np.ma.getmaskarray(labels)] = 0
            indices = np.array([VOID, *(self.names.index(to_name(key)) for key in legend.keys.values())])
            if not legend.are_instances:
                components = find_components(numbers)
                indices = indices[np.append(np.int32(0), label_of_regions(components - 1, numbers))]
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
    """Identify the classes of the first annotation of each image; see `decide` for the options."""
    decision = decide(
        {image: split_annotations(dataset.labels[image])[0] for image in dataset.image_files},
        dataset.folder,
        ignore_label=dataset.ignore_label,
        class_field=class_field,
        label_maps=label_maps,
        read_image=lambda image: dataset.read(image, []).image_rgb,
    )
    legends = (legend for of_image in decision.legends.values() for legend in of_image)
    separated = {to_name(key) for legend in legends if legend.are_instances for key in legend.foreground}
    names, values = list(decision.values), list(decision.values.values())
    with_instances = [idx for idx, name in enumerate(names) if name in separated and values[idx]]
    return Classes(names, values, with_instances, dataset, decision)
