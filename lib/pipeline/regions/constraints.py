"""Clean the objects of mask constraints, and split regions at their boundaries."""

import numpy as np
from scipy.ndimage import binary_opening

from lib.hyperparameters import MIN_SIZE_SHARE
from lib.pipeline.regions.connectivity import OUTSIDE, fill_from_neighbors, find_components, look_up

_SMALL_AREA, _SMALL_FRACTION = 20, 0.005  # size limits of `clean_object_masks`


def clean_object_masks(objects: np.ndarray, n_spixels: int, mask: np.ndarray | None = None) -> np.ndarray:
    """Assign small components and narrow gaps in a map of objects, (H, W) integers, to their neighbors.

    Both are common in annotations and in predicted masks. A component is small if it has fewer than 20 pixels
    and less than 6 % of the mean area of `n_spixels` superpixels. It is also small if it has less than 0.5 %
    of that area and its object has a larger component. A gap is background (0) up to two pixels wide.
    """
    numbers = objects.astype(np.int64) - int(objects.min())  # so that -1 is free for pixels outside the mask
    if mask is not None:
        numbers[~mask] = OUTSIDE
    components, sizes, owners = find_components(numbers)
    _, owner = np.unique(owners, return_inverse=True)
    largest = np.zeros(len(sizes))
    np.maximum.at(largest, owner, sizes)
    mean_size = sizes.sum() / n_spixels
    is_small = sizes < min(_SMALL_AREA, MIN_SIZE_SHARE * mean_size)
    is_small |= (sizes < _SMALL_FRACTION * mean_size) & (sizes < largest[owner])
    is_open = look_up(is_small, components, False)
    is_background = objects == 0
    is_open |= is_background & ~binary_opening(is_background, np.ones((3, 3)))
    joined = fill_from_neighbors(numbers, is_open) + int(objects.min())
    return np.where(numbers == OUTSIDE, objects, joined)


def find_parts(objects: np.ndarray, regions: np.ndarray) -> np.ndarray:
    """Label the connected components of `objects` (H, W) from 0, except at `OUTSIDE` pixels of `regions`."""
    numbers = objects.astype(np.int64) - int(objects.min())
    return find_components(np.where(regions == OUTSIDE, OUTSIDE, numbers)).leaves


def split_regions(regions: np.ndarray, objects: np.ndarray) -> np.ndarray:
    """Split regions at object boundaries and return the connected components. Both maps count from 0."""
    pairs = regions.astype(np.int64) * (objects.max() + 1) + objects
    return find_components(np.where(regions == OUTSIDE, OUTSIDE, pairs)).leaves
