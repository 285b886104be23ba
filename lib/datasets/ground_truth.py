"""Check the ground truth before it is used, and measure the size of its objects."""

import logging
import math
import statistics
from collections.abc import Mapping

import numpy as np
from skimage.measure import label

from lib.datasets.base import FileDataset, check_image
from lib.datasets.folder import FolderDataset
from lib.datasets.scribbles import is_scribbled, may_be_camouflaged
from lib.files.ground_truth.meaning import UNUSED_LABEL
from lib.files.images import is_image, read_image_shape
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag

logger = logging.getLogger(__name__)

_N_SURVEYED = 12  # images of each dataset

# Objects are resolved if the image has this many superpixels for each of them, and if a superpixel is on
# average at most this many times as large as a typical object. Region merging spends few superpixels on
# the background, so their mean size may exceed the size of an object.
_SPIXELS_PER_OBJECT, _MAX_RELATIVE_AREA = 2, 16
_MIN_OBJECT_AREA = 16  # in pixels; smaller components are noise of the annotation

_MAX_SCRIBBLED_FRACTION = 1 / 3  # of the images; a few coarse masks of thin objects also look like scribbles


def check_mask_sizes(*datasets: FileDataset) -> None:
    """Raise an InputError that names all masks whose size does not fit their image.

    The reader accepts some other sizes, so it decides about each pair whose headers do not agree.
    """
    misfits = []
    for dataset in datasets:
        for image, masks in zip(dataset.image_files, dataset.label_files, strict=True):
            stop_flag.raise_if_set()
            shape = read_image_shape(image)
            if doubtful := [mask for mask in masks if not is_image(mask) or read_image_shape(mask) != shape]:
                try:
                    check_image(dataset.read(image, masks))
                except InputError:
                    misfits += doubtful
    if misfits:
        files = ", ".join(map(str, misfits))
        raise InputError(f"these masks do not fit their images, so correct or delete them: {files}")


def check_objects(dataset: FileDataset, name: str, *, is_resumed: bool = False, advice: str = "") -> None:
    """Raise an InputError unless an annotation has two labels, because all superpixels would be perfect."""
    images = map(dataset.read, dataset.image_files, dataset.label_files, strict=True)
    if len(dataset) and not any(_has_two_labels(labels) for image in images for labels in image.annotations):
        text = (
            f"the ground truth of the dataset {name} has no object: each of its images, such as "
            f"{dataset.image_names[0]}, has one label or none; annotate or remove these images"
        )
        if getattr(dataset, "ignore_label", None) is not None:
            text += ", or omit `ignore_label`"
        if not is_resumed:
            raise InputError(text + advice)
        logger.warning("%s", text)


def check_scribbles(*datasets: FolderDataset, allows_camouflage: bool = True) -> None:
    """Raise an InputError if the ground truth is strokes or sample polygons on a label that is not void.

    Complete masks of camouflaged objects look similar, unless an extra channel shows their boundaries. With
    `allows_camouflage`, binary masks pass if their shapes have the color of their image. Read as samples,
    they would have a single class, which distinguishes nothing.
    """
    if any(each.ignore_label in (0, UNUSED_LABEL) or each.background is not None for each in datasets):
        return
    n_judged, scribbled = 0, []  # the name and the background of such images, and whether they have void
    classes, n_camouflaged = set(), 0
    for dataset in datasets:
        for idx in _sample_indices(dataset):
            # Most masks pass by the image alone, so the flow and the extra channels are read later.
            image = dataset.read(dataset.image_files[idx], dataset.label_files[idx])
            labels = image.annotations[0]
            may_be_sparse = dataset.ignore_label is not None or dataset.decision.is_255_void
            if _has_two_labels(labels) and not (may_be_sparse and np.mean(labels == VOID) > 1 / 2):
                n_judged += 1
                background, is_object = _find_objects(labels)
                classes.update(np.unique(labels[is_object]).tolist())
                if is_scribbled(image, background, is_object) and (
                    not dataset.extras or is_scribbled(dataset[idx], background, is_object)
                ):
                    scribbled.append((image.name, background, VOID in labels))
                    is_mask = all(map(is_image, dataset.label_files[idx]))  # Polygons lose their classes.
                    n_camouflaged += is_mask and may_be_camouflaged(image.image_rgb, is_object)
    n_tolerated = n_camouflaged if allows_camouflage and len(classes) == 1 else 0
    if len(scribbled) - n_tolerated <= _MAX_SCRIBBLED_FRACTION * n_judged:
        return

    name, unlabeled, has_void = scribbled[0]
    text = (
        f"the ground truth of {name} looks like scribbles or sample polygons, which do not reach the "
        f"boundaries of the objects; if the label {unlabeled} means unlabeled, give `ignore_label` "
        f"{unlabeled}; if the masks are complete, give it the unused label {UNUSED_LABEL}"
    )
    if has_void:
        text += f" and store their void pixels as {UNUSED_LABEL} in TIFF or NPY files"
        text += f", or in training and evaluation add `background` {unlabeled}"
    raise InputError(text)


def survey_objects(datasets: Mapping[str, FileDataset]) -> float:
    """Warn of images without objects in a sample of each dataset.

    Returns the largest mean area of superpixels, in pixels, that resolves the objects of a typical image.
    """
    spixel_areas = []  # of the images with objects
    for name, dataset in datasets.items():
        indices, empty = _sample_indices(dataset), []
        for image in map(dataset.__getitem__, indices):
            labels = image.annotations[0]
            if _has_two_labels(labels):
                _, is_object = _find_objects(labels)
                spixel_areas.append(_resolving_area(labels, is_object))
            else:
                empty.append(image.name)
        if empty:
            text = "%d of %d checked images in %s have no object, such as %s; check their ground truth"
            logger.warning(text, len(empty), len(indices), name, empty[0])
    return statistics.median(spixel_areas or [math.inf])


def _sample_indices(dataset: FileDataset) -> range:
    return range(0, len(dataset), math.ceil(len(dataset) / _N_SURVEYED))


def _find_objects(labels: np.ndarray) -> tuple[int, np.ndarray]:
    """Return the most frequent label, which is the background, and the pixels (H, W) of all others."""
    values, counts = np.unique(labels[labels != VOID], return_counts=True)
    background = int(values[counts.argmax()])
    return background, (labels != background) & (labels != VOID)


def _has_two_labels(labels: np.ndarray) -> bool:
    return bool(((labels != VOID) & (labels != labels.max())).any())


def _resolving_area(labels: np.ndarray, is_object: np.ndarray) -> float:
    """Return the largest mean area of superpixels that resolves the connected components of the objects."""
    components = label(np.where(is_object, labels, VOID), background=VOID)
    areas = np.sort(np.bincount(components[is_object]))
    areas = areas[areas >= _MIN_OBJECT_AREA]
    if len(areas) == 0:
        return labels.size
    typical_area = areas[np.searchsorted(areas.cumsum(), areas.sum() / 2)]  # the median over their pixels
    return min(labels.size / (_SPIXELS_PER_OBJECT * len(areas)), _MAX_RELATIVE_AREA * float(typical_area))
