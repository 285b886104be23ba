"""Scoring that several benchmarks share."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from skimage.measure import label
from tqdm import tqdm

from benchmarks.baselines import COUNT_TOLERANCE, slic_3d
from benchmarks.convert_videos import VOID_LABEL
from lib.evaluation.methods import Method, Setting
from lib.evaluation.scoring import score_images
from lib.evaluation.tables import Row, mean, summarize, to_rows
from lib.metrics import score_label_maps
from lib.metrics.video import VideoMetrics
from lib.runtime.notices import hides_progress

_MAX_3D_TRIES = 6
_MIN_3D_FACTOR = 1.25  # A smaller change of the request often gives the same grid.


def mean_scores(runs: Sequence[tuple[Method, Setting]], dataset: Any, metrics: Sequence[str]) -> list[Row]:
    """Return a row with the mean scores of each run on a dataset, without timing it or writing files."""
    entries = score_images(runs, dataset, metrics, title="evaluation")
    return summarize(to_rows(entries))


def measure_metric(method: Method, dataset: Any, n_spixels: int, metric: str = "asa") -> tuple[float, float]:
    """Return the number of superpixels and a metric, averaged over all pairs of image and annotation."""
    counts, values = [], []
    for idx in tqdm(range(len(dataset)), method.name, disable=hides_progress(), leave=False):
        image = dataset[idx]
        label_maps = method.segment(image, [Setting(n_spixels, method.pos_scales[0])])
        (scores,) = score_label_maps(label_maps, image.image_rgb, image.annotations, ["n_spixels", metric])
        counts += [scores.spixels["n_spixels"]] * len(scores.pairs)
        values += [pair[metric] for pair in scores.pairs]
    return mean(counts), mean(values)


def interpolate_asa(method: Method, dataset: Any, n_spixels: int) -> tuple[float, float]:
    """Return the number of superpixels and the ASA, interpolated to `n_spixels` if the method misses it.

    The interpolation is linear in the logarithm of the number. Scores are never extrapolated.
    """
    count, asa = measure_metric(method, dataset, n_spixels)
    if abs(count / n_spixels - 1) <= COUNT_TOLERANCE:
        return count, asa
    # The second request overshoots, so that its result probably lies on the other side of `n_spixels`.
    request = min(max(1, round(n_spixels * (n_spixels / count) ** 2)), 4 * n_spixels)
    counts, scores = np.transpose(sorted([(count, asa), measure_metric(method, dataset, request)]))
    if not counts[0] <= n_spixels <= counts[1]:
        return count, asa
    return n_spixels, float(np.interp(np.log(n_spixels), np.log(counts), scores))


def score_volume(labels: np.ndarray, gt_labels: np.ndarray, images: np.ndarray) -> dict[str, float]:
    """Return the video metrics of labels (T, H, W), and their mean length and number of pieces."""
    metrics, n_pieces = VideoMetrics(), 0
    gt_labels = np.where(gt_labels == VOID_LABEL, 0, gt_labels)  # In LIBSVX, a label can leak into void.
    for frame_labels, frame_gt_labels, image_rgb in zip(labels, gt_labels, images, strict=True):
        metrics.add(frame_labels, frame_gt_labels, image_rgb)
        n_pieces += label(frame_labels, background=-1, connectivity=1).max()
    scores = metrics.result()
    return {**scores, "length": scores["tex"] * len(images), "pieces": n_pieces / sum(metrics.n_spixels)}


def score_slic_3d(
    images: np.ndarray, gt_labels: np.ndarray, n_labels: int, **settings: float
) -> dict[str, float]:
    """Return the scores of `score_volume` for 3D SLIC, interpolated linearly to `n_labels`.

    A grid in three dimensions offers only a few numbers of labels, so the request changes until two results
    enclose `n_labels`. If they never do, the closest result counts, with its own number.
    """
    request, tries = float(n_labels), {}
    for _ in range(_MAX_3D_TRIES):
        scores = score_volume(slic_3d(images, max(1, round(request)), **settings), gt_labels, images)
        tries[scores["n_labels"]] = scores
        if min(tries) <= n_labels <= max(tries):
            break
        factor = n_labels / scores["n_labels"]
        request *= max(factor, _MIN_3D_FACTOR) if factor > 1 else min(factor, 1 / _MIN_3D_FACTOR)
    counts = sorted(tries)
    curves = {name: [tries[count][name] for count in counts] for name in scores}
    return {name: float(np.interp(n_labels, counts, curve)) for name, curve in curves.items()}
