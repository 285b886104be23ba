"""Complete the objects of a shot with the background image, if its camera is fixed."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from scipy.ndimage import median_filter

from lib.apps.video_masks.discovery.background import (
    CUE_WEIGHTS,
    INTERCEPT,
    Changes,
    describe_regions,
    estimate_background,
)
from lib.apps.video_masks.discovery.grouping import group_foreground
from lib.apps.video_masks.discovery.proposals import carry_mask, iou
from lib.apps.video_masks.discovery.ratings import MIN_QUALITY, MovingObject, rate_object
from lib.apps.video_masks.discovery.tracks import Track, label_components, label_regions
from lib.apps.video_masks.regions import FrameRegions, StageProgress
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper

_MIN_CHANGED = 0.1  # A track is dropped unless this fraction of it differs from the background in some frame.
_MIN_EMPTY = 0.9  # A track loses a still region if this fraction of it equals the background.
# A region with less contrast per changed pixel may be a shadow, so it does not join an object.
_MIN_CONTRAST = 1.3
# A new object lasts for this many frames, in which its area adds up to that of this many average regions.
_MIN_FRAMES, _MIN_VOLUME = 6, 15
_FULL_TRAVEL = 3  # widths; a new object that travels less is rated lower, because trees and spectators sway
# An object that enters shortly before the end of a shot, or leaves shortly after its start, cannot travel
# far. Its path is extrapolated to this many frames.
_TRAVEL_FRAMES = 75
_N_SMOOTHED = 7  # frames over which the velocity of a new object is smoothed


def compare_with_background(
    frames: Sequence[FrameRegions],
    labels: Sequence[np.ndarray],
    motion: Sequence[np.ndarray],
    mapper: Mapper = map,
) -> Iterator[Changes | None]:
    """Yield the changes in each frame, given the labels (R,) of the tracks; nothing if the camera moves."""
    is_tracked = [each > 0 for each in labels]
    is_covered = [mask | (own > 1 / 2) for mask, own in zip(is_tracked, motion, strict=True)]
    if background := estimate_background(frames, is_tracked, is_covered):
        for changes in mapper(lambda pair: background.compare(*pair), zip(frames, is_covered, strict=True)):
            stop_flag.raise_if_set()
            yield changes


def complete_objects(
    objects: Sequence[MovingObject],
    frames: Sequence[FrameRegions],
    motion: Sequence[np.ndarray],
    progress: StageProgress,
    mapper: Mapper,
) -> list[MovingObject]:
    """Drop the objects that never differ from the background, extend the others, and add the missed ones."""
    compared = compare_with_background(
        frames, label_regions(frames, [each.track for each in objects]), motion, mapper
    )
    changes = list(progress("comparing with the background", compared, len(frames)))
    if not changes:
        return list(objects)
    objects = [each for each in objects if _differs(each.track, frames, changes)]
    labels = label_regions(frames, [each.track for each in objects])
    is_foreground = [each > 0 for each in labels]
    for idx, change in enumerate(progress("finding the foreground", changes, len(changes))):
        if change is not None:
            is_foreground[idx] = _find_foreground(frames[idx], is_foreground[idx], motion[idx], change)
            labels[idx] *= is_foreground[idx]

    completed = []
    for track in group_foreground(frames, labels, is_foreground, progress):
        members = [each for each in objects if _continues(track, each, frames)]
        if members:
            track = {
                idx: _drop_bystanders(frames[idx], mask, labels[idx], motion[idx])
                for idx, mask in track.items()
            }
            completed.append(max(members, key=lambda each: each.certainty)._replace(track=track))
        elif new := _rate_new_track(track, frames, labels):
            # The grouping may divide a known track. Its parts have been accepted, and need no new evidence.
            known = np.mean([frames[idx].average(labels[idx] > 0, mask) for idx, mask in track.items()])
            if new.quality >= (1 - known) * MIN_QUALITY:
                completed.append(new)
    return completed


def _differs(track: Track, frames: Sequence[FrameRegions], changes: Sequence[Changes | None]) -> bool:
    """Return False if a track is known to show only the background, or shadows on it."""
    for idx, mask in track.items():
        change = changes[idx]
        if change is None or frames[idx].average(change.changed - change.shaded, mask) > _MIN_CHANGED:
            return True
    return False


def _find_foreground(
    frame: FrameRegions, is_tracked: np.ndarray, motion: np.ndarray, change: Changes
) -> np.ndarray:
    """Return the tracked regions (R,) without shadows and background, and those that differ enough."""
    may_be_shadow = change.contrast < _MIN_CONTRAST * change.changed
    components = label_components(frame, may_be_shadow)
    is_shadow = may_be_shadow & np.isin(components, components[change.shaded > 1 / 2])
    is_tracked = is_tracked & ~is_shadow & ((change.empty < _MIN_EMPTY) | (motion > 1 / 2))
    logits = describe_regions(frame, change.contrast, motion, is_tracked) @ CUE_WEIGHTS + INTERCEPT
    return is_tracked | ((logits > 0) & ~may_be_shadow)


def _continues(track: Track, known: MovingObject, frames: Sequence[FrameRegions]) -> bool:
    """Return True if a track has most of the mask from which a known object was propagated."""
    idx = known.key_idx
    return idx in track and bool(frames[idx].average(track[idx], known.track[idx]) > 1 / 2)


def _drop_bystanders(
    frame: FrameRegions, mask: np.ndarray, labels: np.ndarray, motion: np.ndarray
) -> np.ndarray:
    """Return a mask without the components that neither move nor touch a known track, if any does."""
    components = label_components(frame, mask)
    is_own = mask & ((labels > 0) | (motion > 1 / 2))
    return np.isin(components, components[is_own]) if is_own.any() else mask


def _rate_new_track(
    track: Track, frames: Sequence[FrameRegions], labels: Sequence[np.ndarray]
) -> MovingObject | None:
    """Rate a track without proposals. It has to agree with itself along the flow, and to leave its place.

    A part of a known track, which has one of the `labels`, may also move in place.
    """
    areas = {idx: frames[idx].graph.sizes @ mask for idx, mask in track.items()}
    durations = np.array([frames[idx].duration for idx in track])
    volume = durations @ [area / frames[idx].graph.sizes.mean() for idx, area in areas.items()]
    is_brief = durations.sum() < _MIN_FRAMES and len(track) < len(frames) - 1
    if len(track) < 2 or is_brief or volume < _MIN_VOLUME:
        return None
    centers = [frames[idx].average(frames[idx].centers, mask) for idx, mask in track.items()]
    velocities = (np.diff(centers, axis=0) / durations[:-1, None]).repeat(durations[:-1], axis=0)
    # The median removes the jumps of the center when pieces appear or vanish.
    path = median_filter(velocities, (_N_SMOOTHED, 1)).cumsum(axis=0)
    if (0 in track) != (len(frames) - 1 in track):
        path *= max(1, _TRAVEL_FRAMES / durations.sum())
    width = math.sqrt(np.mean(list(areas.values())))
    travel = min(1, math.hypot(*np.ptp(path, axis=0)) / (_FULL_TRAVEL * width))
    evidence = {}
    for idx in (idx for idx in track if idx - 1 in track):
        agreement = iou(frames[idx], carry_mask(frames[idx - 1 : idx + 1], track[idx - 1]), track[idx])
        evidence[idx] = agreement, max(travel, float(frames[idx].average(labels[idx] > 0, track[idx])))
    if not any(moving for _, moving in evidence.values()):
        return None
    return rate_object(max(areas, key=areas.__getitem__), track, frames, evidence)
