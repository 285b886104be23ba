"""Make every superpixel one connected component, and merge small ones."""

import heapq
from collections import Counter
from typing import NamedTuple

import numpy as np
from scipy.ndimage import binary_opening, find_objects
from skimage.measure import label

from lib.runtime.defaults import MIN_SIZE_SHARE
from lib.runtime.errors import InputError

OUTSIDE = -1  # label of pixels that belong to no superpixel
_SMALL_AREA, _SMALL_FRACTION = 20, 0.005  # size limits of `clean_object_masks`
_STRIP_PIXELS = 2**24  # `find_components` processes this many pixels at a time


def enforce_connectivity(labels: np.ndarray, n_spixels: int, *, mask: np.ndarray | None = None) -> np.ndarray:
    """Turn a label map into 4-connected superpixels, and merge small ones.

    Every 4-connected component of a label becomes one superpixel. Components smaller than
    0.06 * H * W / `n_spixels` are then merged, smallest first. A component joins the neighbor with which it
    shares the longest boundary. Ties go to the larger neighbor, then to the first one in raster order. No
    component is split, and small isolated parts of the mask are kept.

    Parameters
    ----------
    labels : ndarray, shape (H, W), integer
        Label map; any values.
    n_spixels : int
        Number of superpixels requested for H * W pixels. It sets the minimum size of a superpixel.
    mask : ndarray, shape (H, W), bool, optional
        Pixels that belong to superpixels; all by default.

    Returns
    -------
    ndarray, shape (H, W), int32
        Labels 0 to n - 1 without gaps, numbered by first pixel in raster order; -1 outside the mask.
    """
    shifted = labels.astype(np.int64) - int(labels.min())  # so that -1 is free for pixels outside the mask
    if mask is not None:
        shifted[~mask] = OUTSIDE
    components, sizes, _ = find_components(shifted)
    return _merge_small(components, sizes, MIN_SIZE_SHARE * labels.size / n_spixels)


def enforce_count(labels: np.ndarray, n_spixels: int) -> np.ndarray:
    """Merge or split the superpixels of `enforce_connectivity` to reach an exact number.

    While there are too many, the smallest superpixel joins the neighbor with which it shares the longest
    boundary. While there are too few, the largest superpixel is split in half by geodesic distance from one
    of its ends. The result is numbered by first pixel in raster order, and -1 is preserved.

    Raises an InputError if the mask has fewer pixels or more connected parts than `n_spixels`, or a
    superpixel of `labels` is not connected.
    """
    sizes = np.bincount(labels[labels != OUTSIDE])
    n_pixels = sizes.sum()
    if not 1 <= n_spixels <= n_pixels:
        raise InputError(f"n_spixels must lie between 1 and the {n_pixels} labelled pixels, got {n_spixels}")
    result = _merge_small(labels, sizes, np.inf, n_least=n_spixels)
    n_parts = result.max() + 1
    if n_parts > n_spixels:
        raise InputError(f"{n_spixels} superpixels cannot cover the {n_parts} parts of the mask")
    sizes = np.zeros(n_spixels, dtype=np.int64)
    sizes[:n_parts] = np.bincount(result[result != OUTSIDE])
    windows = find_objects(result + 1)
    for new in range(n_parts, n_spixels):
        old = int(sizes.argmax())
        window = result[windows[old]]
        sizes[new] = _split_superpixel(window, old, new)
        sizes[old] -= sizes[new]
        windows.append(windows[old])
    components = find_components(result)  # numbered by first pixel
    if len(components.sizes) != n_spixels:
        raise InputError("labels must be connected superpixels; call enforce_connectivity first")
    return components.leaves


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
    is_open = np.append(is_small, False)[components]
    is_background = objects == 0
    is_open |= is_background & ~binary_opening(is_background, np.ones((3, 3)))
    joined = fill_from_neighbors(numbers, is_open) + int(objects.min())
    return np.where(numbers == OUTSIDE, objects, joined)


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


def find_parts(objects: np.ndarray, regions: np.ndarray) -> np.ndarray:
    """Label the connected components of `objects` (H, W) from 0, except at `OUTSIDE` pixels of `regions`."""
    numbers = objects.astype(np.int64) - int(objects.min())
    return find_components(np.where(regions == OUTSIDE, OUTSIDE, numbers)).leaves


def split_regions(regions: np.ndarray, objects: np.ndarray) -> np.ndarray:
    """Split regions at object boundaries and return the connected components. Both maps count from 0."""
    pairs = regions.astype(np.int64) * (objects.max() + 1) + objects
    return find_components(np.where(regions == OUTSIDE, OUTSIDE, pairs)).leaves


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


def boundary_pixel_pairs(labels: np.ndarray) -> np.ndarray:
    """Return the flat indices of all pairs of adjacent pixels in different superpixels, (2, n_pairs)."""
    width = labels.shape[1]
    pixels = labels.ravel()
    left = np.flatnonzero(pixels[1:] != pixels[:-1])
    left = left[left % width != width - 1]  # the next pixel is in the next row
    upper = np.flatnonzero(pixels[width:] != pixels[:-width])
    sides = np.stack([np.concatenate([left, upper]), np.concatenate([left + 1, upper + width])])
    if pixels.min(initial=0) > OUTSIDE:  # There is no mask.
        return sides
    return sides.compress(np.minimum(*pixels.take(sides)) != OUTSIDE, axis=1)


def measure_boundaries(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted pairs of adjacent superpixels, (E, 2) int32, and their boundary lengths, (E,)."""
    low, high = np.sort(labels.ravel()[boundary_pixel_pairs(labels)], axis=0).astype(np.int64)
    n_labels = int(labels.max()) + 1
    pairs, lengths = np.unique(low * n_labels + high, return_counts=True)
    return np.stack(np.divmod(pairs, n_labels), axis=1).astype(np.int32), lengths


def _find_runs(values: np.ndarray) -> np.ndarray:
    """Return the index at which each run of equal values starts."""
    is_start = np.ones(len(values), bool)
    np.not_equal(values[1:], values[:-1], out=is_start[1:])
    return np.flatnonzero(is_start)


def _split_superpixel(labels: np.ndarray, old: int, new: int) -> int:
    """Split a superpixel into two connected parts, label one of them `new` in place, and return its size."""
    from skimage.graph import MCP  # slow to import

    inside = labels == old
    paths = MCP(np.where(inside, 1.0, np.inf), fully_connected=False)
    start = tuple(np.argwhere(inside)[0])
    for _ in range(2):  # the farthest pixel from any pixel lies at an end; then measure from that end
        distance = np.where(inside, paths.find_costs([start])[0], -1)
        start = np.unravel_index(distance.argmax(), distance.shape)
    order = np.sort(distance[inside])
    middle = order[(len(order) - 1) // 2]
    limit = middle if middle < order[-1] else order[0]  # all pixels but the first may be equally far
    # The near half is connected, because a path to a pixel passes nearer pixels. The far half may not be: its
    # largest component becomes the new superpixel, the others stay connected through the near half.
    components = label(inside & (distance > limit), connectivity=1)
    largest = np.bincount(components.ravel())[1:].argmax() + 1
    labels[components == largest] = new
    return int(np.count_nonzero(components == largest))


def _merge_small(labels: np.ndarray, sizes: np.ndarray, min_size: float, *, n_least: int = 1) -> np.ndarray:
    """Merge connected superpixels below `min_size` while more than `n_least` remain; return the label map."""
    size = sizes.tolist()
    boundaries: dict[int, Counter[int]] = {
        small: Counter() for small in np.flatnonzero(sizes < min_size).tolist()
    }
    pairs, lengths = measure_boundaries(labels)
    for (one, other), n_sides in zip(pairs.tolist(), lengths.tolist(), strict=True):
        if one in boundaries:
            boundaries[one][other] = n_sides
        if other in boundaries:
            boundaries[other][one] = n_sides
    target = list(range(len(size)))

    def find(component: int) -> int:
        while target[component] != component:
            target[component] = target[target[component]]
            component = target[component]
        return component

    queue = [(size[component], component) for component in boundaries]
    heapq.heapify(queue)
    n_left = len(size)
    while queue and n_left > n_least:
        queued_size, component = heapq.heappop(queue)
        if target[component] != component or queued_size != size[component]:
            continue  # outdated entry: the component has been merged or has grown
        shared: Counter[int] = Counter()
        for adjacent, length in boundaries.pop(component).items():
            shared[find(adjacent)] += length
        del shared[component]
        if not shared:
            continue  # no neighbor: the component is the whole image or a connected part of the mask
        into = max(shared, key=lambda other: (shared[other], size[other], -other))
        target[component] = into
        n_left -= 1
        size[into] += size[component]
        if into in boundaries:
            boundaries[into].update(shared)
            if size[into] < min_size:
                heapq.heappush(queue, (size[into], into))
    regions = number_by_first(np.array([find(component) for component in range(len(size))]))
    return np.append(regions, np.int32(OUTSIDE))[labels]  # index -1 maps to itself
