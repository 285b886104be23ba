"""Metrics of superpixels that keep their labels over the frames of a video: of label volumes (T, H, W).

In formulas, s are the supervoxels (all pixels of a label, in all frames), g the objects of the masks, all
with the same weight, and |s| counts pixels. As in LIBSVX, segment 0, the background, is no object. Void
pixels count in no metric that compares with the masks. Sources: Xu and Corso, "Evaluation of Super-voxel
Methods for Early Video Processing", CVPR 2012, with their benchmark LIBSVX, and Chang et al., "A Video
Representation Using Temporal Superpixels", CVPR 2013.
"""

import math
from collections.abc import Sequence

import numpy as np

from lib.metrics.definitions import ALL_METRICS, Metric, by_name
from lib.metrics.label_map import VOID, LabelMap, Pair

_BACKGROUND = 0  # segment of the masks


class VideoMetrics:
    """Scores of a video, from frames that are added in order.

    Memory grows with the number of labels, but not of pixels: only the last frame is kept.

    Examples
    --------
    >>> metrics = VideoMetrics()
    >>> for labels, mask in [([[0, 0, 1]], [[0, 0, 1]]), ([[0, 1, 1]], [[0, 0, 1]])]:
    ...     metrics.add(np.array(labels), np.array(mask), np.zeros((1, 3, 3), np.uint8))
    >>> scores = metrics.result()
    >>> scores["sa3d"], scores["ue3d"], scores["tex"]
    (1.0, 0.5, 1.0)
    """

    def __init__(self) -> None:
        self.n_spixels: list[int] = []  # in each frame
        self.frame_scores: dict[str, list[float]] = {"asa": [], "boundary_recall": []}  # but of void frames
        # By label: frames, pixels, squared sizes in the frames, R, G, B, squared colours of all channels.
        self.labels = np.zeros((0, 8), np.int64)
        self.pairs = np.zeros((0, 3), np.int64)  # label, segment, number of shared pixels
        # Boundary pixels of the objects, and those that the supervoxels have too; without the last frame.
        self.n_boundary = np.zeros(2, np.int64)
        # Labels and boundary pixels of the supervoxels and of the mask, in the last frame.
        self.last_maps = np.zeros((2, 0, 0), np.int64)
        self.last_boundaries = np.zeros((2, 0, 0), bool)

    def add(self, labels: np.ndarray, gt_labels: np.ndarray, image_rgb: np.ndarray) -> None:
        """Add the next frame: its superpixels and its mask, (H, W) integers, and its image (H, W, 3), uint8.

        Equal labels in different frames are one supervoxel, or one object; 0 is the background of the mask,
        and `VOID` unknown. Raises `ValueError` if an array has a wrong shape or dtype, or differs in size
        from earlier frames.
        """
        if image_rgb.dtype != np.uint8 or image_rgb.ndim != 3:
            raise ValueError(f"the image must be (H, W, 3) uint8, got {image_rgb.dtype} of {image_rgb.shape}")
        expected = self.last_maps.shape[1:] if self.n_spixels else image_rgb.shape[:2]
        for name, array in {"superpixels": labels, "the mask": gt_labels, "the image": image_rgb}.items():
            if array.shape[:2] != expected:
                raise ValueError(f"{name}: {array.shape[:2]}, but the frames are {expected}")
        spixels, segments = LabelMap(labels), LabelMap(gt_labels, with_void=True)
        pair = Pair(spixels, segments)
        self.n_spixels.append(len(spixels.numbers))
        colors = image_rgb.reshape(-1, 3).T.astype(np.int64)
        flat = spixels.labels.ravel()
        sums = [np.bincount(flat, each) for each in (*colors, np.square(colors).sum(axis=0))]
        of_labels = [np.ones_like(spixels.sizes), spixels.sizes, np.square(spixels.sizes), *sums]
        self.labels = _add_rows(self.labels, [spixels.numbers, *of_labels], n_keys=1)
        if len(segments.numbers):
            keys = [spixels.numbers[pair.spixel_idx], segments.numbers[pair.segment_idx]]
            self.pairs = _add_rows(self.pairs, [*keys, pair.n_shared], n_keys=2)
            for name, values in self.frame_scores.items():
                values.append(ALL_METRICS[name].formula(pair))
        maps = np.stack([labels, gt_labels]).astype(np.int64)
        boundaries = np.stack([pair.spixels.two_sided, segments.two_sided])
        if len(self.n_spixels) > 1:  # pixels also differ from their place in the frame before
            differs = (maps != self.last_maps) & (maps[1] != VOID) & (self.last_maps[1] != VOID)
            boundaries |= differs
            self.last_boundaries |= differs
            self.n_boundary += self.count_last_boundary()
        self.last_maps, self.last_boundaries = maps, boundaries

    def count_last_boundary(self) -> np.ndarray:
        """Count the boundary pixels of objects in the last frame, and those that supervoxels have too."""
        is_wanted = self.last_boundaries[1] & (self.last_maps[1] != _BACKGROUND)
        return np.array([np.count_nonzero(is_wanted), np.count_nonzero(is_wanted & self.last_boundaries[0])])

    def result(self) -> dict[str, float]:
        """Return the scores of the frames so far, by the names in `VIDEO_METRICS`.

        `asa` and `boundary_recall` are means over the frames, and `n_spixels` is the mean number per frame.
        Scores are NaN if nothing can be scored: without a frame, or a frame that is not all void; for SA3D
        and UE3D, without an object; for `size_variation`, without a label in two frames.
        """
        return {name: float(each.formula(self)) for name, each in VIDEO_METRICS.items()}


def _add_rows(table: np.ndarray, columns: Sequence[np.ndarray], *, n_keys: int) -> np.ndarray:
    """Add rows to a table, int64; those with equal keys, the first columns, are summed."""
    rows = np.concatenate([table, np.stack(columns, axis=1).astype(np.int64)])
    keys, idx = np.unique(rows[:, :n_keys], axis=0, return_inverse=True)
    sums = np.zeros((len(keys), rows.shape[1] - n_keys), np.int64)
    np.add.at(sums, idx, rows[:, n_keys:])
    return np.concatenate([keys, sums], axis=1)


def _mean(values: Sequence[float] | np.ndarray) -> float:
    return float(np.mean(values)) if len(values) else math.nan


def _sizes(video: VideoMetrics) -> np.ndarray:
    """Return the size of the supervoxel in each pair with a segment, without void pixels."""
    labels, _, n_shared = video.pairs.T
    _, idx = np.unique(labels, return_inverse=True)
    return np.bincount(idx, n_shared)[idx]


def _mean_of_objects(video: VideoMetrics, n_pixels: np.ndarray) -> float:
    """Sum a number for each pair of supervoxel and object; return the mean share of the object's size."""
    _, segments, n_shared = video.pairs.T
    numbers, idx = np.unique(segments, return_inverse=True)
    shares = np.bincount(idx, n_pixels) / np.bincount(idx, n_shared)
    return _mean(shares[numbers != _BACKGROUND])


def segmentation_accuracy_3d(video: VideoMetrics) -> float:
    """Compute the share of each object covered by supervoxels that lie in it by half or more.

    SA3D = mean_g 1/|g| sum_{s: |s n g| >= |s - g|} |s n g|, in [0, 1]; 1 is best. Source: Xu and Corso.
    """
    n_shared = video.pairs[:, 2]
    return _mean_of_objects(video, n_shared * (2 * n_shared >= _sizes(video)))


def undersegmentation_error_3d(video: VideoMetrics) -> float:
    """Compute by how much the supervoxels that touch an object exceed it.

    UE3D = mean_g (sum_{s: |s n g| > 0} |s| - |g|) / |g|, from 0, which is best, without an upper bound.
    Source: Xu and Corso.
    """
    return _mean_of_objects(video, _sizes(video) - video.pairs[:, 2])


def smaller_parts_3d(video: VideoMetrics) -> float:
    """Compute by how many pixels supervoxels leak out of segments, or into them, as a share of all pixels.

    UENP3D = sum_g sum_s min(|s n g|, |s - g|) / N, from 0, which is best; here, g includes the background.
    It is `ue_np` of images over a video. Unlike UE3D, it hardly counts a long supervoxel that meets a segment
    in a few pixels. BIST (Gauen and Chan, "Bayesian-Inspired Space-Time Superpixels", 2025) measures nearly
    this: its mean over the segments, with |s - g| from the frames in which s meets g.
    """
    n_shared = video.pairs[:, 2]
    smaller = np.minimum(n_shared, _sizes(video) - n_shared)
    return smaller.sum() / n_shared.sum() if len(n_shared) else math.nan


def boundary_recall_3d(video: VideoMetrics) -> float:
    """Compute the share of the boundary pixels of the objects that the supervoxels have at the same place.

    A boundary pixel has another label among its four neighbours in the frame, or at its place in the frame
    before or after. The tolerance is 0, in space and in time. In [0, 1]; 1 is best, and the value without a
    boundary. Source: Xu and Corso, as LIBSVX computes it.
    """
    if not len(video.pairs):
        return math.nan
    n_boundary, n_found = video.n_boundary + video.count_last_boundary()
    return n_found / n_boundary if n_boundary else 1.0


def explained_variation_3d(video: VideoMetrics) -> float:
    """Compute the share of the variation of colour that lies between supervoxels, not within them.

    EV3D = sum_s |s| |mean(s) - mean|^2 / sum_n |x_n - mean|^2 over the pixels x_n of the video, all channels
    pooled, in [0, 1]; 1 is best. For a video of a single colour it is 1. Source: Xu and Corso.
    """
    _, _, sizes, _, *colors, squares = video.labels.T
    n_pixels, n_squares = int(sizes.sum()), int(squares.sum())
    total = n_pixels * n_squares - sum(int(each.sum()) ** 2 for each in colors)  # exact, times n_pixels
    if total == 0:
        return 1.0 if n_pixels else math.nan
    within = squares - np.square(np.array(colors, float)).sum(axis=0) / sizes
    return min(1.0, max(0.0, 1 - within.sum() * n_pixels / total))  # rounding may exceed the range


def temporal_extent(video: VideoMetrics) -> float:
    """Compute the mean share of the frames in which a label occurs, in (0, 1]; 1 is best.

    Frames in which a label is missing between two others do not count. Source: Chang et al.; the share of the
    frames lets videos of different lengths share a mean.
    """
    return _mean(video.labels[:, 1]) / max(len(video.n_spixels), 1)


def size_variation(video: VideoMetrics) -> float:
    """Compute the mean over the labels of the deviation of their sizes over the mean size; 0 is best.

    Sizes are those in the frames where the label occurs. Labels of a single frame are left out: they have no
    change, and labels that are new in every frame would score best. The definition is ours.
    """
    n_frames, sizes, squared_sizes = video.labels[video.labels[:, 1] > 1, 1:4].T.astype(np.float64)
    variances = np.maximum(0, n_frames * squared_sizes - np.square(sizes))  # times n_frames^2
    return _mean(np.sqrt(variances) / sizes)


VIDEO_METRICS = by_name(
    Metric("n_spixels", "measured", "Superpixels", None, lambda video: _mean(video.n_spixels)),
    Metric("n_labels", "labels", "Labels in the video", None, lambda video: len(video.labels) or math.nan),
    Metric("sa3d", "SA3D", "3D segmentation accuracy", True, segmentation_accuracy_3d),
    Metric("ue3d", "UE3D", "3D undersegmentation error", False, undersegmentation_error_3d),
    Metric("ue_np_3d", "UENP3D", "3D undersegmentation error by the smaller part", False, smaller_parts_3d),
    Metric("br3d", "BR3D", "3D boundary recall", True, boundary_recall_3d),
    Metric("ev3d", "EV3D", "3D explained variation", True, explained_variation_3d),
    Metric("tex", "TEX", "Temporal extent", True, temporal_extent),
    Metric("size_variation", "SV", "Size variation over time", False, size_variation),
    ALL_METRICS["asa"]._replace(formula=lambda video: _mean(video.frame_scores["asa"])),
    ALL_METRICS["boundary_recall"]._replace(
        formula=lambda video: _mean(video.frame_scores["boundary_recall"])
    ),
)
