"""Follow a proposal through its shot. A track maps the index of a frame to the mask (R,) of its regions."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from lib.discovery.proposals import Proposal
from lib.propagation.keyframes import Keyframes
from lib.propagation.propagator import Propagator
from lib.propagation.sweeps import Sweeper
from lib.video.regions import FrameRegions

Track = dict[int, np.ndarray]

_MAX_HIDDEN = 18  # frames after which a lost object is given up, so that the time is linear in the frames
_MIN_VISIBLE, _AREA_DECAY = 0.1, 0.9  # as in `lib.propagation.exits`


def follow_proposal(network: Propagator, frames: Sequence[FrameRegions], seed: Proposal) -> Track:
    """Propagate a proposal in both directions, until its object is lost."""
    track = {seed.frame_idx: seed.mask}
    for direction in (-1, 1):
        track.update(_follow(network, frames, seed, direction))
    return track


def _follow(
    network: Propagator, frames: Sequence[FrameRegions], seed: Proposal, direction: int
) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the frames in which an object is visible, with the parts of its mask that it can reach."""
    sweeper = Sweeper(network, frames, np.array([True, False]), recalls_hidden=False)
    idx, mask = seed.frame_idx, seed.mask
    keyframes = Keyframes({idx: csr_array(np.column_stack([~mask, mask]).astype(np.float32))})
    estimates = sweeper.sweep(
        sweeper.start(idx, keyframes), len(frames) - 1 if direction > 0 else 0, keyframes
    )
    area, velocity, n_hidden = 0.0, np.zeros(2), 0
    while n_hidden <= _MAX_HIDDEN:
        frame = frames[idx]
        if (visible := frame.graph.sizes @ mask) > _MIN_VISIBLE * area:
            yield idx, mask
            area, n_hidden = max(visible, _AREA_DECAY * area), 0
            flow = frame.average(frame.forward if direction > 0 else frame.backward, mask)
            velocity += (visible / area) ** 2 * (flow - velocity)
            center = frame.average(frame.centers, mask)
        idx, n_hidden = idx + direction, n_hidden + 1
        expected = center + n_hidden * velocity
        reach = 1.5 * math.sqrt(area) + n_hidden * np.linalg.norm(velocity) / 2
        has_left = n_hidden > 1 and np.any((expected < 0) | (expected > frame.graph.leaves.shape))
        if has_left or not 0 <= idx < len(frames):
            return
        is_near = np.linalg.norm(frames[idx].centers - expected, axis=1) < reach
        mask = next(estimates).probabilities.toarray()[:, 1] > 1 / 2
        components = label_components(frames[idx], mask)
        mask &= np.isin(components, components[mask & is_near])


def label_components(frame: FrameRegions, mask: np.ndarray) -> np.ndarray:
    """Number the connected components of a mask, (R,). Each region outside it is a component of its own."""
    edges = frame.graph.edges[:, mask[frame.graph.edges].all(axis=0)]
    adjacency = csr_array((np.ones(edges.shape[1]), tuple(edges)), shape=(len(frame), len(frame)))
    return connected_components(adjacency, directed=False)[1]
