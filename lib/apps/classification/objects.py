"""Split the mask of a class into objects, and compare these with the annotated ones."""

import math
from typing import NamedTuple

import numpy as np
from scipy import ndimage
from scipy.sparse import coo_array
from skimage.morphology import local_maxima, reconstruction
from skimage.segmentation import watershed

from lib.runtime.defaults import VOID

NO_SPLIT = math.inf
PROMINENCES = (NO_SPLIT, 0.6, 0.3, 0.16, 0.08, 0.04)  # A lower value gives more objects.
SPECK_FRACTION = 1 / 20  # of the median annotated area

_DISTANCE_WEIGHT = 0.5  # of the shape, relative to the probability of a boundary
# Splitting must reach this F1 score, and gain this much. Otherwise, chance would cut roads and land cover.
_MIN_F1, _MIN_GAIN = 0.3, 0.01


class CountingRule(NamedTuple):
    """How the mask of a class becomes objects. By default, each 4-connected component is one."""

    prominence: float = NO_SPLIT  # by which a maximum must stand out to become an object
    min_area: float = 0  # in pixels; smaller components are specks


def find_objects(mask: np.ndarray, boundaries: np.ndarray, rule: CountingRule) -> tuple[np.ndarray, int]:
    """Return the objects of a mask (H, W), numbered from 1, and the number of specks, which get a 0.

    `boundaries` (H, W) is the probability of a boundary, times 255. Each component is split within its
    bounding box, so that the memory follows the largest one.
    """
    objects, n_objects = ndimage.label(mask)
    boxes = [] if rule.prominence == NO_SPLIT else ndimage.find_objects(objects)
    for number, box in enumerate(boxes, start=1):
        box = tuple(slice(max(side.start - 2, 0), side.stop + 2) for side in box)
        parts = _split(objects[box] == number, boundaries[box], rule.prominence)
        np.copyto(objects[box], n_objects + parts - 1, where=parts > 1)  # The first part keeps its number.
        n_objects += int(parts.max()) - 1
    is_kept = np.bincount(objects.ravel()) >= rule.min_area
    is_kept[0] = False
    numbers = np.cumsum(is_kept, dtype=np.int32) * is_kept
    return numbers[objects], n_objects - int(is_kept.sum())


def _split(inside: np.ndarray, boundaries: np.ndarray, prominence: float) -> np.ndarray:
    """Split a component with a watershed, along the boundary map and where it is narrow."""
    distance = ndimage.gaussian_filter(ndimage.distance_transform_edt(inside), 1, output=np.float32)
    height = _DISTANCE_WEIGHT * np.log1p(distance) - boundaries / np.float32(255)
    height = np.where(inside, height - height.min() + 2 * prominence, 0)
    cross = ndimage.generate_binary_structure(2, 1)
    leveled = reconstruction(np.maximum(height - prominence, 0), height, footprint=cross)
    seeds, n_seeds = ndimage.label(local_maxima(leveled, connectivity=1) & inside)
    return watershed(-height, seeds, mask=inside) if n_seeds > 1 else inside.astype(np.int32)


def match_objects(predicted: np.ndarray, annotated: np.ndarray) -> np.ndarray:
    """Count the matched, the predicted and the annotated objects of two maps (H, W) with the background 0.

    A match has an IoU above 0.5. Objects that lie mostly on `VOID` pixels of the annotation do not count.
    """
    is_known = annotated != VOID
    ours, theirs, full_sizes = predicted[is_known], annotated[is_known], np.bincount(predicted.ravel())
    sizes, true_sizes = np.bincount(ours, minlength=len(full_sizes)), np.bincount(theirs, minlength=1)
    is_counted = 2 * sizes > full_sizes
    in_both = (ours > 0) & (theirs > 0)
    shared = coo_array(
        (np.ones(in_both.sum()), (ours[in_both], theirs[in_both])), (len(sizes), len(true_sizes))
    )
    shared.sum_duplicates()
    unions = sizes[shared.row] + true_sizes[shared.col] - shared.data
    is_match = is_counted[shared.row] & (shared.data / unions > 0.5)
    return np.array([is_match.sum(), is_counted[1:].sum(), np.count_nonzero(true_sizes[1:])])


def f1_score(matches: np.ndarray) -> np.ndarray:
    """Return the F1 score for results (..., 3) of `match_objects`."""
    return 2 * matches[..., 0] / np.maximum(matches[..., 1] + matches[..., 2], 1)


def choose_prominence(matches: np.ndarray) -> float:
    """Return the best of the `PROMINENCES`, given the results (len(PROMINENCES), 3) of `match_objects`."""
    scores = f1_score(matches)
    return PROMINENCES[scores.argmax()] if scores.max() >= max(_MIN_F1, scores[0] + _MIN_GAIN) else NO_SPLIT
