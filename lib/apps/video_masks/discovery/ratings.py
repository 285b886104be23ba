"""Rate how much a track resembles a moving object."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from lib.apps.video_masks.discovery.proposals import measure_outline
from lib.apps.video_masks.discovery.tracks import Track
from lib.apps.video_masks.regions import FrameRegions

MIN_QUALITY = 0.35  # A track of this quality is an object, unless parallax explains its motion.
_OUTLINE_EXPONENT = 2  # Spray, smoke and ground have weaker outlines than objects, but only slightly.
_EVIDENCE_EXPONENT = 0.2  # of the size and the duration of a motion; a higher one favors large objects


class MovingObject(NamedTuple):
    """An object, or a candidate for one."""

    key_idx: int  # the frame in which it was found
    track: Track
    quality: float  # how well other masks agree with the track, and how strong its outline is; at most 1
    certainty: float  # the quality, lowered for an object that moves in few frames


def rate_object(
    key_idx: int, track: Track, frames: Sequence[FrameRegions], evidence: Mapping[int, tuple[float, float]]
) -> MovingObject:
    """Rate a track, given its IoU with another mask and its probability of motion in some frames.

    The frames in which its object rests hardly count.
    """
    rows = [
        [
            *own,
            *measure_outline(frames[idx], track[idx]),
            np.average(track[idx], weights=frames[idx].graph.sizes),
        ]
        for idx, own in evidence.items()
    ]
    agreements, moving, strengths, inside, areas = np.array(rows).T
    durations = np.array([frames[idx].duration for idx in evidence])
    qualities = agreements * strengths**_OUTLINE_EXPONENT * inside * moving
    weights = durations * moving * np.sqrt(areas)
    quality = float(np.average(qualities, weights=moving * weights))
    return MovingObject(key_idx, track, quality, quality * float(weights.sum()) ** _EVIDENCE_EXPONENT)
