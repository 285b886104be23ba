"""Propagate the manual objects of a video from their keyframes, and the changes to its found objects."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

import numpy as np

from lib.runtime.defaults import VOID
from lib.video.annotation.state import Packed, State, labels_of, pack
from lib.video.discovery.objects import StageProgress
from lib.video.discovery.tracks import Track
from lib.video.linking import LinkedVideo
from lib.video.propagation.masks import measure_labels
from lib.video.regions import FrameRegions

_MAX_GROWTH = 2  # A change that has grown by this factor has spread beyond its part, and is given up.
_WHOLE = 0.9  # A change of this fraction of an object applies to all of it.


class Change(NamedTuple):
    """Regions that the user has given another label, followed through a shot."""

    track: Track
    old: int
    new: int
    is_whole: bool  # True if it affects a whole object


def propagate_edits(state: State, graph: LinkedVideo, progress: StageProgress) -> State:
    """Return the state with the masks of all frames. Manual objects lie above the found ones."""
    state = _complete_keyframes(_propagate_changes(state, graph, progress), graph, progress)
    shown = list(state.guesses)
    if state.keyframes:
        masks, guessed = _unpack_keyframes(state.keyframes)
        corrected = () if state.is_partial else masks.keys()
        results = graph.iter_masks(
            masks, VOID, partial=state.is_partial, corrected=corrected, guessed=guessed
        )
        for idx, (_, mask) in enumerate(progress("propagating", results, len(shown))):
            shown[idx] = pack(np.where(mask > 0, mask, shown[idx].unpack()))
    edits = {}
    for idx, frame in state.edits.items():  # Only an object that the user has not seen there may be added.
        seen = frame.mask.unpack()
        shown[idx] = pack(np.where(seen > 0, seen, shown[idx].unpack()))
        edits[idx] = frame._replace(expected=frame.expected | labels_of(seen))
    return replace(state, shown=tuple(shown), edits=edits, histories={}, is_propagated=True)


def _complete_keyframes(state: State, graph: LinkedVideo, progress: StageProgress) -> State:
    """Return the state with the keyframes of its manual objects.

    They are partial, so that an object can start in any frame. However, a partial mask cannot state that an
    object is absent. If one was erased, a first propagation therefore completes all keyframes.
    """
    keyframes, present, erased = {}, {}, {}
    for idx, frame in sorted(state.edits.items()):
        mask = frame.mask.unpack() * np.isin(frame.mask.unpack(), state.manual)
        present[idx], erased[idx] = labels_of(mask), frame.expected - state.found - labels_of(mask)
        if present[idx] or erased[idx]:
            keyframes[idx] = pack(mask), frame.is_guessed
    if not any(present.values()):
        keyframes = {}
    if not (keyframes and any(erased.values())):
        return replace(state, keyframes=keyframes, is_partial=True)

    masks, guessed = _unpack_keyframes(keyframes)
    results = graph.iter_masks(
        {k: masks[k] for k in masks if present[k]}, VOID, partial=True, guessed=guessed
    )
    n_needed = max(masks) + 1
    for idx, (_, mask) in enumerate(
        progress("completing the keyframes", islice(results, n_needed), n_needed)
    ):
        if idx in masks:
            is_added = (mask > 0) & (masks[idx] == 0) & ~np.isin(mask, _find_absent(present, erased, idx))
            keyframes[idx] = pack(np.where(is_added, mask, masks[idx])), pack(guessed[idx] | is_added)
    return replace(state, keyframes=keyframes, is_partial=False)


def _unpack_keyframes(
    keyframes: Mapping[int, tuple[Packed, Packed]],
) -> tuple[dict[int, np.ndarray], dict[int, np.ndarray]]:
    masks = {idx: mask.unpack() for idx, (mask, _) in keyframes.items()}
    return masks, {idx: is_guessed.unpack() > 0 for idx, (_, is_guessed) in keyframes.items()}


def _find_absent(
    present: Mapping[int, frozenset[int]], erased: Mapping[int, frozenset[int]], idx: int
) -> list[int]:
    """Return the labels that are erased in their nearest annotations on both sides of a frame."""
    absent = []
    for label in frozenset[int]().union(*erased.values()):
        annotated = [key for key in present if label in present[key] | erased[key]]
        before, after = [key for key in annotated if key <= idx], [key for key in annotated if key >= idx]
        if all(label in erased[key] for key in before[-1:] + after[:1]):
            absent.append(label)
    return absent


def _propagate_changes(state: State, graph: LinkedVideo, progress: StageProgress) -> State:
    """Return the state in which the guesses of the other frames follow the edits of the found objects."""
    guesses, changes = list(state.guesses), list[Change]()
    edited = [idx for idx in state.histories if idx in state.edits and state.found]
    for idx in progress("following the changes", edited, len(edited)):
        before, seen = guesses[idx].unpack(), state.shown[idx].unpack()
        after = np.where(np.isin(seen, state.manual), before, seen)
        changes += _follow_changes(state, graph, idx, before, after)
        guesses[idx] = pack(after)
    n_needed = max((max(each.track) + 1 for each in changes), default=0)
    pictures = progress("applying the changes", islice(graph.read_pictures(), n_needed), n_needed)
    for idx, (picture, frame) in enumerate(zip(pictures, graph.frames, strict=False)):
        if idx in state.edits or not any(idx in each.track for each in changes):
            continue
        mask = guesses[idx].unpack()
        before = measure_labels(frame, mask, state.highest_label + 1).argmax(axis=1)
        after = before.copy()
        for track, old, new, is_whole in changes:
            if idx in track:
                is_old = after == old
                if is_whole and is_old.any() and frame.average(track[idx], is_old) > 1 / 2:
                    after[is_old], mask = new, np.where(mask == old, new, mask)
                after[track[idx] & (is_old | (after == 0))] = new
        # The pixels change only where the regions do, so that all other boundaries stay exactly as they are.
        before, after = (frame.upsample(each.take(frame.graph.leaves), picture) for each in (before, after))
        guesses[idx] = pack(np.where(before == after, mask, after))
    return replace(state, guesses=tuple(guesses))


def _follow_changes(
    state: State, graph: LinkedVideo, idx: int, before: np.ndarray, after: np.ndarray
) -> Iterator[Change]:
    """Yield each change between two masks of a frame, followed through its shot."""
    frame, is_changed = graph.frames[idx], before != after
    for old, new in np.unique([before[is_changed], after[is_changed]], axis=1).T.tolist():
        is_own = (before == old) & (after == new)
        changed = _to_regions(frame, is_own)
        if not changed.any():  # A change within a region cannot be followed.
            continue
        context = _to_regions(frame, np.isin(after, list({old, new} - {0})) & ~is_own) & ~changed
        track = graph.follow_change(idx, changed, context if context.any() else None)
        is_whole = bool(old and is_own.sum() > _WHOLE * np.sum(before == old))
        limit = _MAX_GROWTH * frame.graph.sizes @ changed if not is_whole else np.inf
        first, last = 0.0, np.inf
        for other, mask in track.items():
            end: float = other
            if other != idx and _is_contradicted(state, graph.frames[other], other, mask, new):
                end = (idx + other) / 2  # The nearer of the two edits holds.
            elif graph.frames[other].graph.sizes @ mask <= limit:
                continue
            first, last = (max(first, end), last) if other < idx else (first, min(last, end))
        yield Change({key: mask for key, mask in track.items() if first <= key <= last}, old, new, is_whole)


def _is_contradicted(state: State, frame: FrameRegions, idx: int, mask: np.ndarray, label: int) -> bool:
    """Return True if the user has given most regions of a mask (R,) another label in a frame."""
    if idx not in state.edits:
        return False
    edited = state.edits[idx]
    is_other = (edited.is_changed.unpack() > 0) & (edited.mask.unpack() != label)
    return bool(frame.average(_to_regions(frame, is_other), mask) > 1 / 2)


def _to_regions(frame: FrameRegions, mask: np.ndarray) -> np.ndarray:
    return measure_labels(frame, mask.astype(np.int8), 2).toarray()[:, 1] > 1 / 2
