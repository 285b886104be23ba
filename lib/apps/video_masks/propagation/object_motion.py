"""Estimate the size, the position and the velocity of objects from their masks, frame after frame."""

import numpy as np

# Less than this fraction of the recent area of an object is a remnant that clings to the background.
_MIN_VISIBLE = 0.1
_AREA_DECAY = 0.9  # per frame, so that an object that recedes stays visible


class ObjectMotion:
    """The state of C objects when they were last visible, in pixels.

    Attributes
    ----------
    areas : ndarray, shape (C,)
        The largest recent area of each object.
    centers, velocities : ndarray, shape (C, 2)
        Rows and columns, and their change per frame.
    is_visible : ndarray, shape (C,), bool
        True for the objects that the last frame shows.
    """

    def __init__(self, n_objects: int) -> None:
        self.areas, self.is_visible = np.zeros(n_objects), np.zeros(n_objects, bool)
        self.centers, self.velocities = np.zeros((2, n_objects, 2))

    def observe(self, masks: np.ndarray, sizes: np.ndarray, points: np.ndarray, flow: np.ndarray) -> None:
        """Add the next frame, given its masks (C, R), and the sizes, centers and flow of its R regions."""
        areas, was_visible = masks @ sizes, self.is_visible
        self.is_visible = seen = areas > _MIN_VISIBLE * self.areas
        weights = masks[seen] * sizes / areas[seen, None]
        centers, velocities = weights @ points, weights @ flow
        # The flow misses a small, fast object. The shift of its center then shows the motion.
        shifts = (centers - self.centers[seen]) * was_visible[seen, None]
        tolerance = np.sqrt(np.average(sizes, weights=sizes)) / 2
        is_missed = np.linalg.norm(shifts, axis=1) > 2 * np.linalg.norm(velocities, axis=1) + tolerance
        velocities[is_missed] = shifts[is_missed]

        # The motion of an object becomes unreliable as it vanishes, so its earlier velocity then prevails.
        self.areas[seen] = np.maximum(areas[seen], _AREA_DECAY * self.areas[seen])
        trust = (areas[seen] / self.areas[seen])[:, None] ** 2
        self.velocities[seen] += trust * (velocities - self.velocities[seen])
        self.centers[seen] = centers
