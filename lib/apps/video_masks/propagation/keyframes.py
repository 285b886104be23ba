"""The table of where each object exists, which tells a sweep what it may search for.

An object that a complete mask lacks is hidden, has left the frame, or was erased by the user. An erased
object is still visible, so its label arrives from the adjacent keyframe. It then ends there.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
from scipy.sparse import csr_array
from torch import Tensor


@dataclass(frozen=True)
class Keyframes:
    """The objects that the keyframes of a shot show, and what has become of the others."""

    # The fraction of each region that has each label, (R, C). Pixels without an annotation have no label.
    given: Mapping[int, csr_array]
    # Where objects have left on their way to each keyframe. Similar objects elsewhere do not replace them.
    # Each sweep that arrives adds the results of `Memory.find_exits` and of `ExitRule.positions`.
    exits: dict[int, list[tuple[Tensor, np.ndarray]]] = field(default_factory=dict)
    # True for the labels of one keyframe that end at an adjacent one, (C,), by the indices of both.
    erased: dict[tuple[int, int], np.ndarray] = field(default_factory=dict)
    # True for the labels of further keyframes ahead, which are not among the `given` ones, (C,).
    is_ahead: np.ndarray | bool = False

    def expect(self, idx: int, last: int) -> np.ndarray:
        """Return True for the labels that a keyframe beyond `idx` shows, in the direction of `last`, (C,)."""
        is_expected = np.full(self.given[idx].shape[1], self.is_ahead)
        for other, fractions in self.given.items():
            if (other - idx) * (last - idx) > 0:
                is_expected[fractions.nonzero()[1]] = True
        return is_expected

    def recall(self, first: int, last: int) -> dict[int, csr_array]:
        """Return the keyframes without the objects that end on their way to the frames `first` to `last`."""
        recalled = dict(self.given)
        earlier = [idx for idx in reversed(recalled) if idx <= first]
        later = [idx for idx in recalled if idx >= last]
        for keys in (earlier, later):
            is_ended = np.array(False)
            for nearer, farther in pairwise(keys):
                is_ended = is_ended | self.erased.get((farther, nearer), False)
                if is_ended.any():
                    recalled[farther] = csr_array(recalled[farther] * ~is_ended)
        return recalled
