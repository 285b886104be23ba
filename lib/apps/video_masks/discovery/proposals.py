"""Propose objects in single frames by automatic clicks. A mask is a Boolean for each of the R regions."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from scipy.ndimage import distance_transform_edt

from lib.apps.clicks.cues import Click
from lib.apps.clicks.rules import apply_click
from lib.apps.clicks.selector import ClickedImage
from lib.apps.video_masks.regions import FrameRegions, StageProgress
from lib.runtime.threads import Mapper

# A frame is clicked until this many proposals were below this quality. Clutter thus takes little time, and
# the number of distinct objects has no limit.
_MAX_POOR_PROPOSALS, _MIN_GOOD_QUALITY = 8, 0.5
_MIN_MOTION = 0.4  # Only regions that move with this probability are clicked.
_MIN_DEPTH = 1.5  # pixels from a click to the edge of its moving area; thinner areas are noise of the flow
# Unlike a user's click, a proposal reaches across an occlusion of this width, as a fraction of the side of
# the frame. Wider ones would join objects that move alike.
_MAX_OCCLUSION = 0.15
_MIN_SEED_SCORE = 0.25  # the quality of a proposal times its agreement; each seed can cost a propagation
_AREA_EXPONENT = 0.2  # Among similar proposals, a whole object comes before its parts.


class Proposal(NamedTuple):
    """The answer of the click network to one click."""

    frame_idx: int
    mask: np.ndarray
    quality: float  # the mean probability of motion, times the mean strength of the outline


def propose_objects(frame_idx: int, frame: FrameRegions, motion: np.ndarray) -> Iterator[Proposal]:
    """Click into the middle of each moving area. The click network adds the still parts of its object."""
    graph = frame.unpack_graph()
    image, leaves, is_left = ClickedImage(graph, frame.small_rgb), graph.leaves, motion > _MIN_MOTION
    blank, n_poor = np.zeros(leaves.shape, bool), 0
    while n_poor < _MAX_POOR_PROPOSALS:
        depths = distance_transform_edt(np.pad(is_left[leaves], 1))[1:-1, 1:-1] * motion[leaves] ** 2
        if depths.max() < _MIN_DEPTH:
            return
        point = np.unravel_index(depths.argmax(), depths.shape)
        clicks, regions = [Click((int(point[0]), int(point[1])), True)], image.regions
        logits = image.score_regions(clicks, blank, blank)
        max_gap = _MAX_OCCLUSION if regions.embedding_kind == "motion" else 0
        selected = apply_click(regions, frame.small_rgb, blank, np.zeros(len(frame)), clicks, logits, max_gap)
        mask = np.bincount(leaves[selected], minlength=len(frame)) > graph.sizes / 2
        mask[leaves[point]] = True
        is_left &= ~mask
        strength, inside = measure_outline(frame, mask)
        quality = float(frame.average(motion, mask)) * strength * inside
        n_poor += quality < _MIN_GOOD_QUALITY
        yield Proposal(frame_idx, mask, quality)


def rank_seeds(
    frames: Sequence[FrameRegions],
    proposals: Mapping[int, list[Proposal]],
    progress: StageProgress,
    mapper: Mapper,
) -> list[Proposal]:
    """Return the proposals that agree with those of the adjacent clicked frames, the best one first."""

    def compare(pair: tuple[int, int]) -> tuple[int, int, np.ndarray]:
        first, last = pair
        ious = np.zeros((len(proposals[first]), len(proposals[last])))
        for row, proposal in enumerate(proposals[first]):
            carried = carry_mask(frames[first : last + 1], proposal.mask)
            ious[row] = [iou(frames[last], carried, each.mask) for each in proposals[last]]
        return first, last, ious

    agreements: dict[int, list[np.ndarray]] = {idx: [] for idx in proposals}
    compared = mapper(compare, pairwise(proposals))
    for first, last, ious in progress("comparing the proposals", compared, len(proposals) - 1):
        agreements[first].append(ious.max(axis=1, initial=0))
        agreements[last].append(ious.max(axis=0, initial=0))

    ranked = []
    for idx, own in proposals.items():
        means = np.mean(agreements[idx], axis=0) if agreements[idx] else np.ones(len(own))
        for proposal, agreement in zip(own, means, strict=True):
            if (score := proposal.quality * agreement) > _MIN_SEED_SCORE:
                ranked.append((score * (frames[idx].graph.sizes @ proposal.mask) ** _AREA_EXPONENT, proposal))
    return [proposal for _, proposal in sorted(ranked, key=lambda pair: -pair[0])]


def measure_outline(frame: FrameRegions, mask: np.ndarray) -> tuple[float, float]:
    """Return the mean strength of the outline of a mask, and the fraction of it that is not on the border."""
    graph, leaves = frame.graph, frame.graph.leaves
    lengths = graph.boundaries.lengths * np.not_equal(*mask[graph.edges])
    on_border = mask[leaves[[0, -1]]].sum() + mask[leaves[:, [0, -1]]].sum()
    strength = lengths @ graph.boundary_strengths().clip(0, 1) / max(lengths.sum(), 1)
    return strength, lengths.sum() / (lengths.sum() + on_border)


def iou(frame: FrameRegions, mask: np.ndarray, other: np.ndarray) -> float:
    """Return the intersection over union of two masks, of which at least one is not empty."""
    return float(frame.average(mask & other, mask | other))


def carry_mask(frames: Sequence[FrameRegions], mask: np.ndarray) -> np.ndarray:
    """Move a mask along the flow from the first of some frames to the last one."""
    pixels = mask.astype(np.int8)[frames[0].graph.leaves]
    for frame in frames[1:]:
        pixels = frame.trace(pixels)[1]
    graph = frames[-1].graph
    return np.bincount(graph.leaves.ravel(), pixels == 1) > graph.sizes / 2
