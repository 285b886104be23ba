"""The settings of region merging."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from lib.preprocessing.network_input import largest_with_same_input


class MergeSettings(NamedTuple):
    """Hyperparameters of the oversegmentation and of region merging.

    Each setting maps requested numbers of superpixels to values. Between two numbers, the value is
    interpolated over the logarithm of the number; beyond them, the nearest value holds.

    Attributes
    ----------
    fine_factor : mapping of int to float
        Number of initial superpixels per requested superpixel, at least 1. With 1, nothing is merged.
    merge_pos_scale : mapping of int to float
        Weight of the position in the cost of a merge; higher values give more compact superpixels.
    contour_weight : mapping of int to float
        Weight of the boundary map in the cost of a merge, if the model has a boundary detector. 0 ignores it.
    """

    # Tuned on BSDS500 val for the pretrained base model.
    fine_factor: Mapping[int, float] = {100: 5.0, 200: 3.0, 1000: 2.0}
    merge_pos_scale: Mapping[int, float] = {100: 0.6, 400: 0.5, 1000: 1.0}
    contour_weight: Mapping[int, float] = {1: 1.0}

    def at(self, n_spixels: int) -> list[float]:
        """Return the value of each setting for a requested number of superpixels.

        Numbers that give the same network input also give the same values.
        """
        log_count = np.log(largest_with_same_input(n_spixels))
        return [
            float(np.interp(log_count, np.log(sorted(values)), [values[n] for n in sorted(values)]))
            for values in self
        ]
