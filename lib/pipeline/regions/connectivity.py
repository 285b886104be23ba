"""Find the connected components of a label map, number them, and fill them from their neighbors."""

from typing import NamedTuple

import numpy as np
from skimage.measure import label

OUTSIDE = -1  # label of pixels that belong to no superpixel
_STRIP_PIXELS = 2**24  # `find_components` processes this many pixels at a time


def fill_from_neighbors(
    regions: np.ndarray,
    is_open: np.ndarray,
    object_of: np.ndarray | None = None,
    spixel_of: np.ndarray | None = None,
) -> np.ndarray:
    """Reassign the `is_open` pixels of a label map (H, W) by growing the adjacent regions into them.

    `object_of` and `spixel_of` give the object and the superpixel of each region. A pixel only joins a region
    of its own object, and prefers a region of its own superpixel. Pixels that no region can reach and
    `OUTSIDE` pixels are unchanged.
    """
    pixels = np.flatnonzero(is_open & (regions != OUTSIDE))
    height, width = regions.shape
    filled, open_label = regions.ravel().copy(), OUTSIDE - 1
    filled[pixels] = open_label
    own, steps = regions.ravel(), np.array([-width, -1, 1, width])[:, None]
    while len(pixels) > 0:
        row, col = np.divmod(pixels, width)
        is_inside = np.stack([row > 0, col > 0, col < width - 1, row < height - 1])
        adjacent = filled.take(pixels + steps, mode="clip")
        is_source = is_inside & (adjacent > OUTSIDE)
        for whole in (object_of, spixel_of):
            if whole is not None:
                is_source &= whole[adjacent] == whole[own[pixels]]  # negative labels are already masked
        is_reached = is_source.any(axis=0)
        filled[pixels[is_reached]] = adjacent[is_source.argmax(axis=0), np.arange(len(pixels))][is_reached]
        # Only the neighbors of this ring can be reached next, which keeps the cost linear.
        neighbors = (pixels + steps)[is_inside & is_reached]
        pixels = np.unique(neighbors[filled[neighbors] == open_label])
        if len(pixels) == 0 and spixel_of is not None:
            pixels, spixel_of = np.flatnonzero(filled == open_label), None
    np.copyto(filled, own, where=filled == open_label)
    return filled.reshape(height, width)


def find_fragments(sizes: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return True for all components but the largest one of each label, given their sizes and labels."""
    largest = np.zeros(labels.max() + 1, np.int64)
    smallest_first = np.argsort(sizes)  # with repeated indices, the last assignment wins
    largest[labels[smallest_first]] = smallest_first
    return largest[labels] != np.arange(len(sizes))


def label_of_regions(regions: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return the value of `labels` (H, W) at one pixel of each region, (n_regions,)."""
    found = np.empty(regions.max() + 2, labels.dtype)  # the last entry is for `OUTSIDE`
    found[regions] = labels
    return found[:-1]


class Components(NamedTuple):
    """The 4-connected components of a label map; see `find_components`."""

    leaves: np.ndarray  # (H, W), int32: component of each pixel, numbered by first pixel; -1 is preserved
    sizes: np.ndarray  # (n,), float64, pixels
    labels: np.ndarray  # (n,): label of each component in the map


def find_components(labels: np.ndarray) -> Components:
    """Find the 4-connected components of a label map (H, W), integer, in which -1 marks unlabeled pixels.

    The map is processed in strips of rows, because `label` needs several times the memory of its result.
    """
    leaves = np.empty(labels.shape, np.int32)
    n_rows = max(1, _STRIP_PIXELS // labels.shape[1])
    sizes, names = np.empty(0), np.empty(0, labels.dtype)
    strips = [slice(top, top + n_rows) for top in range(0, len(labels), n_rows)]
    for rows in strips:
        found = label(labels[rows], background=OUTSIDE, connectivity=1)
        n_before = len(sizes)
        sizes = np.append(sizes, np.bincount(found.ravel())[1:])
        strip_labels = np.empty(found.max() + 1, labels.dtype)
        strip_labels[found.ravel()] = labels[rows].ravel()
        names = np.append(names, strip_labels[1:])
        np.add(found, n_before - 1, out=leaves[rows], casting="unsafe")
        leaves[rows][found == 0] = OUTSIDE
    if len(strips) == 1:
        return Components(leaves, sizes, names)
    from scipy.sparse import coo_array  # slow to import
    from scipy.sparse.csgraph import connected_components

    first_rows = np.arange(n_rows, len(labels), n_rows)  # of every strip but the first
    continues = (labels[first_rows - 1] == labels[first_rows]) & (labels[first_rows] != OUTSIDE)
    pairs = leaves[first_rows - 1][continues], leaves[first_rows][continues]
    graph = coo_array((np.ones(len(pairs[0]), dtype=bool), pairs), shape=(len(sizes), len(sizes)))
    _, whole = connected_components(graph, directed=False)
    number = number_by_first(whole)
    for rows in strips:
        leaves[rows] = np.append(number, np.int32(OUTSIDE))[leaves[rows]]
    _, first = np.unique(number, return_index=True)
    return Components(leaves, np.bincount(number, sizes), names[first])


def number_by_first(labels: np.ndarray, order: np.ndarray | None = None) -> np.ndarray:
    """Relabel a map sequentially from 0, in raster order of first occurrence. `OUTSIDE` is preserved.

    `order` is the result of `order_by_first`, if it has already been computed. The result is int32.
    """
    order = order_by_first(labels) if order is None else order
    number = np.full(labels.max(initial=OUTSIDE) + 2, OUTSIDE, np.int32)  # the last entry is for `OUTSIDE`
    number[order] = np.arange(len(order))
    flat = labels.ravel()
    starts = _find_runs(flat)  # Looking up each run is faster than looking up each pixel.
    return number.take(flat.take(starts)).repeat(np.diff(starts, append=flat.size)).reshape(labels.shape)


def order_by_first(labels: np.ndarray) -> np.ndarray:
    """Return the distinct labels in raster order of first occurrence, without `OUTSIDE`."""
    flat = labels.ravel()
    starts = _find_runs(flat)[::-1]
    first = np.full(flat.max(initial=OUTSIDE) + 2, flat.size)  # the last entry is for `OUTSIDE`
    first[flat[starts]] = starts  # with repeated indices, the last assignment wins
    return np.argsort(first[:-1])[: np.count_nonzero(first[:-1] < flat.size)]


def _find_runs(values: np.ndarray) -> np.ndarray:
    """Return the index at which each run of equal values starts."""
    is_start = np.ones(len(values), bool)
    np.not_equal(values[1:], values[:-1], out=is_start[1:])
    return np.flatnonzero(is_start)
