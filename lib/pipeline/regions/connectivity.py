"""Find the connected components of a label map, number them, and fill them from their neighbors."""

from typing import NamedTuple

import numpy as np
import torch
from skimage.measure import label
from torch import Tensor

from lib.pipeline.arrays import (
    Array,
    arange,
    as_labels,
    cast,
    full,
    min_at,
    namespace,
    nonzero,
    repeat,
    sum_at,
    take,
)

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
    ranks = np.argsort(np.argsort(sizes, kind="stable"))  # Among equal components, the last one is kept.
    largest = np.zeros(labels.max() + 1, np.int64)
    np.maximum.at(largest, labels, ranks)
    return ranks < largest[labels]


def label_of_regions(regions: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return the value of `labels` (H, W) at one pixel of each region, (n_regions,)."""
    found = np.empty(regions.max() + 2, labels.dtype)  # the last entry is for `OUTSIDE`
    found[regions] = labels
    return found[:-1]


class Components(NamedTuple):
    """The 4-connected components of a label map; see `find_components`."""

    leaves: Array  # (..., H, W): component of each pixel, numbered by first pixel; -1 is preserved
    sizes: Array  # (n,), float64, pixels
    labels: Array  # (n,): label of each component in the map


def find_components(labels: Array) -> Components:
    """Find the 4-connected components of label maps (H, W) or (B, H, W), where -1 marks unlabeled pixels."""
    if isinstance(labels, Tensor):
        return _join_runs(labels)
    if labels.ndim == 2:
        return _label_strips(labels)
    stacked = np.pad(labels, ((0, 0), (0, 1), (0, 0)), constant_values=OUTSIDE)  # A row separates the images.
    components = _label_strips(stacked.reshape(-1, labels.shape[2]))
    return components._replace(leaves=components.leaves.reshape(stacked.shape)[:, :-1].copy())


def _join_runs(labels: Tensor) -> Components:
    """Find the components of a tensor, by joining the runs of equal labels in adjacent rows."""
    is_start, is_link = full(labels.shape, True, like=labels), full(labels.shape, False, like=labels)
    is_start[..., 1:] = labels[..., 1:] != labels[..., :-1]
    is_link[..., 1:, :] = labels[..., 1:, :] == labels[..., :-1, :]
    is_link[..., 1:, :] &= is_start[..., 1:, :] | is_start[..., :-1, :]  # One link joins two runs.
    starts, run = nonzero(is_start), is_start.ravel().cumsum(0) - 1
    lower = nonzero(is_link & (labels != OUTSIDE))
    links, root = run.take(torch.stack([lower - labels.shape[-1], lower])), arange(len(starts), like=labels)
    while links.shape[1] > 0:  # Each root attaches to its lowest neighbor, so the first run stays a root.
        root = find_roots(min_at(root, links.amax(0), links.amin(0)))
        links = root.take(links)
        links = take(links, nonzero(links[0] != links[1]), axis=1)
    names = labels.take(starts)
    is_root = (root == arange(len(root), like=root)) & (names != OUTSIDE)
    number, names = (is_root.cumsum(0) - 1).take(root).where(names != OUTSIDE, OUTSIDE), names[is_root]
    sizes = sum_at(number - OUTSIDE, _count_lengths(starts, len(run)), len(names) + 1)[1:]
    return Components(number.take(run).view(labels.shape), sizes, names)


def _label_strips(labels: np.ndarray) -> Components:
    """Find the components of an array (H, W) in strips, because `label` needs several times their memory."""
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
        leaves[rows] = look_up(number, leaves[rows])
    _, first = np.unique(number, return_index=True)
    return Components(leaves, np.bincount(number, sizes), names[first])


def find_roots(parent: Array) -> Array:
    """Return the root of each node of a forest, given the parent of each node. A root is its own parent."""
    while True:
        parent = parent.take(parent.take(parent.take(parent)))  # Long jumps let the host wait less often.
        grandparent = parent.take(parent)
        if (grandparent == parent).all():
            return parent
        parent = grandparent


def look_up(table: Array, labels: Array, outside: int = OUTSIDE) -> Array:
    """Return `table[labels]`, with the value `outside` where the label is `OUTSIDE`."""
    xp = namespace(table)
    return xp.concatenate([table, xp.full((1,), outside, dtype=table.dtype, device=table.device)])[labels]


def number_by_first(labels: Array, order: Array | None = None) -> Array:
    """Relabel a map sequentially from 0, in raster order of first occurrence. `OUTSIDE` is preserved.

    `order` is the result of `order_by_first`, if it has already been computed.
    """
    order, flat = order_by_first(labels) if order is None else order, labels.ravel()
    starts = find_runs(flat)  # Looking up each run is faster than looking up each pixel.
    number = full(_count_labels(flat), OUTSIDE, like=labels)
    number[order] = arange(len(order), like=order)
    numbers = as_labels(look_up(number, cast(flat.take(starts), "int64")))
    return repeat(numbers, _count_lengths(starts, len(flat)), len(flat)).reshape(labels.shape)


def order_by_first(labels: Array) -> Array:
    """Return the distinct labels in raster order of first occurrence, without `OUTSIDE`."""
    flat = labels.ravel()
    starts, first = find_runs(flat), full(_count_labels(flat) + 1, len(flat), like=labels)
    first = min_at(first, cast(flat.take(starts), "int64") - OUTSIDE, starts)[1:]
    return first.argsort()[: int((first < len(flat)).sum())]


def find_runs(values: Array) -> Array:
    """Return the index at which each run of equal values (n,) starts."""
    is_start = full(len(values), True, like=values)
    is_start[1:] = values[1:] != values[:-1]
    return nonzero(is_start)


def _count_lengths(starts: Array, total: int) -> Array:
    """Return the length of each run, given their starts and their total length."""
    return namespace(starts).diff(starts, append=full(1, total, like=starts))


def _count_labels(labels: Array) -> int:
    """Return the largest label plus 1, for a map that may be empty."""
    return int(labels.max()) + 1 if len(labels) else 0
