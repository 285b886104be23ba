"""Turn superpixels into class masks, with a forest of decision trees that is fitted on annotated images."""

from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
from sklearn.ensemble import ExtraTreesClassifier

from lib.postprocessing.connectivity import OUTSIDE
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.superpixels import Superpixels

_N_TREES = 100  # Extremely randomized trees are as accurate as a random forest here, and faster to fit.
_MAX_SAMPLES = 30_000  # superpixels per tree, which keeps a fit within seconds
_N_FOLDS = 5


class Example(NamedTuple):
    """The superpixels of an annotated image."""

    features: np.ndarray  # (S, F)
    counts: np.ndarray  # (S, n_classes): pixels of each class, without void pixels


def describe(regions: Superpixels, channels: Sequence[np.ndarray]) -> np.ndarray:
    """Return the learned features of each superpixel, and the mean and deviation of `channels`, (S, F)."""
    learned = [] if regions.features is None else [regions.features]
    statistics = [measure(values) for values in channels for measure in (regions.mean_of, regions.std_of)]
    return np.hstack([*learned, *statistics])


def count_classes(regions: Superpixels, classes: np.ndarray, n_classes: int) -> np.ndarray:
    """Return `Example.counts` for a map (H, W) of class indices."""
    is_known = (regions.labels != OUTSIDE) & (classes != VOID)
    pairs = regions.labels[is_known].astype(np.int64) * n_classes + classes[is_known]
    return np.bincount(pairs, minlength=len(regions.sizes) * n_classes).reshape(-1, n_classes)


def fit_classifier(examples: Sequence[Example]) -> ExtraTreesClassifier:
    """Fit a classifier that predicts the most frequent class of a superpixel. It skips void superpixels."""
    features, counts = (np.concatenate(column) for column in zip(*examples, strict=True))
    is_labeled = counts.any(axis=1)
    if not is_labeled.any():
        raise InputError("the ground truth has only void pixels; check `ignore_label`")
    n_samples = min(int(is_labeled.sum()), _MAX_SAMPLES)
    forest = ExtraTreesClassifier(_N_TREES, bootstrap=True, max_samples=n_samples, n_jobs=-1, random_state=0)
    forest.fit(features[is_labeled], counts[is_labeled].argmax(axis=1))
    return forest.set_params(n_jobs=1)  # Threads would add up the trees in any order.


def count_confusions(classifier: ExtraTreesClassifier, examples: Sequence[Example]) -> np.ndarray:
    """Return the number of pixels for each predicted class and each true class, (n_classes, n_classes)."""
    features, counts = (np.concatenate(column) for column in zip(*examples, strict=True))
    return np.eye(counts.shape[1], dtype=np.int64)[classifier.predict(features)].T @ counts


def cross_validate(examples: Sequence[Example], scenes: np.ndarray, held_out: np.ndarray) -> np.ndarray:
    """Return the confusions on the `held_out` scenes, each predicted by a classifier that has not seen it."""
    confusions = []
    held_out = np.unique(held_out)
    for first in range(min(_N_FOLDS, len(held_out))):
        is_tested = np.isin(scenes, held_out[first::_N_FOLDS])
        fitted, tested = (list(compress(examples, is_used)) for is_used in (~is_tested, is_tested))
        confusions.append(count_confusions(fit_classifier(fitted), tested))
    return np.sum(confusions, axis=0)


def class_ious(confusions: np.ndarray) -> np.ndarray:
    """Return the IoU of each class over all pixels; NaN for a class that is neither present nor predicted."""
    right = np.diag(confusions)
    with np.errstate(invalid="ignore"):
        return right / (confusions.sum(axis=0) + confusions.sum(axis=1) - right)
