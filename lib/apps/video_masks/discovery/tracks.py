"""Follow a proposal through its shot. A track maps the index of a frame to the mask (R,) of its regions."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from lib.apps.video_masks.discovery.proposals import Proposal, iou, measure_outline
from lib.apps.video_masks.propagation.keyframes import Keyframes
from lib.apps.video_masks.propagation.object_motion import ObjectMotion
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.propagation.sweeps import Sweeper
from lib.apps.video_masks.regions import FrameRegions

Track = dict[int, np.ndarray]

_MAX_HIDDEN = 18  # frames after which a lost object is given up, so that the time is linear in the frames
_REACH = 1.5  # widths of an object; parts of its mask that lie farther from its path are other objects
_EXIT_OUTLINE = 0.25  # An object has left if it vanishes with this fraction of its outline on the border.
_MIN_SHARED, _MIN_SHARED_IOU = 12, 0.7  # Two tracks coincide if they have this IoU for this many frames.

# A member of a group has this fraction of its area, and this IoU with a proposal.
_MIN_MEMBER_AREA, _MIN_MEMBER_IOU = 0.15, 0.6
_MIN_APART = 0.15  # fraction of the frames of a group; an occlusion divides a single object in fewer frames


def follow_proposal(
    network: Propagator, frames: Sequence[FrameRegions], seed: Proposal, context: np.ndarray | None = None
) -> Track:
    """Propagate a proposal in both directions, until its object is lost.

    If it is a part of an object, `context` (R,) is the rest, which keeps the part from spreading.
    """
    return dict(chain(*(follow_direction(network, frames, seed, each, context) for each in (-1, 1))))


def follow_direction(
    network: Propagator,
    frames: Sequence[FrameRegions],
    seed: Proposal,
    direction: int,
    context: np.ndarray | None = None,
) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the frames in which an object is visible, with the parts of its mask that it can reach."""
    idx, mask, last = seed.frame_idx, seed.mask, len(frames) - 1 if direction > 0 else 0
    masks = [mask] if context is None else [mask, context]
    keyframes = Keyframes(
        {idx: csr_array(np.column_stack([~np.any(masks, axis=0), *masks]).astype(np.float32))}
    )
    sweeper = Sweeper(network, frames, np.arange(len(masks) + 1) == 0, recalls_hidden=False)
    estimates = sweeper.sweep(sweeper.start(idx, keyframes), last, keyframes)
    motion, n_steps, n_hidden = ObjectMotion(1), 0, 0  # Both numbers count from the last sighting.
    while n_hidden <= _MAX_HIDDEN:
        frame = frames[idx]
        flow = frame.forward if direction > 0 else frame.backward
        motion.observe(mask[None], frame.graph.sizes, frame.centers, flow)
        if motion.is_visible[0]:
            yield idx, mask
            n_steps, n_hidden, is_at_border = 0, 0, 1 - measure_outline(frame, mask)[1] > _EXIT_OUTLINE
        n_steps, velocity = n_steps + 1, motion.velocities[0]
        expected = motion.centers[0] + n_steps * velocity
        is_outside = np.any((expected < 0) | (expected > frame.graph.leaves.shape))
        if idx == last or (n_steps > 1 and (is_at_border or is_outside)):
            return

        n_hidden += frames[min(idx, idx + direction)].duration
        idx, mask = idx + direction, next(estimates).probabilities.toarray()[:, 1] > 1 / 2
        reach = _REACH * math.sqrt(motion.areas[0]) + n_steps * np.linalg.norm(velocity) / 2
        is_near = np.linalg.norm(frames[idx].centers - expected, axis=1) < reach
        components = label_components(frames[idx], mask)
        mask &= np.isin(components, components[mask & is_near])


def join_tracks(
    sweep: Iterable[tuple[int, np.ndarray]],
    direction: int,
    earlier: Sequence[Track],
    frames: Sequence[FrameRegions],
) -> Iterator[tuple[int, np.ndarray]]:
    """Pass on a `follow_direction` until it coincides with an earlier track, and continue with that track.

    Otherwise, each proposal that a track has missed would be followed through the whole shot.
    """
    n_shared = np.zeros(len(earlier))
    for idx, mask in sweep:
        yield idx, mask
        frame = frames[idx]
        is_same = [idx in track and iou(frame, mask, track[idx]) > _MIN_SHARED_IOU for track in earlier]
        n_shared = (n_shared + frame.duration) * is_same
        if (joined := np.flatnonzero(n_shared >= _MIN_SHARED)).size:
            yield from (each for each in earlier[int(joined[-1])].items() if direction * (each[0] - idx) > 0)
            return


def find_members(
    track: Track, frames: Sequence[FrameRegions], proposals: Mapping[int, list[Proposal]]
) -> list[Proposal]:
    """Return a proposal for each member if a track follows a group of objects, and otherwise none.

    One click selects all objects that touch and move together. After they part, each has its own proposal.
    """
    clicked, groups = [idx for idx in track if idx in proposals], []
    for idx in clicked:
        frame, mask, members = frames[idx], track[idx], []
        components = label_components(frame, mask)
        for piece in (components == label for label in np.unique(components[mask])):
            matches = [each for each in proposals[idx] if iou(frame, each.mask, piece) > _MIN_MEMBER_IOU]
            if matches and frame.average(piece, mask) > _MIN_MEMBER_AREA:
                members.append(matches[0])
        if len(members) > 1:
            groups.append(members)
    if len(groups) < max(2, _MIN_APART * len(clicked)):
        return []
    return max(groups, key=lambda members: sum(each.quality for each in members))


def list_nodes(frames: Sequence[FrameRegions], shot: range) -> list[int]:
    """Return the frames of a shot that have their own regions."""
    return [idx for idx in shot if not frames[idx].is_repeat]


def spread_track(track: Track, nodes: Sequence[int], shot: range) -> Track:
    """Convert a track on the result of `list_nodes` to one on all frames of the video."""
    ends = [*nodes[1:], shot.stop]
    return {idx: mask for own, mask in track.items() for idx in range(nodes[own], ends[own])}


def label_regions(frames: Sequence[FrameRegions], tracks: Sequence[Track]) -> list[np.ndarray]:
    """Return the labels (R,) of the regions of each frame. The tracks are numbered from 1."""
    labels = [np.zeros(len(frame), np.int32) for frame in frames]
    for label, track in enumerate(tracks, 1):
        for idx, mask in track.items():
            labels[idx][mask] = label
    return labels


def label_components(frame: FrameRegions, labels: np.ndarray) -> np.ndarray:
    """Number the connected components of a mask or of labels, (R,)."""
    edges = frame.graph.edges[:, np.equal(*labels[frame.graph.edges])]
    adjacency = csr_array((np.ones(edges.shape[1]), tuple(edges)), shape=(len(frame), len(frame)))
    return connected_components(adjacency, directed=False)[1]
