"""Fit a classifier on a dataset, and measure its masks and counts on ground truth that it has not seen."""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.apps.classification.classes import Classes
from lib.apps.classification.features import FeatureReader
from lib.apps.classification.fitting import (
    ClassExample,
    Classifier,
    fit_classifier,
    read_examples,
    report_classes,
)
from lib.apps.classification.forest import class_ious, count_classes, count_confusions, fit_forest
from lib.apps.classification.objects import f1_score, find_objects, match_objects
from lib.datasets.ground_truth import check_scribbles, survey_objects
from lib.datasets.provenance import find_selecting_images, find_trained_images
from lib.datasets.splits import TEST, find_scenes, find_splits
from lib.pipeline.regions.connectivity import look_up
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT

logger = logging.getLogger(__name__)

_N_FOLDS = 5
_MIN_USEFUL_F1 = 0.5


class Scores(NamedTuple):
    """The results on held-out ground truth, by the name of each class. They are empty if there is none."""

    ious: dict[str, float]
    matches: dict[str, np.ndarray]  # see `match_objects`


def fit_and_evaluate(
    reader: FeatureReader, classes: Classes, checkpoint: Path | str, min_object_area: float | None = None
) -> tuple[Classifier, Scores]:
    """Fit a classifier on all images outside the test split, and log its scores.

    These cover only scenes that trained neither the classifier nor the `checkpoint`: the test split, or else
    folds of the other scenes. A single image is divided into folds of its polygons or strokes.
    """
    dataset = classes.dataset
    if len(classes.names) < 2:
        raise InputError(f"{dataset.root}: the ground truth needs two classes or more", parameter="data_root")
    is_test = np.array(find_splits(dataset)) == TEST
    is_fitted = ~is_test | is_test.all()
    fitted_set = dataset.subset(np.flatnonzero(is_fitted).tolist())
    check_scribbles(fitted_set, allows_camouflage=False)  # It cannot find what no channel shows.
    survey_objects({str(dataset.root): fitted_set})
    examples = read_examples(reader, classes)
    fitted = list(compress(examples, is_fitted))
    report_classes(classes, fitted)
    is_sparse = 2 * sum(each.is_sparse for each in fitted) >= len(fitted)
    fit = partial(fit_classifier, classes=classes, is_sparse=is_sparse, min_object_area=min_object_area)
    classifier = fit(fitted)
    logger.info("fitted on %d images, with the classes %s", len(fitted), ", ".join(classes.names))

    scenes, counted = find_scenes(dataset), [] if is_sparse else classes.foreground
    is_unseen = ~np.isin(scenes, scenes[find_trained_images(checkpoint, dataset)])
    is_scored = is_unseen & ~np.isin(scenes, scenes[is_fitted])
    if is_scored.any():
        pairs = [(classifier, each) for each in compress(examples, is_scored)]
        scores, subject = _score(pairs, classes.names, counted), f"{is_scored.sum()} test images"
    elif is_unseen.any() and len(set(scenes[is_fitted])) > 1:
        is_scored = is_unseen & is_fitted
        folds = _fit_folds(fit, fitted, scenes[is_fitted], np.unique(scenes[is_scored]))
        scores, subject = _score(folds, classes.names, counted), f"{is_scored.sum()} cross-validated images"
    elif is_unseen.any() and len(fitted) == 1 and min(map(len, fitted[0].areas)) > 1:
        is_scored, n_regions = is_fitted, sum(map(len, fitted[0].areas))
        scores, subject = _score_regions(fitted[0], classes), f"{n_regions} held-out polygons or strokes"
    else:
        logger.log(RESULT, "no IoU or F1 score, because nothing can be held out; annotate more images")
        return classifier, Scores({}, {})

    _report(scores, subject)
    if any(each.is_sparse for each in compress(examples, is_scored)):
        logger.log(RESULT, "the labels are sparse, so the IoU covers only the labeled pixels")
    if n_selecting := np.sum(is_scored & find_selecting_images(checkpoint, dataset)):
        text = "%d of these images selected the checkpoint in its validation, so the scores may be optimistic"
        logger.log(RESULT, text, n_selecting)
    return classifier, scores


def _fit_folds(
    fit: Callable[..., Classifier], examples: Sequence[ClassExample], scenes: np.ndarray, held_out: np.ndarray
) -> Iterator[tuple[Classifier, ClassExample]]:
    """Yield each image of the `held_out` scenes with a classifier that has not seen its scene."""
    for first in range(min(_N_FOLDS, len(held_out))):
        is_tested = np.isin(scenes, held_out[first::_N_FOLDS])
        others = list(compress(examples, ~is_tested))
        if any(each.counts.any() for each in others):
            classifier = fit(others)
            yield from ((classifier, each) for each in compress(examples, is_tested))


def _score(pairs: Iterable[tuple[Classifier, ClassExample]], names: list[str], counted: list[int]) -> Scores:
    """Return the scores over all pixels of some images, and over the objects of the `counted` classes."""
    confusions, matches = np.zeros((len(names), len(names))), np.zeros((len(names), 3), np.int64)
    for classifier, example in pairs:
        predicted = classifier.forest.predict(example.features)
        confusions += count_confusions(predicted, example.counts)
        labels, boundaries, truth = example.load_maps()
        for idx in counted:
            mask = look_up(predicted == idx, labels, False)
            objects, _ = find_objects(mask, boundaries, classifier.rules[idx])
            matches[idx] += match_objects(objects, truth.objects_of(idx))
    ious = dict(zip(names, class_ious(confusions).tolist(), strict=True))
    return Scores(ious, {names[idx]: matches[idx] for idx in counted if matches[idx].any()})


def _score_regions(example: ClassExample, classes: Classes) -> Scores:
    """Return the IoU over folds of the regions of one image. No superpixel that touches a fold is fitted."""
    (labels, _, truth), n_classes = example.load_maps(), len(classes.names)
    fold_of, confusions = np.full(truth.objects.max() + 1, -1, np.int8), np.zeros((n_classes, n_classes))
    for idx in range(n_classes):
        objects = np.unique(truth.objects[truth.classes == idx])
        fold_of[objects] = np.arange(len(objects)) % _N_FOLDS
    for fold in range(fold_of.max() + 1):
        of_fold = np.where(fold_of[truth.objects] == fold, truth.classes, VOID)
        tested = count_classes(labels, of_fold, n_classes)
        is_tested = tested.any(axis=1)
        if example.counts[~is_tested].any():
            forest = fit_forest(example.features[~is_tested], example.counts[~is_tested])
            confusions += count_confusions(forest.predict(example.features[is_tested]), tested[is_tested])
    return Scores(dict(zip(classes.names, class_ious(confusions).tolist(), strict=True)), {})


def _report(scores: Scores, subject: str) -> None:
    ious = ", ".join(f"{name} {iou:.3f}" for name, iou in scores.ious.items() if not math.isnan(iou))
    logger.log(RESULT, "IoU on %s that trained neither the classifier nor the model: %s", subject, ious)
    for name, matches in scores.matches.items():
        text = "count of %s on the same images: %d predicted, %d annotated, F1 %.3f"
        logger.log(RESULT, text, name, *matches[1:], f1_score(matches))
        if f1_score(matches) < _MIN_USEFUL_F1:
            logger.warning(
                "%s: few predicted objects match annotated ones; use areas instead of counts", name
            )
