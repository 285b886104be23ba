"""Carry the labels of regions from one frame to the next.

A region gets votes from the regions that it overlaps along the flow, and from similar regions of some
reference frames. The votes then spread to its neighbors, except across boundaries. Labels are probabilities
(R, C) of R regions. The constants were chosen on the training videos of DAVIS 2016 and on Xiph.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from scipy.sparse import csr_array

from lib.postprocessing.region_graph import BOUNDARY_OFFSET
from lib.video.regions import FrameRegions

_COLOR_WEIGHT = 0.1  # Different objects are then about 1 apart, as in the embedding and the context.
_TEMPERATURE = 0.2  # of the squared distances; lower values trust single matches, higher ones lose thin parts
_MAX_LOGIT_RANGE = 30  # Weaker matches have no effect, and would become slow denormal numbers.
# A match this far away, in image diagonals, costs as much as another object. The reach grows with the root of
# the elapsed frames. Lower values separate similar objects better, but lose those that were occluded.
_REACH = 0.15
_NEAR_WEIGHT = 10  # Regions near an outline are sampled this much more often, because most errors are there.
_CHUNK_REGIONS = 128  # The matches of this many regions stay in the processor's cache.

_FLOW_WEIGHT = 5.0  # A pixel with consistent flow is more reliable than a match, which has the weight 1.
_APPEARANCE_SCALE = 10.0  # A larger change of the features suggests that the flow has crossed a boundary.

_NEIGHBOR_WEIGHT = 2.0  # Higher values remove more isolated errors, but erode objects without a clear edge.
_EMBEDDING_SCALE = 0.3  # Neighbors that are further apart in the embedding exchange few votes.
_N_SMOOTHING_STEPS = 10  # Votes spread by one region in each step.
_MIN_PROBABILITY = 1e-3  # Lower ones are dropped, so that the memory hardly grows with the number of objects.


class Reference(NamedTuple):
    """A sample of the regions of a frame, with their labels."""

    frame_idx: int
    descriptors: np.ndarray
    centers: np.ndarray
    probabilities: np.ndarray


def describe(frame: FrameRegions, n_embedding: int) -> np.ndarray:
    """Return the features by which the regions of a frame are recognized, (R, D)."""
    colors = _COLOR_WEIGHT * frame.graph.means[:, frame.graph.columns.color]
    return np.hstack([colors, frame.embedding(n_embedding), frame.context], dtype=np.float32)


def sample_regions(frame: FrameRegions, probabilities: np.ndarray, fraction: float, seed: int) -> np.ndarray:
    """Sample the labeled regions of a frame. A label gets more of them with the square root of its size."""
    labeled, labels = np.flatnonzero(probabilities.any(axis=1)), probabilities.argmax(axis=1)
    edges, is_near = frame.graph.edges, np.zeros(len(frame), bool)
    is_near[edges[:, np.not_equal(*labels[edges])]] = True
    is_near[edges[:, is_near[edges].any(axis=0)]] = True
    # Large regions are preferred too, because fragments often straddle a boundary.
    weights, labels = (frame.graph.sizes * np.where(is_near, _NEAR_WEIGHT, 1))[labeled], labels[labeled]
    priority = np.random.default_rng(seed).exponential(size=len(labeled)) / weights
    order = np.lexsort([priority, labels])
    labeled, labels = labeled[order], labels[order]
    rank = np.arange(len(labels)) - np.searchsorted(labels, labels)
    n_sampled = max(round(fraction * len(frame)), np.count_nonzero(rank == 0))
    return labeled[np.argsort(rank / np.sqrt(np.bincount(labels)[labels]), kind="stable")[:n_sampled]]


def match_votes(
    frame: FrameRegions,
    frame_idx: int,
    descriptors: np.ndarray,
    centers: np.ndarray,
    references: Sequence[Reference],
) -> np.ndarray:
    """Return a vote per pixel for the labels of similar regions, by attention to the `references`."""
    diagonal = np.hypot(*frame.graph.leaves.shape)
    position = centers / diagonal
    queries = np.column_stack([descriptors, position, _squared_norms(position), np.ones(len(frame))])
    keys = []
    for other in references:  # The product of a query and a key is a constant minus their squared distance.
        n_elapsed = max(1, abs(frame_idx - other.frame_idx))
        weight, position = 1 / min(_REACH**2 * n_elapsed, 1), other.centers / diagonal
        norms = _squared_norms(other.descriptors) + weight * _squared_norms(position)
        keys.append(
            np.column_stack(
                [2 * other.descriptors, 2 * weight * position, np.full(len(norms), -weight), -norms]
            )
        )
    all_keys = torch.from_numpy(np.vstack(keys) / _TEMPERATURE).float()
    values = torch.from_numpy(np.vstack([other.probabilities for other in references])).float()
    matched = []
    for chunk in torch.from_numpy(queries).float().split(_CHUNK_REGIONS):
        logits = chunk @ all_keys.T
        weights = logits.sub_(logits.amax(dim=1, keepdim=True)).clamp_(min=-_MAX_LOGIT_RANGE).exp_()
        matched.append((values.T @ weights.T).T)  # This order is faster for few labels.
    return frame.graph.sizes[:, None] * _normalize(torch.cat(matched).float().numpy())


def flow_votes(
    frame: FrameRegions, other: FrameRegions, overlaps: csr_array, probabilities: np.ndarray
) -> np.ndarray:
    """Return the votes of an adjacent frame, given its labels and the pixels that both frames share."""
    shared = overlaps.tocoo()
    change = np.sqrt(_squared_norms(frame.appearance[shared.row] - other.appearance[shared.col]))
    shared.data = _FLOW_WEIGHT * shared.data * np.exp(-change / _APPEARANCE_SCALE)
    return shared @ probabilities


def smooth_votes(frame: FrameRegions, votes: np.ndarray) -> np.ndarray:
    """Average the votes of each region with the labels of its neighbors, and return the probabilities."""
    graph = frame.graph
    weights = graph.boundaries.lengths * (BOUNDARY_OFFSET / graph.boundary_strengths()) ** 2
    weights *= _NEIGHBOR_WEIGHT * np.sqrt(graph.sizes.mean())  # This turns a length into an area.
    if graph.embedding is not None:
        distances = np.sqrt(_squared_norms(np.subtract(*graph.embedding[graph.edges])))
        weights *= np.exp(-distances / _EMBEDDING_SCALE)
    neighbors = csr_array((weights, tuple(graph.edges)), shape=(len(frame), len(frame)))
    neighbors += neighbors.T
    totals = (votes.sum(axis=1) + neighbors.sum(axis=1))[:, None]
    probabilities = _normalize(votes)
    for _ in range(_N_SMOOTHING_STEPS):
        probabilities = (votes + neighbors @ probabilities) / totals
    # Without squaring, the labels would blur a little more in each frame.
    relative = (probabilities / probabilities.max(axis=1, keepdims=True)) ** 2
    return _normalize(np.where(relative < _MIN_PROBABILITY, 0, relative)).astype(np.float32)


def _normalize(votes: np.ndarray) -> np.ndarray:
    return votes / np.einsum("rc->r", votes)[:, None]


def _squared_norms(vectors: np.ndarray) -> np.ndarray:
    return np.einsum("nc,nc->n", vectors, vectors)
