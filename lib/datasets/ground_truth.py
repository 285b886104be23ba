"""Check the ground truth before it is used, and measure the size of its objects."""

import logging
import math
import statistics
from collections.abc import Mapping
from functools import partial

import numpy as np
from skimage.measure import label

from lib.datasets.base import FileDataset, check_image
from lib.datasets.folder import FolderDataset
from lib.datasets.scribbles import is_scribbled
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


def has_objects(dataset: FileDataset) -> bool:
    """Return True if any annotation has two labels. Otherwise, all superpixels have a perfect score."""
    images = map(dataset.read, dataset.image_files, dataset.label_files, strict=True)
    return any(_has_two_labels(labels) for image in images for labels in image.annotations)


def reject_strokes(*datasets: FolderDataset) -> None:
    """Raise an InputError if the ground truth consists of strokes or sample polygons, without `ignore_label`.

    Complete masks of camouflaged objects look the same, unless an extra channel shows their boundaries.
    """
    if any(each.ignore_label is not None or each.background is not None for each in datasets):
        return
    n_with_objects, scribbled = 0, []
    for dataset in datasets:
        for idx in _sample_indices(dataset):
            # Most masks pass by the image alone, so the flow and the extra channels are read later.
            image = dataset.read(dataset.image_files[idx], dataset.label_files[idx])
            if _has_two_labels(image.annotations[0]):
                background, is_object = _find_objects(image.annotations[0])
                n_with_objects += 1
                check = partial(is_scribbled, background=background, is_object=is_object, is_strict=True)
                if check(image) and (not dataset.extras or check(dataset[idx])):
                    scribbled.append((image.name, background))
    if len(scribbled) > _MAX_SCRIBBLED_FRACTION * n_with_objects:
        text = _describe_scribbles(*scribbled[0])
        raise InputError(f"{text}; if the masks are complete, give it an unused label such as -1")


def survey_objects(datasets: Mapping[str, FileDataset]) -> tuple[float, bool]:
    """Warn of doubtful ground truth in a sample of each dataset.

    Returns the largest mean area of superpixels, in pixels, at which the objects of a typical image are
    resolved, and whether unlabeled pixels seem to count as a class.
    """
    spixel_areas, scribbled = [], []  # of the images with objects
    for name, dataset in datasets.items():
        indices, empty = _sample_indices(dataset), []
        for image in map(dataset.__getitem__, indices):
            labels = image.annotations[0]
            if not _has_two_labels(labels):
                empty.append(image.name)
                continue
            background, is_object = _find_objects(labels)
            spixel_areas.append(_resolving_area(labels, is_object))
            if is_scribbled(image, background, is_object):
                scribbled.append((image.name, background))
        if empty:
            text = "%d of %d checked images in %s have no object, such as %s; check their ground truth"
            logger.warning(text, len(empty), len(indices), name, empty[0])
    is_sparse = len(scribbled) > _MAX_SCRIBBLED_FRACTION * len(spixel_areas)
    if is_sparse:
        logger.warning("%s", _describe_scribbles(*scribbled[0]))
    return statistics.median(spixel_areas or [math.inf]), is_sparse


def _sample_indices(dataset: FileDataset) -> range:
    return range(0, len(dataset), math.ceil(len(dataset) / _N_SURVEYED))


def _find_objects(labels: np.ndarray) -> tuple[int, np.ndarray]:
    """Return the most frequent label, which is the background, and the pixels (H, W) of all others."""
    values, counts = np.unique(labels[labels != VOID], return_counts=True)
    background = int(values[counts.argmax()])
    return background, (labels != background) & (labels != VOID)


def _describe_scribbles(name: str, unlabeled: int) -> str:
    return (
        f"the ground truth of {name} looks like scribbles or sample polygons, which do not reach the "
        f"boundaries of the objects; if the label {unlabeled} means unlabeled, give `ignore_label` "
        f"{unlabeled}"
    )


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
