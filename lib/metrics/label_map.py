"""Label maps of superpixels and annotations, with the intermediate results that metrics share.

Sums over regions are taken over *runs*, which are consecutive pixels with the same label in row-major order.
A map of superpixels has about 30 times fewer runs than pixels.
"""

import math
from functools import cached_property

import numpy as np
from scipy.spatial import KDTree

from lib.datasets.base import renumber
from lib.pipeline.regions.adjacency import boundary_pixel_pairs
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
        flat = labels.ravel()
        self.starts_run = np.concatenate([[True], flat[1:] != flat[:-1]])  # (H * W,)
        self._run_starts = np.flatnonzero(self.starts_run)
        stored, lengths = flat[self._run_starts], np.diff(self._run_starts, append=flat.size)
        self._run_labels = renumber(stored.astype(np.int64))
        self.labels: np.ndarray = np.repeat(self._run_labels, lengths).reshape(labels.shape)
        self.numbers = label_of_regions(self._run_labels, stored)
        self.sizes = self._sum_runs(lengths).astype(np.int64)
        self.image_rgb = image_rgb
        is_scored = labels != VOID
        right = (labels[:, :-1] != labels[:, 1:]) & is_scored[:, :-1] & is_scored[:, 1:]
        below = (labels[:-1] != labels[1:]) & is_scored[:-1] & is_scored[1:]
        self.one_sided = np.pad(right, ((0, 0), (0, 1))) | np.pad(below, ((0, 1), (0, 0)))
        self.two_sided = self.one_sided | np.pad(right, ((0, 0), (1, 0))) | np.pad(below, ((1, 0), (0, 0)))

    def sum_regions(self, values: np.ndarray) -> np.ndarray:
        """Sum integers or booleans (H, W) over each region, (n_regions,) float64."""
        return self._sum_runs(np.add.reduceat(values.ravel(), self._run_starts, dtype=np.int64))

    def _sum_runs(self, values: np.ndarray) -> np.ndarray:
        return np.bincount(self._run_labels - VOID, values)[1:]

    def distances_from(self, pixels: np.ndarray) -> np.ndarray:
        """Return the Euclidean distance from each pixel of a mask (H, W) to the nearest two-sided boundary.

        If the image has no boundary, the distance is the length of its diagonal.
        """
        flat_idx = np.flatnonzero(pixels)
        if not self.two_sided.any():
            return np.full(len(flat_idx), math.hypot(*self.labels.shape))
        distances, is_off = np.zeros(len(flat_idx)), ~self.two_sided.take(flat_idx)
        distances[is_off], _ = self._boundary_tree.query(self._positions(flat_idx[is_off]))
        return distances

    @cached_property
    def _boundary_tree(self) -> KDTree:
        """The boundary pixels. Few pixels are looked up, so a distance transform would take longer."""
        positions = self._positions(np.flatnonzero(self.two_sided))
        return KDTree(positions, leafsize=32, balanced_tree=False, compact_nodes=False)

    def _positions(self, flat_idx: np.ndarray) -> np.ndarray:
        return np.column_stack(np.divmod(flat_idx, self.labels.shape[1]))

    @cached_property
    def sides(self) -> np.ndarray:
        """For each side of a pixel on a boundary, its region and the adjacent region, (2, n_sides)."""
        pairs = self.labels.take(boundary_pixel_pairs(self.labels))
        return np.hstack([pairs, pairs[::-1]])

    @cached_property
    def _color_sums(self) -> np.ndarray:
        assert self.image_rgb is not None
        return np.transpose([self.sum_regions(channel) for channel in np.moveaxis(self.image_rgb, 2, 0)])

    @cached_property
    def colors(self) -> np.ndarray:
        """Mean color of each region, (n_regions, 3)."""
        return self._color_sums / self.sizes[:, None]

    @cached_property
    def variation(self) -> tuple[np.ndarray, float]:
        """Sum of squared differences to the mean color of each region, and of the image."""
        assert self.image_rgb is not None
        red, green, blue = np.moveaxis(np.square(self.image_rgb, dtype=np.int32), 2, 0)
        squares = self.sum_regions(red + green + blue)  # These sums of integers are exact.
        within = squares - (self._color_sums * self.colors).sum(axis=1)
        sums = self._color_sums.sum(axis=0)
        return within.clip(min=0), float(squares.sum() - sums @ (sums / self.labels.size))


class Pair:
    """Superpixels and the segments of an annotation, both without the void pixels of the annotation.

    For each superpixel and segment that overlap, `spixel_idx` and `segment_idx` have their numbers and
    `n_shared` their common pixels. For each superpixel, `sizes` has its pixels, `majority` the segment that
    it overlaps most (the first in a tie), and `largest_share` that overlap.
    """

    def __init__(self, spixels: LabelMap, segments: LabelMap) -> None:
        self.spixels, self.segments = spixels, segments
        n_spixels, n_segments = len(spixels.numbers), len(segments.numbers)
        starts = np.flatnonzero(spixels.starts_run | segments.starts_run)
        lengths = np.diff(starts, append=spixels.labels.size)
        spixel_of_run, segment_of_run = spixels.labels.take(starts), segments.labels.take(starts)
        is_scored = segment_of_run != VOID
        keys = (spixel_of_run * n_segments + segment_of_run)[is_scored]
        keys, key_idx = np.unique(keys, return_inverse=True)
        self.n_shared = np.bincount(key_idx, lengths[is_scored]).astype(np.int64)
        self.spixel_idx, self.segment_idx = np.divmod(keys, n_segments)
        self.sizes = np.bincount(self.spixel_idx, self.n_shared, minlength=n_spixels)
        self.majority, self.largest_share = np.zeros((2, n_spixels), np.int64)
        order = np.lexsort([-self.segment_idx, self.n_shared])  # the last value to be assigned stays
        self.majority[self.spixel_idx[order]] = self.segment_idx[order]
        self.largest_share[self.spixel_idx[order]] = self.n_shared[order]
        if not is_scored.all():
            self.spixels = LabelMap(np.where(segments.labels == VOID, VOID, spixels.labels), with_void=True)
