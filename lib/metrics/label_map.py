"""Label maps of superpixels and annotations, with the intermediate results that metrics share."""

import math
from functools import cached_property

import numpy as np
from scipy.ndimage import distance_transform_edt

from lib.datasets.base import renumber
from lib.pipeline.regions.connectivity import label_of_regions
from lib.runtime.defaults import VOID as VOID


class LabelMap:
    """Regions of an image, superpixels or segments of an annotation, and what metrics read of them.

    `labels`, (H, W) int64, numbers the regions from 0 without gaps; `numbers` are their labels before, in
    ascending order, and `sizes` their pixels. Boundary pixels are `one_sided` if they differ from their right
    or lower neighbour, a line one pixel wide, and `two_sided` if they differ from any of four. Void pixels,
    which only annotations have, count as neighbours of none.

    Raises `ValueError` if a label map is empty, not (H, W) integers, or negative, but for `VOID` if that is
    allowed.
    """

    def __init__(
        self, labels: np.ndarray, image_rgb: np.ndarray | None = None, *, with_void: bool = False
    ) -> None:
        if labels.ndim != 2 or labels.size == 0 or not np.issubdtype(labels.dtype, np.integer):
            found = f"{labels.dtype} of {labels.shape}"
            raise ValueError(f"a label map must be non-empty integers of shape (H, W), got {found}")
        if labels.min() < (VOID if with_void else 0):
            raise ValueError(f"a label map must not be negative, got {labels.min()}")
        self.labels = renumber(labels.astype(np.int64, copy=False))
        self.numbers = label_of_regions(self.labels, labels)
        self.sizes = np.bincount(self.labels.ravel() - VOID)[1:]
        self.image_rgb = image_rgb
        is_scored = self.labels != VOID
        right = (self.labels[:, :-1] != self.labels[:, 1:]) & is_scored[:, :-1] & is_scored[:, 1:]
        below = (self.labels[:-1] != self.labels[1:]) & is_scored[:-1] & is_scored[1:]
        self.one_sided = np.pad(right, ((0, 0), (0, 1))) | np.pad(below, ((0, 1), (0, 0)))
        self.two_sided = self.one_sided | np.pad(right, ((0, 0), (1, 0))) | np.pad(below, ((1, 0), (0, 0)))

    @cached_property
    def distance(self) -> np.ndarray:
        """Euclidean distance of every pixel to the nearest two-sided boundary pixel, (H, W), in pixels.

        If the image has no boundary, the distance is the length of its diagonal.
        """
        if not self.two_sided.any():
            return np.full(self.labels.shape, math.hypot(*self.labels.shape))
        return distance_transform_edt(~self.two_sided)

    @cached_property
    def colors(self) -> np.ndarray:
        """Mean color of each region, (n_regions, 3)."""
        assert self.image_rgb is not None
        sums = [np.bincount(self.labels.ravel(), channel) for channel in self.image_rgb.reshape(-1, 3).T]
        return np.transpose(sums / self.sizes)

    @cached_property
    def variation(self) -> tuple[np.ndarray, float]:
        """Sum of squared differences to the mean colour of each region, and of the image."""
        assert self.image_rgb is not None
        flat = self.labels.ravel()
        squares, total = np.zeros(flat.size), 0.0
        channels = self.image_rgb.reshape(-1, 3).T.astype(np.float64)
        for channel, means in zip(channels, self.colors.T, strict=True):
            squares += np.square(channel - means[flat])
            total += np.square(channel - channel.mean()).sum()
        return np.bincount(flat, squares), float(total)


class Pair:
    """Superpixels and the segments of an annotation, both without the void pixels of the annotation.

    For each superpixel and segment that overlap, `spixel_idx` and `segment_idx` have their numbers and
    `n_shared` their common pixels. For each superpixel, `sizes` has its pixels, `majority` the segment that
    it overlaps most (the first in a tie), and `largest_share` that overlap.
    """

    def __init__(self, spixels: LabelMap, segments: LabelMap) -> None:
        self.spixels, self.segments = spixels, segments
        is_scored = segments.labels != VOID
        n_spixels, n_segments = len(spixels.numbers), len(segments.numbers)
        keys = spixels.labels[is_scored] * n_segments + segments.labels[is_scored]
        keys, self.n_shared = np.unique(keys, return_counts=True)
        self.spixel_idx, self.segment_idx = np.divmod(keys, n_segments)
        self.sizes = np.bincount(self.spixel_idx, self.n_shared, minlength=n_spixels)
        self.majority, self.largest_share = np.zeros((2, n_spixels), np.int64)
        order = np.lexsort([-self.segment_idx, self.n_shared])  # the last value to be assigned stays
        self.majority[self.spixel_idx[order]] = self.segment_idx[order]
        self.largest_share[self.spixel_idx[order]] = self.n_shared[order]
        if not is_scored.all():
            self.spixels = LabelMap(np.where(is_scored, spixels.labels, VOID), with_void=True)
