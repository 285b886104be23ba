"""Carry the labels of the regions of a keyframe through the frames after or before it.

Where the image has not changed since the keyframe, its labels are copied instead of predicted.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from scipy.ndimage import uniform_filter
from scipy.sparse import csr_array

from lib.apps.video_masks.propagation.exits import ExitRule
from lib.apps.video_masks.propagation.keyframes import Keyframes
from lib.apps.video_masks.propagation.memory import Memory
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.propagation.region_tensors import Links, Regions, to_tensor
from lib.apps.video_masks.regions import FrameRegions, average_maps, count_embedding
from lib.runtime.device import network_inference
from lib.runtime.signals import stop_flag
from lib.video.tracks import average_features, count_overlaps

_N_OTHER_KEYFRAMES = 2  # They show an object that is occluded in the keyframe from which the labels start.

# A region is still if its colors changed by at most twice the noise plus this tolerance, in 8-bit levels.
# The noise is the median change. If that exceeds the second value, the camera or the light has moved.
_STILL_TOLERANCE, _MAX_NOISE = 1.5, 4.0
_NOISE_WINDOW = 3  # pixels; averaging over it removes most noise, but keeps the change at a moving edge
_STEP_LEVELS = 32  # A full step of an extra channel counts as this many levels, so motion in depth counts.


class Estimate(NamedTuple):
    """The labels of a frame according to one keyframe."""

    key_idx: int
    probabilities: csr_array  # (R, C)
    is_still: np.ndarray  # (R,), bool: True for regions that have not changed since the keyframe

    def is_present(self) -> np.ndarray:
        """Return True for each label that has a region of the frame, (C,)."""
        probabilities = self.probabilities.toarray()
        return np.isin(np.arange(probabilities.shape[1]), probabilities.argmax(axis=1))


class Sweeper:
    """Run the network over the frames of a video, for C labels, of which at most one `is_background`.

    If it `recalls_hidden`, an object is remembered however many keyframes lack it. If it `has_classes`, its
    labels are not objects, so they may leave the frame and return anywhere.
    """

    def __init__(
        self,
        network: Propagator,
        frames: Sequence[FrameRegions],
        is_background: np.ndarray,
        *,
        recalls_hidden: bool,
        has_classes: bool = False,
    ) -> None:
        self._network, self._frames, self._n_embedding = network, frames, count_embedding(frames)
        self._is_background, self._recalls_hidden = torch.from_numpy(is_background), recalls_hidden
        self._has_classes = has_classes or not is_background.any()

    @network_inference()
    def start(self, idx: int, keyframes: Keyframes, arrived: Estimate | None = None) -> Estimate:
        """Return the labels of a keyframe. Those that `arrived`, or else a prediction, fill its gaps."""
        given = keyframes.given[idx]
        missing = (1 - given.sum(axis=1, dtype=np.float32)).round(5)
        if not missing.any():
            return Estimate(idx, given, np.ones(len(missing), bool))
        if arrived is None:
            regions, labels = self._regions(idx, 1), given.toarray()
            memory = self._remember(idx, labels, idx, keyframes)
            predicted = self._step(regions, regions, Links.to_itself(regions), labels, memory)
        else:
            predicted = arrived.probabilities.toarray()
        # A region that is mostly annotated, if only by guesses, gets no object that the keyframe lacks.
        predicted[np.ix_(missing <= 1 / 2, given.sum(axis=0) == 0)] = 0
        return Estimate(idx, csr_array(given + missing[:, None] * predicted), np.ones(len(missing), bool))

    def sweep(self, key: Estimate, last: int, keyframes: Keyframes) -> Iterator[Estimate]:
        """Yield the estimates of the frames after or before a keyframe, up to the frame `last`."""
        if last != key.key_idx:
            memory = self._remember(key.key_idx, key.probabilities.toarray(), last, keyframes)
            yield from self._carry(key, last, memory, self._watch_exits(key.key_idx, last, keyframes))

    def reach(self, key: Estimate, last: int, keyframes: Keyframes) -> list[Estimate]:
        """Return the estimates of a `sweep` to another keyframe, and add its exits to `keyframes`."""
        memory = self._remember(key.key_idx, key.probabilities.toarray(), last, keyframes)
        rule = self._watch_exits(key.key_idx, last, keyframes)
        estimates = list(self._carry(key, last, memory, rule))
        keyframes.exits.setdefault(last, []).append((memory.find_exits(), rule.positions))
        return estimates

    def _carry(self, key: Estimate, last: int, memory: Memory, rule: ExitRule) -> Iterator[Estimate]:
        keyframe, direction = self._frames[key.key_idx], 1 if last > key.key_idx else -1
        estimate, at_key = key, key.probabilities.toarray()
        probabilities, previous = at_key, self._regions(key.key_idx, direction)
        # The first frame of a shot has no incoming flow.
        rule.observe(previous._replace(incoming=previous.outgoing), at_key)
        for before, idx in pairwise(range(key.key_idx, last + direction, direction)):
            stop_flag.raise_if_set()
            if self._frames[max(before, idx)].is_repeat:
                yield estimate
                continue
            frame, regions = self._frames[idx], self._regions(idx, direction)
            probabilities = self._step(regions, previous, self._links(before, idx), probabilities, memory)
            probabilities = rule.apply(regions, probabilities)
            is_still = _find_still(keyframe, frame, estimate.is_still.take(self._frames[before].graph.leaves))
            if is_still.any():
                shape = len(frame), len(keyframe)
                overlaps = count_overlaps(frame.graph.leaves, keyframe.graph.leaves, shape)
                probabilities[is_still] = average_features(overlaps, at_key)[is_still]
            with network_inference():
                memory.add(regions, to_tensor(probabilities))
            rule.observe(regions, probabilities)
            estimate, previous = Estimate(key.key_idx, csr_array(probabilities), is_still), regions
            yield estimate

    def find_views(self, chosen: Iterable[int], given: Mapping[int, csr_array]) -> list[int]:
        """Return the keyframes that best show the objects that are mostly hidden in the `chosen` ones."""
        areas = {idx: self._frames[idx].graph.sizes @ fractions for idx, fractions in given.items()}
        table, seen = np.stack(list(areas.values())), np.max([areas[idx] for idx in chosen], axis=0)
        is_hidden = (seen < table.max(axis=0) / 2) & ~self._is_background.numpy()
        return [list(given)[row] for row in np.unique(table.argmax(axis=0)[is_hidden])]

    @network_inference()
    def _step(
        self, regions: Regions, previous: Regions, links: Links, probabilities: np.ndarray, memory: Memory
    ) -> np.ndarray:
        return self._network(regions, previous, links, to_tensor(probabilities), memory.references())[
            -1
        ].numpy()

    @network_inference()
    def _remember(self, idx: int, labels: np.ndarray, last: int, keyframes: Keyframes) -> Memory:
        """Return the memory of a sweep from a keyframe to `last`, with the keyframes nearest to `last`."""
        given = keyframes.recall(min(idx, last), max(idx, last))
        others = sorted(given.keys() - {idx}, key=lambda other: (abs(other - last), other))
        chosen = {idx: labels} | {other: given[other].toarray() for other in others[:_N_OTHER_KEYFRAMES]}
        if self._recalls_hidden:
            chosen |= {other: given[other].toarray() for other in self.find_views(chosen, given)}
        direction = 1 if last >= idx else -1
        labeled = [(self._regions(key, direction), to_tensor(each)) for key, each in chosen.items()]
        memory = Memory(labeled, self._is_background)
        for exits, _ in keyframes.exits.get(idx, ()):
            memory.recall_exits(exits)
        # The network hesitates to revive an object that no recent frame shows. However, a complete mask ahead
        # that lacks a current object may show it under another label, which must not take over early.
        is_current = torch.from_numpy(given[idx].sum(axis=0) > 0) & ~self._is_background
        for other, (regions, fractions) in zip(list(chosen)[1:], labeled[1:], strict=True):
            is_behind = direction * (other - idx) < 0
            shows_all = fractions[:, is_current].any(dim=0).all()
            if self._recalls_hidden or is_behind or shows_all:
                memory.keep(regions, fractions)
        return memory

    def _watch_exits(self, idx: int, last: int, keyframes: Keyframes) -> ExitRule:
        """Return the rule for a sweep from a keyframe to `last`, with the objects that have already left."""
        rule = ExitRule(self._is_background.numpy(), keyframes.expect(idx, last) | self._has_classes)
        for _, positions in keyframes.exits.get(idx, ()):
            rule.recall(positions)
        return rule

    def _regions(self, idx: int, direction: int) -> Regions:
        regions = Regions.from_frame(self._frames[idx], self._n_embedding)
        return regions if direction > 0 else regions.reverse()

    def _links(self, before: int, idx: int) -> Links:
        links = Links.between(self._frames[min(before, idx)], self._frames[max(before, idx)])
        return links if idx > before else links.reverse()


def _find_still(keyframe: FrameRegions, frame: FrameRegions, was_still: np.ndarray) -> np.ndarray:
    """Return the regions that look as in a keyframe, and whose pixels (h, w) have always done so."""
    if not was_still.any():
        return np.zeros(len(frame), bool)
    difference = frame.small_rgb.astype(np.float32) - keyframe.small_rgb
    if frame.steps is not None and keyframe.steps is not None:
        difference = np.dstack([difference, _STEP_LEVELS * (frame.steps - keyframe.steps)])
    channels = [np.abs(uniform_filter(each, _NOISE_WINDOW)) for each in np.moveaxis(difference, -1, 0)]
    change, still_fraction = average_maps(frame.graph, [np.max(channels, axis=0), was_still]).T
    noise = np.median(change)
    return (change <= 2 * noise + _STILL_TOLERANCE) & (still_fraction > 1 / 2) & (noise <= _MAX_NOISE)
