"""The inputs of the click network: cues of the image, which are computed once, and cues of the clicks.

R is the number of regions, E the number of their edges, and S the number of superpixels on which the
attention runs. Of an embedding, only distances are used, so one network serves every model.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from scipy.sparse.csgraph import dijkstra
from scipy.spatial.distance import cdist
from torch import Tensor

from lib.apps.clicks.regions import EMBEDDING_KINDS, LEVELS, ClickRegions

N_REGION_CUES, N_EDGE_CUES, N_PAIR_CUES, N_CLICK_CUES = 10, 7, 8, 53
_N_SPIXELS = 96  # one of the `LEVELS`
_N_DISTANCES = 9  # from a click to a region

# Most cues are the logarithm of a ratio to one of these typical values, so that they are near 0.
_DISTANCE, _WIDTH, _COLOR, _CONTEXT, _EMBEDDING, _STRENGTH, _PATH = 0.2, 0.025, 0.3, 1.0, 0.6, 0.15, 0.35
_MIN_RATIO, _FAR = 0.03, 3.0  # They bound that logarithm. A click that does not exist is `_FAR` away.
_STEP_COST = 0.03  # of a path, per unit of length
_COLOR_BIN, _EMBEDDING_BIN, _POSITION_BIN = 0.04, 0.1, 0.05  # widths of the soft histograms
_MIN_LOGIT = -20  # Lower logits would give denormal numbers, which are slow.


class Click(NamedTuple):
    """A click on the object (positive) or on the background (negative)."""

    point: tuple[int, int]  # (row, column)
    is_positive: bool


class ClickCues:
    """The cues of an image as float32 tensors, and methods that describe the clicks on it."""

    def __init__(self, regions: ClickRegions) -> None:
        self.regions = regions
        self._has_embedding = regions.embedding_kind is not None
        self._areas = regions.sizes / regions.sizes.sum()
        self._saliency = regions.embedding - np.median(regions.embedding, axis=0)
        self.areas, self.colors = to_tensor(self._areas), to_tensor(regions.colors)
        self.context = torch.from_numpy(regions.context).float()
        # Each edge occurs in both directions, (2 E,).
        self.targets, self.sources = torch.from_numpy(np.hstack([regions.edges, regions.edges[::-1]])).long()

        # If a mask has more components than S, they share superpixels, which bounds the memory.
        parents = regions.levels[LEVELS.index(_N_SPIXELS)].astype(np.int64) % _N_SPIXELS
        members = (np.arange(parents.max() + 1)[:, None] == parents) * self._areas
        pooling = members / members.sum(axis=1, keepdims=True)
        self.parents, self.pooling = torch.from_numpy(parents), to_tensor(pooling)  # (R,) and (S, R)
        self.pooled_context = to_tensor(self.pooling.numpy() @ self.context.numpy())

        self.of_regions = to_tensor(self._describe_regions())
        self.of_edges = to_tensor(self._describe_edges())
        self.of_pairs = to_tensor(self._describe_pairs(parents, pooling))
        located = np.hstack([regions.embedding / _EMBEDDING_BIN, regions.centers / _POSITION_BIN])
        # The bins of these soft histograms (R, S) are the means of the superpixels.
        self.histograms = [
            assign_bins(to_tensor(-cdist(values, pooling @ values)))
            for values in (regions.colors / _COLOR_BIN, located)
        ]
        steps = _STEP_COST * regions.contrasts(regions.centers)
        barriers = [regions.strengths, regions.contrasts(regions.colors)]
        if self._has_embedding:
            barriers.append(regions.contrasts(regions.embedding))
        self._paths = [regions.to_sparse(each**2 + steps) for each in barriers]

    def measure_click(self, point: tuple[int, int]) -> np.ndarray:
        """Return the distances (R, 9) from a pixel: in space, in appearance, and along shortest paths."""
        regions, context, clicked = self.regions, self.context.numpy(), self.regions.leaves[point]
        similarity = context @ context[clicked]
        distances = [
            _compare(regions.centers, np.divide(point, regions.side), _DISTANCE),
            _compare(regions.colors, regions.colors[clicked], _COLOR),
            _compare(regions.embedding, regions.embedding[clicked], _EMBEDDING) * self._has_embedding,
            _log_ratio(similarity.max() - similarity, _CONTEXT),
            _compare_levels(regions.levels, regions.levels[:, clicked, None]),
            -_FAR * (np.arange(len(context)) == clicked),
            *(_log_ratio(np.sqrt(dijkstra(costs, indices=clicked)), _PATH) for costs in self._paths),
        ]
        stacked = np.stack(distances, axis=1, dtype=np.float32)
        return np.pad(stacked, ((0, 0), (0, _N_DISTANCES - len(distances))))

    def describe_clicks(
        self, clicks: Sequence[Click], distances: Sequence[np.ndarray], mask: np.ndarray, initial: np.ndarray
    ) -> Tensor:
        """Return the cues (R, 53) for the last of some clicks. The first cue is the fraction it can change.

        `distances` holds the result of `measure_click` for each click. `mask` (H, W) is the mask before the
        last click, and `initial` (R,) is the coverage of the mask before the first one.
        """
        (point, is_positive), coverage = clicks[-1], self.regions.coverage(mask)
        stacked, signs = np.array(distances), np.array([click.is_positive for click in clicks])
        positive, negative = stacked[signs], stacked[~signs]
        nearest = [each.min(axis=0, initial=_FAR) for each in (positive, negative, positive[:1])]
        changeable = 1 - coverage if is_positive else coverage
        # Users click the center of an error, so its distances to the mask and to the border bound its width.
        margins = _measure_margin(mask, point), 1 + min(*point, *np.subtract(mask.shape, point) - 1)
        to_mask, to_border = _log_ratio(np.divide(margins, self.regions.side), _DISTANCE)
        local = [
            2 * coverage - 1,
            (2 * initial - 1) * initial.any(),
            (coverage > 0) & (coverage < 1),
            stacked[-1, :, 0] - min(to_mask, to_border),
        ]
        shared = [
            2 * is_positive - 1,
            math.log(len(clicks)),
            to_mask / 2,
            _log_ratio(math.sqrt(self._areas @ coverage), _DISTANCE) / 2,
            coverage.any(),
            initial.any(),
            changeable[self.regions.leaves[point]],
        ]
        repeated = np.tile(np.array(shared), (len(coverage), 1))
        cues = [changeable, *local, repeated, *nearest, stacked[-1], *self._compare_with_background(point)]
        return to_tensor(np.column_stack(cues))

    def _compare_with_background(self, point: tuple[int, int]) -> list[np.ndarray]:
        """Return five cues (R,) for the regions whose embedding resembles a click more than the background.

        The similarity fades across other regions, such as an occlusion. Each kind of embedding has its own.
        """
        regions, saliency, clicked = self.regions, self._saliency, self.regions.leaves[point]
        to_background, to_click = cdist([np.zeros_like(saliency[0]), saliency[clicked]], saliency)
        extent = to_background[clicked] + _EMBEDDING_BIN
        similarity = _FAR * (to_background - to_click) / extent
        nearness = np.zeros_like(similarity)
        if self._has_embedding:
            nearness = np.exp(-regions.measure_gaps(clicked, is_gap=similarity < 0) / _DISTANCE)
        faded = np.minimum(similarity, nearness * similarity)
        by_kind = [faded * (regions.embedding_kind == kind) for kind in EMBEDDING_KINDS]
        return [*by_kind, nearness, np.full_like(faded, np.log(extent / _EMBEDDING_BIN))]

    def _describe_regions(self) -> np.ndarray:
        """Return the color, size, width and saliency of each region, and the kind of embedding, (R, 10)."""
        regions, areas = self.regions, self._areas
        perimeters = np.bincount(regions.edges.ravel(), np.tile(regions.lengths, 2), len(areas))
        cues = [
            regions.colors,
            _log_ratio(np.sqrt(areas), _WIDTH),
            _log_ratio(perimeters / 4, _WIDTH),
            regions.at_border,
            _log_ratio(np.linalg.norm(self._saliency, axis=1), _EMBEDDING) * self._has_embedding,
            np.tile([regions.embedding_kind == kind for kind in EMBEDDING_KINDS], (len(areas), 1)),
        ]
        return np.column_stack(cues)

    def _describe_edges(self) -> np.ndarray:
        """Return the length, strength and contrasts of each edge, and the sizes of its ends, (2 E, 7)."""
        regions = self.regions
        cues = [
            _log_ratio(regions.lengths, _WIDTH),
            _log_ratio(regions.strengths, _STRENGTH),
            _log_ratio(regions.contrasts(regions.colors), _COLOR),
            _log_ratio(regions.contrasts(regions.embedding), _EMBEDDING) * self._has_embedding,
            _compare_levels(*(regions.levels[:, ends] for ends in regions.edges)),
        ]
        sizes = _log_ratio(np.sqrt(self._areas), _WIDTH)[regions.edges]
        return np.vstack([np.column_stack([*cues, *ends]) for ends in (sizes, sizes[::-1])])

    def _describe_pairs(self, parents: np.ndarray, pooling: np.ndarray) -> np.ndarray:
        """Return the distance, the contrasts and the shared boundary of each two superpixels, (S, S, 8)."""
        regions = self.regions
        centers, colors, embedding = (
            pooling @ values for values in (regions.centers, regions.colors, regions.embedding)
        )
        contact, strength = np.zeros((2, len(pooling), len(pooling)))
        for ends in (parents[regions.edges], parents[regions.edges[::-1]]):
            np.add.at(contact, tuple(ends), regions.lengths)
            np.add.at(strength, tuple(ends), regions.lengths * regions.strengths)
        levels = regions.levels[LEVELS.index(_N_SPIXELS) :, pooling.argmax(axis=1)]
        cues = [
            _log_ratio(cdist(centers, centers), _DISTANCE),
            _log_ratio(cdist(colors, colors), _COLOR),
            _log_ratio(cdist(embedding, embedding), _EMBEDDING) * self._has_embedding,
            _compare_levels(levels[:, None], levels[:, :, None]),
            np.log1p(contact / _WIDTH),
            np.log1p(strength / np.where(contact > 0, contact, 1) / _STRENGTH),
            np.tanh((centers[:, :1] - centers[:, 0]) / _DISTANCE),  # tells above from below
            np.log(np.bincount(parents, self._areas) * len(pooling)),
        ]
        return np.dstack(np.broadcast_arrays(*cues))


def to_tensor(values: np.ndarray) -> Tensor:
    """Return an array as a float32 tensor on the CPU, whatever the defaults of PyTorch are."""
    return torch.from_numpy(np.ascontiguousarray(values, np.float32))


def assign_bins(logits: Tensor) -> Tensor:
    """Return the soft assignment of each region to the bins of a histogram, given its logits (R, n_bins)."""
    return (logits - logits.detach().amax(dim=1, keepdim=True)).clamp(min=_MIN_LOGIT).softmax(dim=1)


def _log_ratio(values: np.ndarray | float, typical: float) -> np.ndarray:
    return np.minimum(np.log(np.asarray(values) / typical + _MIN_RATIO), _FAR)


def _compare(values: np.ndarray, reference: np.ndarray, typical: float) -> np.ndarray:
    """Return the cue (R,) for the distance of each of some vectors (R, C) from a reference (C,)."""
    return _log_ratio(cdist([reference], values)[0], typical)


def _compare_levels(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Return how late two regions merge in the hierarchy, from -2 to 2. The first axis holds the levels."""
    return 4 * (one != other).mean(axis=0) - 2


def _measure_margin(mask: np.ndarray, point: tuple[int, int]) -> float:
    """Return the distance in pixels from a point to the boundary of a mask; infinity if it has none."""
    margin = math.inf
    for axis, offset in enumerate(np.eye(2) / 2):
        changes = np.diff(mask, axis=axis)
        pixels = np.transpose(np.unravel_index(np.flatnonzero(changes), changes.shape))
        margin = cdist([point], pixels + offset).min(initial=margin)
    return margin
