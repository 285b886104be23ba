"""Fit the forest and the rules for counting objects on the superpixels of annotated images."""

import logging
import pickle
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from skimage.segmentation import find_boundaries
from tqdm import tqdm

from lib.apps.classification.classes import Classes, Truth
from lib.apps.classification.features import DescribedImage, FeatureReader
from lib.apps.classification.forest import (
    count_classes,
    count_confusions,
    fit_forest,
    predict_out_of_bag,
)
from lib.apps.classification.objects import (
    PROMINENCES,
    SPECK_FRACTION,
    CountingRule,
    choose_prominence,
    find_objects,
    match_objects,
)
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.runtime.defaults import VOID
from lib.runtime.notices import hides_progress

logger = logging.getLogger(__name__)

# Each fold tunes the splitting on at most this many crops, and on about this many pixels in all.
_N_TUNING_CROPS, _N_TUNING_PIXELS = 16, 16_000_000
_TUNING_RADIUS = 1024  # half the side of a crop, in pixels
_MIN_WON_FRACTION = 0.15  # of the pixels of a class, in superpixels that it fills most
_MIN_SPARSE_VOID = 0.15  # fraction of an image; the void bands around complete objects cover less


@dataclass(frozen=True, eq=False)
class ClassExample:
    """The superpixels of an annotated image."""

    features: np.ndarray  # (S, F)
    counts: np.ndarray  # (S, n_classes): pixels of each class, without void pixels
    areas: list[np.ndarray]  # for each class, the pixels in each annotated object
    is_sparse: bool  # True if its labels are islands among void pixels
    _maps: bytes  # compressed, so that a large dataset fits into memory

    def load_maps(self) -> tuple[np.ndarray, np.ndarray, Truth]:
        """Return the label map of the superpixels, the boundary map, and the ground truth."""
        return pickle.loads(zlib.decompress(self._maps))


class Classifier(NamedTuple):
    """Predicts the classes of superpixels, and turns each class into objects."""

    forest: Any
    rules: dict[int, CountingRule]  # by the index of each class but the background


def fit_classifier(
    examples: Sequence[ClassExample], classes: Classes, *, is_sparse: bool, min_object_area: float | None
) -> Classifier:
    """Fit the forest, and choose the counting rules on its out-of-bag predictions.

    If the ground truth `is_sparse`, as strokes and sample polygons are, it tells nothing about objects.
    """
    features = np.concatenate([each.features for each in examples])
    counts = np.concatenate([each.counts for each in examples])
    separated = [] if is_sparse else classes.with_instances
    forest, rules = fit_forest(features, counts, out_of_bag=bool(separated)), {}
    for idx in classes.foreground:
        areas = np.concatenate([each.areas[idx] for each in examples])
        speck_area = 0 if is_sparse or not areas.size else SPECK_FRACTION * float(np.median(areas))
        rules[idx] = CountingRule(min_area=speck_area if min_object_area is None else min_object_area)
    if separated:
        ends = np.cumsum([len(each.counts) for each in examples])
        predictions = np.split(predict_out_of_bag(forest, features, counts), ends)
        for idx in separated:
            rules[idx] = _tune_splitting(examples, predictions, idx, rules[idx])
    return Classifier(forest, rules)


def read_examples(reader: FeatureReader, classes: Classes) -> list[ClassExample]:
    """Segment and describe the annotated images."""
    files, extras = classes.dataset.image_files, classes.dataset.extras
    with reader.open_threads(files) as mapper:
        images = mapper(lambda idx: reader(files[idx], extras[idx] if extras else None), range(len(files)))
        watched = tqdm(images, "annotated", len(files), unit="image", disable=hides_progress())
        return [_make_example(image, classes.read(idx), classes) for idx, image in enumerate(watched)]


def _make_example(image: DescribedImage, truth: Truth, classes: Classes) -> ClassExample:
    labels, n_classes = image.labels, len(classes.names)
    truth.classes[labels == OUTSIDE] = VOID
    counts = count_classes(labels, truth.classes, n_classes)
    sizes = (np.bincount(truth.objects[truth.classes == each]) for each in range(n_classes))
    areas = [each[each > 0] for each in sizes]
    is_sparse = _is_sparse(truth, labels != OUTSIDE, classes.foreground)
    maps = zlib.compress(pickle.dumps((labels, image.boundaries, truth)), level=1)
    return ClassExample(image.features, counts, areas, is_sparse, maps)


def report_classes(classes: Classes, examples: Sequence[ClassExample]) -> None:
    """Log the pixels and objects of each class, and warn of those that the superpixels cannot represent."""
    confusions = np.sum(
        [count_confusions(each.counts.argmax(axis=1), each.counts) for each in examples], axis=0
    )
    for idx, name in enumerate(classes.names):
        n_pixels, n_objects = confusions[:, idx].sum(), sum(len(each.areas[idx]) for each in examples)
        noun = "objects" if idx in classes.foreground else "regions"
        logger.info("%s: %d pixels in %d %s are annotated", name, n_pixels, n_objects, noun)
        if confusions[idx, idx] <= _MIN_WON_FRACTION * n_pixels:
            text = (
                "%s wins almost no superpixel in its annotated images; lower `spixel_size`, or "
                "give `ignore_label` 0 if the pixels around it are unlabeled"
            )
            logger.warning(text, name)


def _is_sparse(truth: Truth, is_valid: np.ndarray, foreground: list[int]) -> bool:
    """Return True if much of an image is void, and most outlines of its objects end there."""
    is_unlabeled = (truth.classes == VOID) & is_valid
    outlines = find_boundaries(truth.classes) & np.isin(truth.classes, foreground)
    ends_in_void = 2 * np.sum(outlines & find_boundaries(is_unlabeled)) > outlines.sum()
    return bool(ends_in_void and is_unlabeled.sum() > _MIN_SPARSE_VOID * is_valid.sum())


def _tune_splitting(
    examples: Sequence[ClassExample], predictions: Sequence[np.ndarray], class_idx: int, rule: CountingRule
) -> CountingRule:
    """Return the rule with the best prominence for a class, measured on evenly spaced examples."""
    annotated = [idx for idx, each in enumerate(examples) if each.counts[:, class_idx].any()]
    if not annotated:
        return rule
    n_pixels = sum(min(examples[idx].counts.sum(), (2 * _TUNING_RADIUS) ** 2) for idx in annotated)
    step = max(len(annotated) // _N_TUNING_CROPS, n_pixels // _N_TUNING_PIXELS) + 1
    matches = [_try_splits(examples[idx], predictions[idx], class_idx, rule) for idx in annotated[::step]]
    return rule._replace(prominence=choose_prominence(np.sum(matches, axis=0)))


def _try_splits(example: ClassExample, predicted: np.ndarray, idx: int, rule: CountingRule) -> np.ndarray:
    """Return `match_objects` for one class and all `PROMINENCES`, around its median annotated pixel."""
    labels, boundaries, truth = example.load_maps()
    pixels = np.flatnonzero(truth.classes == idx)
    center = np.unravel_index(pixels[len(pixels) // 2], labels.shape)
    part = tuple(slice(max(0, each - _TUNING_RADIUS), each + _TUNING_RADIUS) for each in center)
    mask, annotated = look_up(predicted == idx, labels[part], False), truth.objects_of(idx)[part]
    found = (find_objects(mask, boundaries[part], rule._replace(prominence=each))[0] for each in PROMINENCES)
    return np.array([match_objects(objects, annotated) for objects in found])
