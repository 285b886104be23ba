"""Check the ground truth before it is used, and measure the size of its objects."""

import logging
import math
import statistics
from collections.abc import Mapping
from functools import partial, reduce

import numpy as np
from scipy import ndimage
from scipy.ndimage import gaussian_gradient_magnitude, maximum_filter, minimum_filter
from skimage.measure import label
from skimage.segmentation import clear_border, find_boundaries

from lib.datasets.base import FileDataset, SegmentedImage, check_image
from lib.datasets.folder import FolderDataset
from lib.files.images import is_image, read_image_shape
from lib.pipeline.preprocessing.resampling import fill_holes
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

# Scribbles cover less than this fraction of the image, and are thinner than this fraction of its side.
_MAX_SCRIBBLE_AREA, _MAX_SCRIBBLE_WIDTH = 0.2, 0.06
# The image gradient on the outlines of real objects is at least this many times the gradient nearby.
_MIN_EDGE_RATIO = 1.1
_MAX_SCRIBBLED_FRACTION = 1 / 3  # of the images; a few coarse masks of thin objects also look like scribbles
# A wide shape is a sample of its surroundings if their mean colors differ by at most this many standard
# deviations. The second limit applies to shapes that were evidently placed in a homogeneous area. Lower
# limits miss samples in textures, and higher ones reject loose outlines of whole objects.
_MAX_CONTRAST, _MAX_PLACED_CONTRAST = 0.2, 0.5
_MAX_PLACED_RATIO = 0.85  # of the gradient on such outlines to that nearby, or of their spread to the image's
# A shape above this fraction of the image is a whole object, perhaps a camouflaged one, unless its colors
# have less than this fraction of the spread of the image.
_MAX_SAMPLE_AREA, _MAX_LARGE_SPREAD = 0.1, 0.3
_REACH = 7  # pixels from an outline that count as its surroundings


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
                check = partial(_is_scribbled, background=background, is_object=is_object, is_strict=True)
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
            if _is_scribbled(image, background, is_object):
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


def _is_scribbled(
    image: SegmentedImage, background: int, is_object: np.ndarray, *, is_strict: bool = False
) -> bool:
    """Return True if the objects ignore the edges of the image and of any extra channels.

    If `is_strict`, shapes that may well be camouflaged objects do not count.
    """
    labels, extra = image.annotations[0], [] if image.extra is None else [fill_holes(image.extra)]
    return all(
        _are_samples(labels, is_object, labels == background, each, is_strict)
        for each in (image.image_rgb, *extra)
    )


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


def _are_samples(
    labels: np.ndarray,
    is_object: np.ndarray,
    is_background: np.ndarray,
    channels: np.ndarray,
    is_strict: bool,
) -> bool:
    """Return True for strokes or polygons whose outlines ignore the edges of channels (H, W, C).

    Vessels, roads and small cells are sparse and thin too, but their outlines lie on edges.
    """
    edge_ratio = _edge_ratio(is_object, is_background, channels)
    if edge_ratio > _MIN_EDGE_RATIO:
        return False
    if _are_strokes(is_object):
        return True
    # Coarse masks of roads ignore edges too. Unlike samples, nearly all of them run out of the image.
    if 10 * clear_border(is_object).sum() < is_object.sum():
        return False
    shapes = label(np.where(is_object, labels, VOID), background=VOID)
    if is_strict:
        shapes = _drop_camouflaged(shapes, channels)
    n_alike = _count_alike(shapes, is_background, channels, avoid_edges=edge_ratio < _MAX_PLACED_RATIO)
    return bool(2 * n_alike > np.count_nonzero(is_object))


def _drop_camouflaged(shapes: np.ndarray, channels: np.ndarray) -> np.ndarray:
    """Return the numbered `shapes` (H, W) without those that look like the whole image (H, W, C).

    A sample stands for an area that differs from others. A large shape must also be homogeneous.
    """
    numbers, planes = np.arange(1, shapes.max() + 1), np.moveaxis(channels.astype(np.float64), 2, 0)
    means = np.array([ndimage.mean(each, shapes, numbers) - each.mean() for each in planes])
    spreads = np.array([ndimage.standard_deviation(each, shapes, numbers) for each in planes])
    is_distinct = (np.abs(means) > _MAX_PLACED_CONTRAST * spreads).any(axis=0)
    is_small = np.bincount(shapes.ravel())[1:] < _MAX_SAMPLE_AREA * shapes.size
    is_homogeneous = spreads.sum(axis=0) < _MAX_LARGE_SPREAD * planes.std(axis=(1, 2)).sum()
    return shapes * np.isin(shapes, numbers[is_distinct & (is_small | is_homogeneous)])


def _edge_ratio(is_object: np.ndarray, is_background: np.ndarray, channels: np.ndarray) -> float:
    """Return the mean gradient of channels (H, W, C) on the outlines of objects, relative to that nearby."""
    is_outline = find_boundaries(is_object) & find_boundaries(is_background)
    is_near = maximum_filter(is_outline, 2 * _REACH + 1) & ~maximum_filter(is_outline, 5)
    if not is_near.any():
        return math.inf
    (box,) = ndimage.find_objects(np.uint8(is_near | is_outline))  # The gradient takes most of the time.
    planes = np.moveaxis(channels[box], 2, 0)
    gradient = reduce(np.add, (gaussian_gradient_magnitude(each.astype(np.float32), 1) for each in planes))
    on_outline, nearby = float(gradient[is_outline[box]].mean()), float(gradient[is_near[box]].mean())
    if nearby == 0:  # a drawing without noise
        return math.inf if on_outline else 1
    return on_outline / nearby


def _count_alike(
    shapes: np.ndarray, is_background: np.ndarray, channels: np.ndarray, *, avoid_edges: bool
) -> int:
    """Return the area of the numbered `shapes` (H, W) that look like the background around them."""
    rings = maximum_filter(shapes, 2 * _REACH + 1) * is_background
    numbers = np.unique(rings[rings > 0])
    if len(numbers) == 0:
        return 0

    def compare(planes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the contrast of each shape to its ring, and their common spread, (planes, shapes)."""
        inner, outer = ([ndimage.mean(each, area, numbers) for each in planes] for area in (shapes, rings))
        with np.errstate(invalid="ignore"):  # SciPy also averages over unused numbers.
            spreads = [ndimage.standard_deviation(each, shapes + rings, numbers) for each in planes]
        return np.abs(np.subtract(inner, outer)), np.array(spreads)

    planes = np.moveaxis(channels.astype(np.float64), 2, 0)
    contrasts, spreads = compare(planes)
    is_uniform = spreads.sum(axis=0) < _MAX_PLACED_RATIO * planes.std(axis=(1, 2)).sum()
    limits = spreads * np.where(is_uniform | avoid_edges, _MAX_PLACED_CONTRAST, _MAX_CONTRAST)
    is_alike = (contrasts <= limits).all(axis=0)
    contrasts, spreads = compare(np.abs(np.gradient(planes.mean(axis=0))))  # A texture may set a shape apart.
    is_alike &= (contrasts <= _MAX_PLACED_CONTRAST * spreads).all(axis=0)
    return int(np.count_nonzero(np.isin(shapes, numbers[is_alike])))


def _are_strokes(is_object: np.ndarray) -> bool:
    """Return True if the objects (H, W) are sparse, and mostly thin."""
    max_width = math.ceil(_MAX_SCRIBBLE_WIDTH * min(is_object.shape))
    is_wide = maximum_filter(minimum_filter(is_object, max_width + 1), max_width + 1)
    return bool(is_object.mean() <= _MAX_SCRIBBLE_AREA and 2 * is_wide.sum() <= is_object.sum())
