"""The unit-free descriptions of extra channels, which `motion.py`, `warping.py` and `steps.py` compute.

Descriptors are computed on a grid of (h, w) cells, each of which covers `factor` x `factor` pixels.
"""

from typing import NamedTuple

import numpy as np

from lib.pipeline.arrays import Array, gradient, namespace

# A grid has at least this many gaps. Up to the second width in pixels, its cells are too small to be objects.
_MIN_GAPS, _MAX_FINE_GAP = 6, 8
_MIN_DIFFERING = 0.7  # fraction of the adjacent cells of a coarse grid; spaced objects reach about 0.5


class Cues(NamedTuple):
    """Maps that guide the superpixels, already weighted by the `PipelineSettings`.

    The maps of a batch have a leading axis.
    """

    features: Array | None  # (h, w, K): join the pixel features
    merge_features: Array | None  # (h, w, L): count only in the cost of a merge
    edges: Array  # (h, w): join the boundary map
    factor: int
    steps: Array | None = None  # (h, w, C): where each scalar channel places boundaries in upsampling
    descriptors: Array | None = None  # (h, w, D), not weighted: input of the fusion network


def find_slopes(values: Array) -> tuple[Array, Array]:
    """Return the gradient (dy, dx) of maps (..., h, w) by central differences; it is 0 along a side of 1."""
    dy, dx = (
        gradient(values, axis) if values.shape[axis] > 1 else namespace(values).zeros_like(values)
        for axis in (-2, -1)
    )
    return dy, dx


def find_repetition(values: np.ndarray) -> float:
    """Estimate by which factor a map (H, W) was upsampled by repeating its pixels; 1 if it was not.

    The values of such a map change on a regular grid. The straight edges of noise-free
    objects may be evenly spaced too, so a coarse grid counts only if most of its adjacent cells differ.
    """
    rows = values[::8]
    is_pair = np.isfinite(rows[:, 1:]) & np.isfinite(rows[:, :-1])
    differs = is_pair & (rows[:, 1:] != rows[:, :-1])
    changes = np.flatnonzero(differs.any(axis=0))
    gaps = np.diff(changes)
    if len(gaps) < _MIN_GAPS or gaps.min() == 1:
        return 1
    gap = float(np.median(gaps))
    if gap <= _MAX_FINE_GAP:
        return gap
    is_regular = np.mean(np.abs(gaps - gap) <= 1) >= 0.8
    return gap if is_regular and differs[:, changes][is_pair[:, changes]].mean() > _MIN_DIFFERING else 1
