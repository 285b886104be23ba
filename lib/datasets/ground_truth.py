"""Check the ground truth of a training run before its first step, and measure the size of its objects."""

import logging
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from scipy.ndimage import gaussian_gradient_magnitude, maximum_filter, minimum_filter
from skimage.measure import label
from skimage.segmentation import find_boundaries

from lib.datasets.base import FileDataset, SegmentedImage
from lib.runtime.defaults import VOID

logger = logging.getLogger(__name__)

_N_SURVEYED = 12  # images of each dataset

# Objects are resolved if the image has this many superpixels for each of them, and if a superpixel is on
# average at most this many times as large as a typical object. Region merging spends few superpixels on
# the background, so their mean size may exceed the size of an object.
_SPIXELS_PER_OBJECT, _MAX_RELATIVE_AREA = 2, 16
_MIN_OBJECT_AREA = 16  # in pixels; smaller components are noise of the annotation

# Scribbles cover less than this fraction of the image, and are thinner than this fraction of its side.
_MAX_SCRIBBLE_AREA, _MAX_SCRIBBLE_WIDTH = 0.2, 0.06
# The image gradient on the outlines of real objects is at least this many times the gradient nearby.
_MIN_EDGE_RATIO = 1.1
_MAX_SCRIBBLED_FRACTION = 1 / 3  # of the images; a few coarse masks of thin objects also look like scribbles


class _Survey(NamedTuple):
    """What the first annotation of an image shows."""

    name: str
    spixel_area: float  # the largest mean area of superpixels that resolves its objects; inf without any
    unlabeled: int | None  # the label of all pixels between the strokes, if it consists of scribbles


def has_objects(dataset: FileDataset) -> bool:
    """Return True if any annotation has two labels. Otherwise, all superpixels have a perfect score."""
    images = map(dataset.read, dataset.image_files, dataset.label_files)
    return any(_has_two_labels(labels) for image in images for labels in image.annotations)


def survey_objects(datasets: Mapping[str, FileDataset]) -> float:
    """Warn of doubtful ground truth in a sample of each dataset, and return a suitable superpixel area.

    The result is the largest mean area, in pixels, at which the objects of a typical image are resolved.
    """
    with_objects: list[_Survey] = []
    for name, dataset in datasets.items():
        indices = range(0, len(dataset), math.ceil(len(dataset) / _N_SURVEYED))
        images = (dataset.read(dataset.image_files[idx], dataset.label_files[idx]) for idx in indices)
        surveys = [_survey(image) for image in images]
        with_objects += [each for each in surveys if each.spixel_area < math.inf]
        if empty := [each.name for each in surveys if each.spixel_area == math.inf]:
            text = "%d of %d checked images in %s have no object, such as %s"
            logger.warning(text, len(empty), len(surveys), name, empty[0])
    _warn_of_scribbles(with_objects)
    return statistics.median([each.spixel_area for each in with_objects] or [math.inf])


def _warn_of_scribbles(surveys: Sequence[_Survey]) -> None:
    scribbled = [each for each in surveys if each.unlabeled is not None]
    if len(scribbled) > _MAX_SCRIBBLED_FRACTION * len(surveys):
        name, _, unlabeled = scribbled[0]
        logger.warning(
            "the ground truth of %s and other images looks like scribbles, but training needs every object "
            "labeled up to its boundary; if the label %d means unlabeled, give `ignore_label` %d",
            name,
            unlabeled,
            unlabeled,
        )


def _has_two_labels(labels: np.ndarray) -> bool:
    return bool(((labels != VOID) & (labels != labels.max())).any())


def _survey(image: SegmentedImage) -> _Survey:
    labels = image.annotations[0]
    if not _has_two_labels(labels):
        return _Survey(image.name, math.inf, None)
    values, counts = np.unique(labels[labels != VOID], return_counts=True)
    background = int(values[counts.argmax()])
    is_object = (labels != background) & (labels != VOID)
    is_scribbled = _are_scribbles(is_object, image)
    return _Survey(image.name, _resolving_area(labels, is_object), background if is_scribbled else None)


def _resolving_area(labels: np.ndarray, is_object: np.ndarray) -> float:
    """Return the largest mean area of superpixels that resolves the connected components of the objects."""
    components = label(np.where(is_object, labels, VOID), background=VOID)
    areas = np.sort(np.bincount(components[is_object]))
    areas = areas[areas >= _MIN_OBJECT_AREA]
    if len(areas) == 0:
        return labels.size
    typical_area = areas[np.searchsorted(areas.cumsum(), areas.sum() / 2)]  # the median over their pixels
    return float(min(labels.size / (_SPIXELS_PER_OBJECT * len(areas)), _MAX_RELATIVE_AREA * typical_area))


def _are_scribbles(is_object: np.ndarray, image: SegmentedImage) -> bool:
    """Return True if the objects are sparse and thin, and their outlines ignore the edges of the image.

    Vessels, roads and small cells are sparse and thin too, but their outlines lie on edges.
    """
    max_width = math.ceil(_MAX_SCRIBBLE_WIDTH * min(is_object.shape))
    is_wide = maximum_filter(minimum_filter(is_object, max_width + 1), max_width + 1)
    if is_object.mean() > _MAX_SCRIBBLE_AREA or 2 * is_wide.sum() > is_object.sum():
        return False
    is_outline = find_boundaries(is_object)
    is_near = maximum_filter(is_outline, 15) & ~maximum_filter(is_outline, 5)  # 3 to 7 pixels away
    colors = np.moveaxis(image.image_rgb, 2, 0).astype(np.float32)
    gradient = np.sum([gaussian_gradient_magnitude(channel, 1) for channel in colors], axis=0)
    return bool(is_near.any() and gradient[is_outline].mean() <= _MIN_EDGE_RATIO * gradient[is_near].mean())
