"""The rule that an object that has left the frame returns only near its exit.

Appearance cannot tell such an object from an identical one that enters elsewhere. The rule is geometry, so it
holds for any weights of the network.
"""

import numpy as np

from lib.apps.video_masks.propagation.object_motion import ObjectMotion
from lib.apps.video_masks.propagation.region_tensors import Regions

# These are fractions of the diagonal of the frame.
_REACH = 1 / 3  # An object returns within this distance of its exit.
_MAX_RADIUS = 1 / 8  # A label that has spread farther is a large object, a crowd or a class, and has no exit.

_N_STEPS_AHEAD = 2  # The network can lose a leaving object this many frames before its center is outside.
_MIN_OUTWARD = 0.3  # fraction of the speed; an object that vanishes while it follows the border is occluded


class ExitRule:
    """Watch C labels during one sweep, and keep those that have left away from the rest of the frame.

    Parameters
    ----------
    is_background : ndarray, shape (C,), bool
        True for the background.
    is_exempt : ndarray, shape (C,), bool
        True for the labels that may return anywhere: classes, and those that a keyframe ahead shows.

    Attributes
    ----------
    positions : ndarray, shape (C, 2)
        Where each object has left, as row and column. The other labels have NaN.
    """

    def __init__(self, is_background: np.ndarray, is_exempt: np.ndarray) -> None:
        n_labels = len(is_background)
        self.positions = np.full((n_labels, 2), np.nan)
        self._is_background = is_background
        self._is_exempt = is_background | is_exempt
        self._motion = ObjectMotion(n_labels)

    def recall(self, positions: np.ndarray) -> None:
        """Take over the exits of a sweep that has ended at the keyframe of this one, from either side."""
        np.copyto(self.positions, positions, where=~np.isnan(positions))

    def observe(self, regions: Regions, probabilities: np.ndarray) -> None:
        """Note which objects of a frame are about to cross its border, given its labels (R, C)."""
        masks, sizes, points = (probabilities > 1 / 2).T, regions.sizes.numpy(), regions.centers.numpy()
        self._motion.observe(masks, sizes, points, regions.incoming.numpy())
        visible = self._motion.is_visible
        centers, velocities = self._motion.centers[visible], self._motion.velocities[visible]
        weights = masks[visible] * sizes
        variances = (weights @ points**2 / weights.sum(axis=1, keepdims=True) - centers**2).sum(axis=1)
        self._is_exempt[visible] |= variances > (_MAX_RADIUS * regions.diagonal) ** 2

        margins = np.hstack([centers - points.min(axis=0), points.max(axis=0) - centers])  # to the four sides
        outward = np.hstack([-velocities, velocities])
        is_heading_out = outward > _MIN_OUTWARD * np.linalg.norm(velocities, axis=1, keepdims=True)
        is_crossing = is_heading_out & (margins < _N_STEPS_AHEAD * outward + regions.width)
        has_exit = is_crossing.any(axis=1) & ~self._is_exempt[visible]
        self.positions[visible] = np.where(has_exit[:, None], centers, np.nan)

    def apply(self, regions: Regions, probabilities: np.ndarray) -> np.ndarray:
        """Return the probabilities (R, C) without the objects that have left far from a region."""
        gone = np.flatnonzero(~np.isnan(self.positions[:, 0]))
        if not gone.size:
            return probabilities
        distances = np.linalg.norm(regions.centers.numpy()[:, None] - self.positions[gone], axis=2)
        allowed = probabilities + np.float32(1e-6) * self._is_background  # No region is left without a label.
        allowed[:, gone] *= distances < _REACH * regions.diagonal
        return allowed / allowed.sum(axis=1, keepdims=True)
