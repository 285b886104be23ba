"""Decide which objects of the keyframes a sweep may search for.

A complete mask lacks an object either because the object is hidden, or because the user has erased it. An
erased object is still visible, so its label arrives from the adjacent keyframe. It then ends there.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
from scipy.sparse import csr_array

from lib.video.regions import FrameRegions
from lib.video.sweeps import Estimate

# An object was erased if this fraction of its area arrives. Less is usually the remainder of an object that
# has left.
_MIN_ARRIVED = 0.2


class Keyframes:
    """The keyframes of a shot, and the objects that end at them.

    `given` holds the fractions of the labels in the order of the frames, as in `Sweeper`. Only the labels
    for which `can_end` (C,) of a keyframe is True may end there.
    """

    def __init__(
        self,
        frames: Sequence[FrameRegions],
        given: Mapping[int, csr_array],
        can_end: Mapping[int, np.ndarray],
    ) -> None:
        self._frames, self._given, self._can_end = frames, given, can_end
        self._ended: dict[tuple[int, int], np.ndarray] = {}  # by the source and the target of a sweep

    def lacks_objects(self, source: int, target: int) -> bool:
        """Return True if an object of one keyframe could end at another one."""
        before, after = (self._given[idx].sum(axis=0) for idx in (source, target))
        return bool(np.any((before > 0) & (after == 0) & self._can_end[target]))

    def end_objects(self, source: Estimate, arrived: Estimate, target: Estimate) -> np.ndarray:
        """End the objects that `arrived` at an adjacent keyframe that lacks them, and return them, (C,)."""
        before = self._frames[source.key_idx].graph.sizes @ source.probabilities
        sizes = self._frames[target.key_idx].graph.sizes
        is_arriving = arrived.is_present() & (sizes @ arrived.probabilities > _MIN_ARRIVED * before)
        is_ended = is_arriving & (sizes @ target.probabilities == 0) & (before > 0)
        is_ended &= self._can_end[target.key_idx]
        self._ended[source.key_idx, target.key_idx] = is_ended
        return is_ended

    def recall(self, first: int, last: int) -> dict[int, csr_array]:
        """Return the keyframes without the objects that end on their way to the frames `first` to `last`."""
        recalled = dict(self._given)
        earlier = [idx for idx in reversed(recalled) if idx <= first]
        later = [idx for idx in recalled if idx >= last]
        for keys in (earlier, later):
            is_ended = np.zeros_like(self._can_end[min(recalled)])
            for nearer, farther in pairwise(keys):
                is_ended |= self._ended.get((farther, nearer), False)
                if is_ended.any():
                    recalled[farther] = csr_array(recalled[farther] * ~is_ended)
        return recalled
