"""Compute the layer of each object from its edits and its found track.

The result never depends on an earlier propagation, which only saves the time for the unchanged objects.
"""

import logging
import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations, pairwise, takewhile
from typing import NamedTuple

import numpy as np
from scipy import ndimage

from lib.apps.video_masks.annotation.runs import Runs
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.annotation.state import (
    DENIED,
    PROPAGATED,
    USER_SET,
    Edit,
    Layer,
    State,
    Track,
    VideoObject,
    is_stated,
    keep_stated,
    unite,
)
from lib.apps.video_masks.regions import StageProgress

logger = logging.getLogger(__name__)

_MAX_GROWTH = 2  # A change that has grown by this factor has spread beyond its part, and is given up.
_WHOLE = 0.9  # A removal of this fraction of a separate piece applies to all of it.
_MAX_GAP = 1 / 4  # widths of a removed part; fragments within this distance belong to one piece
_SEAM = 5  # pixels; two masks of one boundary differ by less, so a thinner remainder is not a part
_MIN_PART = 0.1  # of the largest part of an edit; a smaller fragment is followed with the nearest part
_TAKEOVER = 0.8  # A new object that claims a smaller fraction of an earlier one is split off it.


class _Doubt(NamedTuple):
    """A frame in which an added part is lost or suddenly shrinks, and its mask in the `last` frame before."""

    frame: int
    last: int
    mask: Runs


def propagate_edits(state: State, source: VideoSource, progress: StageProgress) -> State:
    """Return the state in which all edits have reached the other frames."""
    objects = {label: _propagate(label, each, source, progress) for label, each in state.objects.items()}
    for label, own in objects.items():
        shown = {idx for idx, ranks in enumerate(own.layer) if ranks.area}
        is_lost = own.is_manual and shown == own.keyframes and len(shown) < len(own.layer)
        if is_lost and own is not state.objects[label]:
            logger.warning("object %d is lost outside its keyframes; it may be too small or too thin", label)
    pairs = combinations(objects, 2)  # The objects are in the order of their creation.
    takeovers = tuple((old, new) for old, new in pairs if _takes_over(objects[new], objects[old]))
    for old, new in takeovers:
        text = "object %d keeps the pixels that object %d also claims; separate the two in frame %d"
        logger.warning(text, old, new, source.video.first_number + min(objects[new].keyframes))
    return replace(state, objects=objects, histories={}, takeovers=takeovers)


def search_objects(
    state: State, source: VideoSource, max_objects: int | None, progress: StageProgress
) -> list[list[Runs]]:
    """Return the binary masks in all frames of each moving object that the existing ones do not cover."""
    n_objects, results = source.find_objects(max_objects, progress)
    masks, covered = [], np.zeros(n_objects + 1)
    for idx, labels in enumerate(progress("adding the objects", results, state.shape[0])):
        masks.append(Runs.encode(labels))
        covered += np.bincount(labels[state.labels(idx) > 0], minlength=n_objects + 1)
    tracks = {label: [mask.select(label, 1) for mask in masks] for label in range(1, n_objects + 1)}
    return [track for label, track in tracks.items() if 2 * covered[label] < sum(each.area for each in track)]


def _propagate(label: int, own: VideoObject, source: VideoSource, progress: StageProgress) -> VideoObject:
    if own.is_propagated:
        return own
    own = replace(own, parts=tuple(_propagate(label, part, source, progress) for part in own.parts))
    layer = unite(own.parts) if own.parts else own.found
    if own.is_manual and own.edits:
        layer = _carry_keyframes(own, layer, source, progress)
    else:
        for edit in own.edits:
            layer, losses = _correct_track(layer, edit, source, progress)
            for idx in sorted(set(losses) - own.keyframes):
                first = source.video.first_number
                text = "the part that was added to object %d in frame %d is lost in frame %d"
                logger.warning(text, label, first + edit.frame, first + idx)
    return replace(own, layer=layer, is_propagated=True)


def _takes_over(new: VideoObject, old: VideoObject) -> bool:
    """Return True if a manual object covers another one in most of its frames, unless a frame states both."""
    frames = [(ours, theirs) for ours, theirs in zip(new.layer, old.layer, strict=True) if theirs.area]
    if not new.is_manual or any(all(each.table[0].max() >= USER_SET for each in pair) for pair in frames):
        return False
    n_covered = sum(ours.count_shared(theirs) > _TAKEOVER * theirs.area for ours, theirs in frames)
    return 2 * n_covered > len(frames) or any(_takes_over(new, part) for part in old.parts)


def _carry_keyframes(own: VideoObject, merged: Layer, source: VideoSource, progress: StageProgress) -> Layer:
    """Return the layer of a manual object. Each frame gets the rank of the nearest keyframe that shows it."""
    keyframes = {idx: merged[idx].decode() for part in own.parts for idx in part.keyframes}
    for edit in own.edits:
        ranks = edit.ranks.decode()
        keyframes[edit.frame] = keep_stated(keyframes.get(edit.frame, ranks), ranks)
    layer = len(own.layer) * [Runs.encode(np.zeros(own.layer[0].shape, bool))]
    if numbers := {idx: ranks.max() % PROPAGATED for idx, ranks in keyframes.items() if ranks.max() > 0}:
        masks = {idx: (ranks > 0).astype(np.int32) for idx, ranks in keyframes.items()}
        for edit in {edit.frame: edit for edit in own.edits}.values():  # The object has the value 1.
            others = edit.others.decode()
            masks[edit.frame] = np.where(others > 0, others + 1, masks[edit.frame])
        guessed = {idx: ~is_stated(ranks) for idx, ranks in keyframes.items()}
        carried = progress("propagating", source.propagate(masks, guessed, progress), len(layer))
        for idx, mask in enumerate(carried):
            nearest = min(sorted(numbers), key=lambda key: abs(key - idx))
            layer[idx] = Runs.encode(mask).select(1, PROPAGATED + numbers[nearest])
    return tuple(Runs.encode(keyframes[idx]) if idx in keyframes else each for idx, each in enumerate(layer))


def _correct_track(
    layer: Layer, edit: Edit, source: VideoSource, progress: StageProgress
) -> tuple[Layer, list[int]]:
    """Return the layer of a found object after an edit, and the frames in which an added part is lost."""
    before, stated, result = layer[edit.frame].decode(), edit.ranks.decode(), list(layer)
    was_own, is_given = before > 0, stated >= USER_SET
    rank = edit.number + PROPAGATED * edit.takes  # A part of the background stays behind passing objects.

    def follow(part: np.ndarray, whole: np.ndarray) -> Track:
        key = Runs.encode(part), Runs.encode(whole & ~part)
        if part.any() and key not in edit.tracks:
            masks = source.follow(edit.frame, part, whole & ~part, progress)
            edit.tracks[key] = {idx: Runs.encode(mask) for idx, mask in masks if mask.any()} | {
                edit.frame: key[0]
            }
        return edit.tracks.get(key, {})

    def change(idx: int, mask: np.ndarray, new: int) -> None:
        ranks = result[idx].decode()
        result[idx] = Runs.encode(
            np.where(mask & ~is_stated(ranks), np.maximum(ranks, new) if new else 0, ranks)
        )

    for idx, mask in _limit_removal(follow(was_own & (stated == DENIED), was_own), edit.frame, layer):
        change(idx, mask, 0)
    doubts = []
    for part in _split_parts(is_given & ~was_own):
        added, ends = _limit_addition(follow(part, stated > 0), edit.frame, layer)
        doubts += ends
        for idx, mask in added.items():
            change(idx, _add_seams(mask.decode() > 0, result[idx].decode() <= 0), rank)
    # These pixels were in the layer already, but another object may have hidden them.
    regained, _ = _limit_addition(follow(is_given & was_own & edit.takes, was_own), edit.frame, layer)
    for idx, part in regained.items():
        change(idx, (part.decode() > 0) & (result[idx].decode() > 0), rank)
    result[edit.frame] = Runs.encode(np.where(is_stated(stated), stated, before))

    def is_missing(doubt: _Doubt) -> bool:
        """Return False if the found object has most of the part, although it cannot be followed."""
        rows, cols = source.carry(doubt.mask.decode() > 0, doubt.last, doubt.frame)
        return bool(np.mean(result[doubt.frame].decode()[rows, cols] > 0) < 1 / 2)

    losses = (next(filter(is_missing, of_side), None) for of_side in doubts)
    return tuple(result), [loss.frame for loss in losses if loss]


def _split_parts(mask: np.ndarray) -> list[np.ndarray]:
    """Return the separate parts of a mask, each with the small fragments around it."""
    pieces = ndimage.label(ndimage.maximum_filter(mask, _SEAM))[0] * mask
    sizes = np.bincount(pieces[mask], minlength=1)
    large = np.flatnonzero(sizes > _MIN_PART * sizes.max())
    nearest = ndimage.distance_transform_edt(
        ~np.isin(pieces, large), return_distances=False, return_indices=True
    )
    return [mask & (pieces[*nearest] == piece) for piece in large]


def _limit_addition(track: Track, start: int, layer: Layer) -> tuple[Track, list[list[_Doubt]]]:
    """Return an added part until it is lost or meets an opposite edit, and the doubts on each side of it.

    A part is also lost if it spreads, dwindles and grows again, or comes off its object.
    """
    if not track:
        return {}, []
    kept, doubts, is_attached = [], [], _is_near(track[start], layer[start], _SEAM)
    for frames in _split_sides(start, layer):
        reached, size, ends = list[int](), track[start].area, []
        for last, idx in pairwise([start, *frames]):
            part = track.get(idx)
            if part and _covers(layer[idx].decode() == DENIED, part):
                reached = _keep_nearer(reached, start, idx)
                break
            is_lost = not part or part.area > _MAX_GROWTH * size
            if part and is_attached and layer[idx].area:
                is_lost |= not _is_near(part, layer[idx], max(_SEAM, math.isqrt(size)))
            # The part may end with its object.
            if layer[idx].area and (is_lost or 2 * track[idx].area < track[last].area):
                ends.append(_Doubt(idx, last, track[last]))
            if is_lost:
                break
            reached.append(idx)
            size = min(size, track[idx].area)
        kept += reached
        doubts.append(ends)
    return {idx: track[idx] for idx in kept}, doubts


def _limit_removal(track: Track, start: int, layer: Layer) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the masks of a removed part, until it is lost, spreads or meets an opposite edit.

    Whatever resembles it after that is another thing, and so is a part that dwindles and grows again.
    A separate piece may approach and grow, but ends where the object lacks it or joins it to a larger one.
    """
    if not track:
        return
    removed = track[start].decode() > 0
    is_separate = removed.sum() > _WHOLE * _find_pieces(removed, layer[start]).sum()
    for frames in _split_sides(start, layer):
        reached: Track = {}
        size = track[start].area
        for idx in takewhile(track.__contains__, frames):
            ranks, mask = layer[idx].decode(), track[idx].decode() > 0
            if _covers(ranks >= USER_SET, track[idx]):
                reached = {key: reached[key] for key in _keep_nearer(list(reached), start, idx)}
                break
            if track[idx].area > _MAX_GROWTH * size:
                break
            taken = Runs.encode(
                _find_pieces(mask, layer[idx]) if is_separate else _add_seams(mask, ranks > 0)
            )
            if is_separate and not _covers(mask, taken):
                break
            reached[idx], size = taken, track[idx].area if is_separate else min(size, track[idx].area)
        yield from ((idx, mask.decode() > 0) for idx, mask in reached.items())


def _split_sides(start: int, layer: Layer) -> tuple[range, range]:
    """Return the earlier and the later frames, the nearest ones first."""
    return range(start - 1, -1, -1), range(start + 1, len(layer))


def _keep_nearer(frames: list[int], start: int, opposite: int) -> list[int]:
    """Return the frames in which an edit holds, because it is at least as near as an opposite one."""
    return [idx for idx in frames if abs(idx - start) <= abs(idx - opposite)]


def _covers(mask: np.ndarray, part: Runs) -> bool:
    return bool(2 * mask.take(part.find_positive()[0]).sum() > part.area)


def _is_near(part: Runs, ranks: Runs, distance: int) -> bool:
    return bool(ndimage.maximum_filter(part.decode() > 0, 2 * distance + 1)[ranks.decode() > 0].any())


def _add_seams(mask: np.ndarray, area: np.ndarray) -> np.ndarray:
    """Return a mask with the thin remainders that it leaves of an area."""
    rest = area & ~mask
    is_thick = ndimage.maximum_filter(ndimage.minimum_filter(rest, _SEAM), _SEAM)
    return mask | (rest & ~is_thick & ndimage.maximum_filter(mask, _SEAM))


def _find_pieces(mask: np.ndarray, ranks: Runs) -> np.ndarray:
    """Return the pieces of an object that a mask overlaps, each with the fragments around it."""
    is_own, width = ranks.decode() > 0, math.sqrt(mask.sum())
    pieces, _ = ndimage.label(ndimage.maximum_filter(is_own, math.ceil(_MAX_GAP * width)))
    return is_own & np.isin(pieces, pieces[mask & is_own])
