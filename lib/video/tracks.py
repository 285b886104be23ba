"""Link the superpixels of consecutive frames into tracks.

Two superpixels are linked if they overlap enough along the optical flow. Occluded pixels count against the
overlap, but pixels that leave the frame do not. All maps and flows have the working resolution of the model.
"""

import math

import numpy as np
from scipy.sparse import coo_array, csr_array
from scipy.spatial.distance import cdist

from lib.optflow.consistency import NO_PIXEL, find_targets
from lib.pipeline.regions.adjacency import measure_boundaries
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph

# Weight of the tracks in the cost of a merge, and of the earlier frames in the mean features of a track.
MEMORY = 0.7

# Superpixels of two frames are linked from this IoU on. Higher values leak less, and end tracks earlier.
_MIN_OVERLAP = 0.25

# A lost track may resume after at most this many frames, and within this many superpixel widths.
_MAX_FRAMES_LOST, _REACH = 10, 2.0


class Tracks:
    """Tracks of the superpixels of a video at one number of superpixels, S.

    A track is a row with its ID, its mean features, its center (row, column), and the number of frames since
    it was lost. For each frame, call `follow` or `end_all`, and then `identify`.
    """

    def __init__(self, n_spixels: int, position: slice) -> None:
        self.n_spixels = n_spixels
        self._position = position  # feature channels that hold the pixel position
        self._n_ids = 0

    def end_all(self, graph: RegionGraph) -> None:
        """End all tracks before the next frame, whose fine regions are `graph`."""
        row = _row_type(graph.means.shape[1])
        self._last: np.ndarray = np.empty(0, row)  # tracks of the previous frame, by their label
        self._lost: np.ndarray = np.empty(0, row)  # tracks that ended earlier, and may resume
        # The superpixel of the previous frame that each pixel comes from, and the number of pixels that each
        # of these superpixels keeps inside the frame.
        self._before, self._n_staying = np.full(graph.leaves.shape, OUTSIDE), np.empty(0, int)

    def follow(self, graph: RegionGraph, origins: np.ndarray, forward: np.ndarray) -> np.ndarray:
        """Move the tracks to the next frame, given its fine regions, its `find_origins` and the flow to it.

        Returns the mean features of the tracks that the pixels of each region come from, (n_regions, C). The
        position of a track is the mean position of its pixels in the new frame. Pixels without an origin
        have the features of their region.
        """
        self._before = np.where(origins == NO_PIXEL, OUTSIDE, self._labels.ravel()[origins])
        overlaps = count_overlaps(graph.leaves, self._before, (len(graph.sizes), self.n_spixels))
        stays = find_targets(forward) != NO_PIXEL
        self._n_staying = np.bincount(self._labels[stays], minlength=self.n_spixels)
        for tracks in (self._last, self._lost):
            tracks["center"] += forward[self._nearest_pixels(tracks)]

        current = average_features(overlaps.T, graph.means)  # of the pixels that come from each track
        if current.shape != self._last["features"].shape:
            self._last = self._replace_extra_features(self._last, current)
            at_centers = graph.means[graph.leaves[self._nearest_pixels(self._lost)]]
            self._lost = self._replace_extra_features(self._lost, at_centers)
        features = self._last["features"].copy()
        features[:, self._position] = current[:, self._position]
        n_unknown = graph.sizes - overlaps.sum(axis=1)
        return (overlaps @ features + n_unknown[:, None] * graph.means) / graph.sizes[:, None]

    def identify(self, graph: RegionGraph, labels: np.ndarray) -> np.ndarray:
        """Return the track ID of each superpixel, (S,) int32, given the regions and labels of the frame."""
        n_spixels, self._labels = self.n_spixels, labels
        now: np.ndarray = np.zeros(n_spixels, self._last.dtype)
        regions = count_overlaps(labels, graph.leaves, (n_spixels, len(graph.sizes)))
        now["features"] = average_features(regions, graph.means)
        n_pixels = regions.sum(axis=1)
        sums = [np.bincount(labels.ravel(), each.ravel(), n_spixels) for each in np.indices(labels.shape)]
        now["center"] = np.stack(sums, axis=1) / np.maximum(n_pixels, 1)[:, None]

        # Because the flow is rounded, an overlap may exceed the number of pixels that stay inside the frame.
        shared = count_overlaps(labels, self._before, (n_spixels, len(self._last))).tocoo()
        union = n_pixels[shared.row] + np.maximum(self._n_staying[shared.col] - shared.data, 0)
        scores = shared.data / union
        is_enough = scores >= _MIN_OVERLAP
        linked, before = link_pairs(shared.row[is_enough], shared.col[is_enough], scores[is_enough])
        resumed, lost = self._find_lost(now, linked)
        now["features"][linked] += MEMORY * (self._last["features"][before] - now["features"][linked])
        now["id"][linked] = self._last["id"][before]
        now["id"][resumed] = self._lost["id"][lost]
        new = np.delete(np.arange(n_spixels), [*linked, *resumed])
        now["id"][new] = self._n_ids + np.arange(len(new))
        self._n_ids += len(new)

        ended = np.concatenate([np.delete(self._last, before), np.delete(self._lost, lost)])
        ended["n_frames_lost"] += 1
        self._lost = ended[ended["n_frames_lost"] < _MAX_FRAMES_LOST]
        self._last = now
        return now["id"].copy()

    def _find_lost(self, now: np.ndarray, linked: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Pair superpixels that are not `linked` with lost tracks, the most similar pairs first.

        Apart from the position, a superpixel must be more similar to the track than to any of its neighbors.
        It must also be near the predicted center of the track, which must be inside the frame.
        """
        features = np.delete(now["features"], self._position, axis=1)
        lost_features = np.delete(self._lost["features"], self._position, axis=1)
        edges = measure_boundaries(self._labels)[0].T
        to_neighbors = np.square(features[edges[0]] - features[edges[1]]).sum(axis=1)
        nearest = np.full(len(features), np.inf)  # squared distance to the most similar neighbor
        for ends in edges:
            np.minimum.at(nearest, ends, to_neighbors)
        nearest[linked] = -1  # No track is more similar than this.
        distance = cdist(features, lost_features, "sqeuclidean")
        centers = self._lost["center"]
        reach = _REACH * math.sqrt(self._labels.size / self.n_spixels)
        is_inside = ((centers >= 0) & (centers < self._labels.shape)).all(axis=1)
        is_near = is_inside & (cdist(now["center"], centers) < reach)
        similar, lost = np.nonzero((distance < nearest[:, None]) & is_near)
        return link_pairs(similar, lost, -distance[similar, lost])

    def _nearest_pixels(self, tracks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the rows and columns of the pixels that are nearest to the centers of tracks."""
        rows, cols = np.rint(tracks["center"]).clip(0, np.subtract(self._labels.shape, 1)).astype(int).T
        return rows, cols

    def _replace_extra_features(self, tracks: np.ndarray, features: np.ndarray) -> np.ndarray:
        """Return tracks whose features of extra channels, which follow the position, come from `features`.

        Their number changes if depth is missing in a frame, or if a scene starts or stops moving.
        """
        replaced: np.ndarray = np.empty(len(tracks), _row_type(features.shape[1]))
        for name in ("id", "center", "n_frames_lost"):
            replaced[name] = tracks[name]
        n_kept = self._position.stop
        replaced["features"] = np.hstack([tracks["features"][:, :n_kept], features[:, n_kept:]])
        return replaced


def link_pairs(one: np.ndarray, other: np.ndarray, scores: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Choose pairs of regions, the highest score first, so that each region is in at most one pair.

    The arrays (n,) hold the two regions and the score of each pair. Among equal scores, the pair with the
    smaller numbers comes first.
    """
    chosen: dict[int, int] = {}
    taken = set()
    order = np.lexsort([other, one, -scores])
    for region, partner in zip(one[order].tolist(), other[order].tolist(), strict=True):
        if region not in chosen and partner not in taken:
            chosen[region] = partner
            taken.add(partner)
    return np.array(list(chosen), int), np.array(list(chosen.values()), int)


def _row_type(n_features: int) -> np.dtype:
    features = ("features", float, (n_features,))
    return np.dtype([("id", np.int32), features, ("center", float, (2,)), ("n_frames_lost", int)])


def count_overlaps(first: np.ndarray, second: np.ndarray, shape: tuple[int, int]) -> csr_array:
    """Count the pixels that each pair of regions of two label maps shares. `second` may hold `OUTSIDE`."""
    first, second = first.ravel(), second.ravel()
    # Counting runs of equal pairs instead of pixels takes a third of the time.
    is_start = np.ones(first.size, bool)
    is_start[1:] = (first[1:] != first[:-1]) | (second[1:] != second[:-1])
    starts = np.flatnonzero(is_start)
    lengths, is_known = np.diff(starts, append=first.size), second.take(starts) != OUTSIDE
    pairs = first.take(starts[is_known]), second.take(starts[is_known])
    return coo_array((lengths[is_known].astype(float), pairs), shape=shape).tocsr()


def average_features(overlaps: csr_array, means: np.ndarray) -> np.ndarray:
    """Average the features of regions, weighted by each row of their `overlaps`; 0 for an empty row."""
    return (overlaps @ means) / np.maximum(overlaps.sum(axis=1), 1)[:, None]
