"""A forest of decision trees that predicts the class of a superpixel."""

import numpy as np
from sklearn.ensemble import ExtraTreesClassifier

from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

_N_TREES = 100  # Extremely randomized trees are as accurate as a random forest here, and faster to fit.
_TRIED_FEATURES = 0.5  # fraction per split; with fewer, a decisive band gets lost among the learned features
_MAX_SAMPLES = 30_000  # superpixels per tree, which keeps a fit within seconds


def count_classes(labels: np.ndarray, classes: np.ndarray, n_classes: int) -> np.ndarray:
    """Return the pixels of each class in each superpixel, (S, n_classes), for two maps (H, W) of indices."""
    is_known = (labels != OUTSIDE) & (classes != VOID)
    pairs = labels[is_known].astype(np.int64) * n_classes + classes[is_known]
    return np.bincount(pairs, minlength=(int(labels.max()) + 1) * n_classes).reshape(-1, n_classes)


def fit_forest(features: np.ndarray, counts: np.ndarray, *, out_of_bag: bool = False) -> ExtraTreesClassifier:
    """Fit a forest that predicts the most frequent class of a superpixel. It skips void superpixels."""
    is_labeled = counts.any(axis=1)
    if not is_labeled.any():
        raise InputError("the ground truth has only void pixels; check `ignore_label`")
    n_samples = min(int(is_labeled.sum()), _MAX_SAMPLES)
    sampling = {"bootstrap": True, "max_samples": n_samples, "max_features": _TRIED_FEATURES}
    forest = ExtraTreesClassifier(_N_TREES, oob_score=out_of_bag, n_jobs=-1, random_state=0, **sampling)
    forest.fit(features[is_labeled], counts[is_labeled].argmax(axis=1))
    return forest.set_params(n_jobs=1)  # Threads would add up the trees in any order.


def predict_out_of_bag(forest: ExtraTreesClassifier, features: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """Predict the class of each superpixel that fitted a forest, with the trees that have not seen it."""
    predicted = forest.predict(features)
    predicted[counts.any(axis=1)] = forest.classes_[forest.oob_decision_function_.argmax(axis=1)]
    return predicted


def count_confusions(predicted: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """Return the number of pixels for each predicted class and each true class, (n_classes, n_classes)."""
    return np.eye(counts.shape[1], dtype=np.int64)[predicted].T @ counts


def class_ious(confusions: np.ndarray) -> np.ndarray:
    """Return the IoU of each class over all pixels; NaN for a class that is neither present nor predicted."""
    right = np.diag(confusions)
    with np.errstate(invalid="ignore"):
        return right / (confusions.sum(axis=0) + confusions.sum(axis=1) - right)
