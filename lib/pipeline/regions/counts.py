"""Make every superpixel one connected component, and merge or split superpixels by their size."""

import heapq
from collections import Counter

import numpy as np
from scipy.ndimage import find_objects
from skimage.measure import label

from lib.hyperparameters import MIN_SIZE_SHARE
from lib.pipeline.regions.adjacency import measure_boundaries
from lib.pipeline.regions.connectivity import OUTSIDE, find_components, look_up, number_by_first
from lib.runtime.errors import InputError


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
    return look_up(regions, labels)
