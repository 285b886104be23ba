"""Boundary placement: move the boundaries of a doubled label map to the pixels that a small network prefers.

A crack is the side between two adjacent cells of the coarse label map that have different labels, A and B.
The network rates the fine pixels around each crack on an object boundary. Simple points then move, so every
superpixel stays connected and none vanishes. The network takes distances between features, but never the
features themselves, so one network serves all models.
"""

import math
from itertools import pairwise
from typing import NamedTuple, Self

import numpy as np
import torch

from lib.networks.placement import load_placement_network
from lib.pipeline.arrays import (
    Array,
    arange,
    cast,
    convert,
    copy,
    full,
    min_at,
    namespace,
    nonzero,
    take,
    to_bits,
    unique_inverse,
)
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.neighborhoods import SIDE_BITS, Neighborhoods
from lib.pipeline.regions.region_graph import RegionGraph, average_features
from lib.runtime.device import network_inference

# These values were chosen on BSDS500 val, with a network that was trained on BSDS500 train.
_MIN_STRENGTH = 0.1  # of the boundary map at a crack; 0.2 is faster, but costs 0.0002 ASA
_MAX_STEP = 0.25  # A stronger step of an extra channel keeps its boundary. Sparse depth gives about 0.45.
_SMOOTHNESS = 0.01  # added to the rating of a move for each neighbor that the pixel gains
_N_SWEEPS = 3  # A sweep moves a boundary by at least one pixel, and the ratings reach three.

_MAX_PIXELS = 2**36  # exceeds each flat index


class Placement(NamedTuple):
    """The cracks of coarse label maps (..., h, w), and the maps that describe them.

    The tables of flat indices have three axes: across a crack from A to B, along it, and the cracks.
    """

    cells: Array  # (4, 3, n): the coarse cells around each crack
    pixels: Array  # (6, 2, n): the rated pixels of the doubled maps
    labels: Array  # (..., h, w)
    contours: Array  # (..., h, w): boundary map of the image and its extra channels
    features: Array  # (..., h, w, C)
    position: slice  # the channels of `features` that are ignored
    means: Array  # (n_spixels, C): mean features of each superpixel

    @classmethod
    def find(
        cls, graph: RegionGraph, regions: Array, labels: Array, steps: Array | None, shape: tuple[int, int]
    ) -> Self:
        """Find the cracks of `labels`, which result from merging a graph into `regions` (n_leaves,).

        `steps` are those of `PixelMaps`, and `shape` is the height and the width of the doubled maps.
        """
        (height, width), contours = labels.shape[-2:], graph.contours
        assert contours is not None
        if graph.extra_contours is not None:
            contours = (contours + graph.extra_contours).clip(max=1)
        # The window of a crack must lie within its image.
        is_crack = full((2, *labels.shape), False, like=labels)
        for found, a, b in (
            (is_crack[0], np.s_[..., 1:-1, 1:-2], np.s_[..., 1:-1, 2:-1]),
            (is_crack[1], np.s_[..., 1:-2, 1:-1], np.s_[..., 2:-1, 1:-1]),
        ):
            found[a] = (labels[a] != labels[b]) & (contours[a] + contours[b] > 2 * _MIN_STRENGTH)
        crack, n_cells = nonzero(is_crack), math.prod(labels.shape)
        is_below, cell = crack // n_cells, crack % n_cells  # B lies below A, or to its right.
        cells = _surround(cell, is_below, width, range(-1, 3), range(-1, 2))
        image, row, col = cell // (height * width), cell // width % height, cell % width
        corner = (image * shape[0] + 2 * row) * shape[1] + 2 * col
        pixels = _surround(corner, is_below, shape[1], range(-1, 5), range(2))

        is_kept = (labels.take(cells[1:3, 1]) != OUTSIDE).all(0)
        if steps is not None:
            is_kept &= ~(steps > _MAX_STEP).any(-1).take(cells).any(0).any(0)
        kept = nonzero(is_kept)
        cells, pixels = take(cells, kept, axis=2), take(pixels, kept, axis=2)

        means = average_features(graph, regions, int(regions.max()) + 1)
        return cls(cells, pixels, labels, contours, graph.features, graph.columns.position, means)

    @property
    def sides(self) -> Array:
        """The labels A and B of each crack, (2, n)."""
        return self.labels.take(self.cells[1:3, 1])

    def describe(self, image_rgb: Array) -> Array:
        """Return the input of the network, (n, 46) float32, given the doubled images (..., H, W, 3) uint8.

        The network takes its size from this result. The constants only bring each input near [-1, 1].
        """
        xp, n_cracks, (a, b) = namespace(self.labels), self.cells.shape[-1], self.sides
        window = self.cells.reshape(12, n_cracks)
        near = self.labels.take(window)
        side = cast(near == b, "float32") - cast(near == a, "float32")

        # The feature distances of the four cells across a crack to both superpixels
        line = _gather(self.features, self.cells[:, 1])
        line[..., self.position] = 0
        mean_a, mean_b = take(self.means, a), take(self.means, b)
        to_a, to_b = _norm(line - mean_a), _norm(line - mean_b)
        gap = _norm(mean_a - mean_b)[None] + 2

        # The position of each pixel's color on the line between the colors of both ends of the window
        colors = copy(xp.moveaxis(_gather(image_rgb, self.pixels.reshape(12, n_cracks)), 2, 0))  # (3, 12, n)
        first, last = colors[:, :4].mean(1)[:, None], colors[:, 8:].mean(1)[:, None]
        contrast = ((last - first) ** 2).sum(0) ** 0.5
        along = ((colors - (first + last) / 2) * (last - first)).sum(0)
        return xp.concatenate(
            [
                side,  # 12: whether each cell of the window belongs to A, to B or to neither
                2 * self.contours.take(window),  # 12: the boundary map of these cells
                (to_a - to_b) / gap,  # 4: the superpixel that each cell across the crack resembles more
                xp.log((to_a + to_b + 2) / gap),  # 4: how far these cells are from both
                xp.log(gap / 20),  # 1: how much A and B differ
                (along / ((contrast + 1) * (contrast + 10))).clip(-2, 2),  # 12: the color of each rated pixel
                xp.log(contrast + 2) - 3,  # 1: the contrast across the crack
            ]
        ).T

    def apply(self, doubled: Array, image_rgb: Array) -> Array:
        """Return the doubled label maps (..., H, W) with their boundaries placed."""
        device = torch.device(doubled.device)
        with network_inference(device):  # Autocast and TF32 would also round the distances of `describe`.
            inputs = torch.as_tensor(self.describe(image_rgb), device=device)
            ratings = convert(load_placement_network(device)(inputs).T, doubled)
        xp, grid, (a, b) = namespace(doubled), Neighborhoods(doubled.shape, like=doubled), self.sides
        pixel = self.pixels.reshape(ratings.shape)
        own = doubled.take(pixel)
        gain = xp.where(own == a, ratings, -ratings)
        kept = nonzero(((own == a) | (own == b)) & (gain > 0))
        pixel, other, gain = grid.padded(pixel.take(kept)), (a + b - own).take(kept), gain.take(kept)
        turns = [(pixel.take(idx), other.take(idx), gain.take(idx)) for idx in _schedule(grid, pixel, gain)]

        flat = grid.pad(doubled, OUTSIDE)
        for pixel, other, gain in _N_SWEEPS * turns:
            own, around = flat.take(pixel), flat.take(pixel + grid.steps)
            of_own, of_other = to_bits(around == own), to_bits(around == other)
            support = grid.n_bits.take(of_other) - grid.n_bits.take(of_own)
            can_move = grid.is_simple.take(of_own) & (of_other & SIDE_BITS > 0)
            flat[pixel] = xp.where(can_move & (gain + _SMOOTHNESS * support > 0), other, own)
        return grid.crop(flat)


def _schedule(grid: Neighborhoods, pixel: Array, gain: Array) -> list[Array]:
    """Return the index of the best move of each pixel, in four turns in which no pixels are adjacent."""
    xp, (row, col), n_moves = namespace(pixel), grid.locate(pixel), len(pixel)
    keys, group = unique_inverse((row % 2 * 2 + col % 2) * _MAX_PIXELS + pixel)  # sorted by turn
    cost = cast(-gain, "float64")
    is_best = cost == min_at(full(len(keys), math.inf, like=keys), group, cost).take(group)
    move = xp.where(is_best, arange(n_moves, like=pixel), n_moves)
    best = min_at(full(len(keys), n_moves, like=keys), group, move)
    ends = xp.searchsorted(keys, _MAX_PIXELS * arange(5, like=keys)).tolist()
    return [best[start:stop] for start, stop in pairwise(ends)]


def _surround(index: Array, is_below: Array, width: int, across: range, along: range) -> Array:
    """Return the flat indices at the offsets `across` and `along` each crack, (across, along, n)."""
    first, second = np.meshgrid(across, along, indexing="ij")
    offsets = np.stack([first + width * second, width * first + second], axis=2)
    return index + take(convert(offsets, index), is_below, axis=2)


def _gather(maps: Array, indices: Array) -> Array:
    """Return the values of maps (..., H, W, C) at flat indices (k, n), (k, n, C) float32."""
    values = take(maps.reshape(-1, maps.shape[-1]), indices.ravel())
    return cast(values, "float32").reshape(*indices.shape, maps.shape[-1])


def _norm(vectors: Array) -> Array:
    """Return the Euclidean length along the last axis."""
    return namespace(vectors).einsum("...c,...c->...", vectors, vectors) ** 0.5
