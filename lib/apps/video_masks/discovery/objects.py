"""Find the moving objects of a video: click on what moves, follow the best proposals, and rate the tracks."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice

import numpy as np

from lib.apps.video_masks.discovery.fixed_camera import complete_objects
from lib.apps.video_masks.discovery.motion import measure_motion, resembles_parallax
from lib.apps.video_masks.discovery.proposals import Proposal, iou, propose_objects, rank_seeds
from lib.apps.video_masks.discovery.ratings import MIN_QUALITY, MovingObject, rate_object
from lib.apps.video_masks.discovery.tracks import (
    Track,
    find_members,
    follow_direction,
    join_tracks,
    list_nodes,
    spread_track,
)
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.regions import FrameRegions, StageProgress, find_shots
from lib.apps.video_masks.storage import LazyFrames
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper

logger = logging.getLogger(__name__)

_CLICK_INTERVAL = 2  # frames; a longer one misses objects that pass quickly
# A track is followed beyond this many steps in each direction only if it has this quality until then.
_N_TRIAL_STEPS, _MIN_TRIAL_QUALITY = 50, MIN_QUALITY / 2
_NEAR_BEST = 0.9  # So is any track with this fraction of the highest certainty in its shot.
# A large rest of a good track needs only this quality, because the proposals also cover what it has lost.
_MIN_REST_QUALITY = 2 / 3 * MIN_QUALITY
_MIN_FREE = 1 / 4  # A track skips a frame if more certain objects leave less than this fraction of its mask.


def find_moving_objects(
    network: Propagator,
    frames: Sequence[FrameRegions],
    max_objects: int | None,
    progress: StageProgress,
    mapper: Mapper,
) -> list[MovingObject]:
    """Return the objects of all shots, the most certain one first. Their masks do not overlap."""
    objects = []
    for shot in find_shots(frames):
        nodes = list_nodes(frames, shot)
        changing = LazyFrames(frames.__getitem__, nodes)
        motion = measure_motion(changing, progress, mapper)
        completed = complete_objects(
            search_shot(network, changing, motion, progress, mapper), changing, motion, progress, mapper
        )
        for found in sorted(completed, key=lambda each: -each.certainty)[:max_objects]:
            track = spread_track(found.track, nodes, shot)
            objects.append(found._replace(key_idx=nodes[found.key_idx], track=track))
    if not objects:
        logger.warning("no moving object was found, so all masks are empty")
    return sorted(objects, key=lambda each: -each.certainty)


def search_shot(
    network: Propagator,
    frames: Sequence[FrameRegions],
    motion: Sequence[np.ndarray],
    progress: StageProgress,
    mapper: Mapper,
) -> list[MovingObject]:
    """Return the objects of a shot without repeated frames, given the result of `measure_motion`."""
    times = np.cumsum([frame.duration for frame in frames]) // _CLICK_INTERVAL
    clicked = np.flatnonzero(np.diff(times, prepend=0)).tolist() or [0]

    def propose(idx: int) -> tuple[int, list[Proposal]]:
        stop_flag.raise_if_set()
        return idx, list(propose_objects(idx, frames[idx], motion[idx]))

    proposals = dict(progress("proposing objects", mapper(propose, clicked), len(clicked)))
    candidates = [
        _rate_track(key_idx, track, frames, motion, proposals)
        for key_idx, track in _follow_seeds(network, frames, motion, proposals, progress, mapper)
    ]
    return list(_select_objects(candidates, frames, motion, proposals))


def _follow_seeds(
    network: Propagator,
    frames: Sequence[FrameRegions],
    motion: Sequence[np.ndarray],
    proposals: Mapping[int, list[Proposal]],
    progress: StageProgress,
    mapper: Mapper,
) -> Iterator[tuple[int, Track]]:
    """Yield the keyframe and the track of each seed that no track covers yet, or those of its members."""
    seeds, is_covered = (
        rank_seeds(frames, proposals, progress, mapper),
        [np.zeros(len(frame), bool) for frame in frames],
    )
    tracks: list[Track] = []

    def is_open(seed: Proposal) -> bool:
        return bool(frames[seed.frame_idx].average(is_covered[seed.frame_idx], seed.mask) < 1 / 2)

    def follow(seed: Proposal, *, may_divide: bool) -> Iterator[tuple[int, Track]]:
        sweeps = [
            join_tracks(follow_direction(network, frames, seed, direction), direction, tracks, frames)
            for direction in (-1, 1)
        ]
        track: Track = {}
        for n_steps in (_N_TRIAL_STEPS, None):
            track.update(chain(*mapper(list, [islice(each, n_steps) for each in sweeps])))
            if may_divide and (members := list(filter(is_open, find_members(track, frames, proposals)))):
                # The group covers nothing. Otherwise, parts that its members lack would never be followed.
                for member in members:
                    yield from follow(member, may_divide=False)
                return
            if _rate_track(seed.frame_idx, track, frames, motion, proposals).quality < _MIN_TRIAL_QUALITY:
                break
        tracks.append(track)
        for idx, mask in track.items():
            is_covered[idx] |= mask
        yield seed.frame_idx, track

    for seed in filter(is_open, progress("following the proposals", seeds, len(seeds))):
        yield from follow(seed, may_divide=True)


def _select_objects(
    candidates: Sequence[MovingObject],
    frames: Sequence[FrameRegions],
    motion: Sequence[np.ndarray],
    proposals: Mapping[int, list[Proposal]],
) -> Iterator[MovingObject]:
    """Yield the candidates that are still convincing without the regions of more certain objects."""
    ranked = sorted(candidates, key=lambda each: -each.certainty)
    is_free = [np.ones(len(frame), bool) for frame in frames]
    for candidate in ranked:
        track = {
            idx: mask & is_free[idx]
            for idx, mask in candidate.track.items()
            if frames[idx].average(is_free[idx], mask) > _MIN_FREE
        }
        clicked = [idx for idx in track if idx in proposals]
        # A more certain track may have spread over the keyframe, although it lacks the object elsewhere.
        is_large = len(track) > _MIN_FREE * len(candidate.track)
        if not clicked or not (is_large or candidate.key_idx in track):
            continue
        key_idx = min(clicked, key=lambda idx: abs(idx - candidate.key_idx))
        rated = _rate_track(key_idx, track, frames, motion, proposals)
        is_near_best = rated.certainty >= _NEAR_BEST * ranked[0].certainty
        was_good = is_large and candidate.quality >= MIN_QUALITY
        is_good = rated.quality >= (_MIN_REST_QUALITY if was_good else MIN_QUALITY)
        if is_near_best or (is_good and not resembles_parallax(track, frames, motion)):
            for idx, mask in track.items():
                is_free[idx] &= ~mask
            yield rated


def _rate_track(
    key_idx: int,
    track: Track,
    frames: Sequence[FrameRegions],
    motion: Sequence[np.ndarray],
    proposals: Mapping[int, list[Proposal]],
) -> MovingObject:
    """Compare a track with the proposals."""
    evidence = {}
    for idx in filter(proposals.__contains__, track):
        agreement = max((iou(frames[idx], track[idx], each.mask) for each in proposals[idx]), default=0)
        evidence[idx] = agreement, float(frames[idx].average(motion[idx], track[idx]))
    return rate_object(key_idx, track, frames, evidence)
