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

from lib.classification.classes import Classes, Truth
from lib.classification.features import FeatureReader
from lib.classification.forest import count_classes, count_confusions, fit_forest, predict_out_of_bag
from lib.classification.objects import (
    PROMINENCES,
    SPECK_FRACTION,
    CountingRule,
    choose_prominence,
    find_objects,
    match_objects,
)
from lib.postprocessing.connectivity import OUTSIDE
from lib.runtime.defaults import VOID
from lib.runtime.notices import hides_progress

logger = logging.getLogger(__name__)

_N_TUNING_IMAGES, _TUNING_RADIUS = 16, 1024  # These limit the images and pixels that tune the splitting.
_MIN_WON_FRACTION = 0.15  # of the pixels of a class, in superpixels that it fills most
_MIN_SPARSE_VOID = 0.15  # fraction of an image; the void bands around complete objects cover less


@dataclass(eq=False)
class Example:
    """The superpixels of an annotated image."""

    features: np.ndarray  # (S, F)
    counts: np.ndarray  # (S, n_classes): pixels of each class, without void pixels
    areas: list[np.ndarray]  # for each class, the pixels in each annotated object
    is_sparse: bool  # True if its labels are islands among void pixels
    _maps: bytes  # compressed, so that a large dataset fits into memory
    trials: dict[int, np.ndarray] | None = None  # for each class, `match_objects` at all `PROMINENCES`

    def load_maps(self) -> tuple[np.ndarray, np.ndarray, Truth]:
        """Return the label map of the superpixels, the boundary map, and the ground truth."""
        return pickle.loads(zlib.decompress(self._maps))


class Classifier(NamedTuple):
    """Predicts the classes of superpixels, and turns each class into objects."""

    forest: Any
    rules: dict[int, CountingRule]  # by the index of each class but the background


@dataclass(frozen=True)
class Fitter:
    """The settings with which all folds fit their `Classifier`."""

    classes: Classes
    is_sparse: bool  # Strokes and sample polygons tell nothing about objects.
    min_object_area: float | None = None

    def __call__(self, examples: Sequence[Example]) -> Classifier:
        """Fit a classifier. The first call stores `Example.trials`, which calls for subsets reuse."""
        features = np.concatenate([each.features for each in examples])
        counts = np.concatenate([each.counts for each in examples])
        separated = [] if self.is_sparse else self.classes.with_instances
        needs_trials = bool(separated) and not any(each.trials for each in examples)
        forest, rules = fit_forest(features, counts, out_of_bag=needs_trials), {}
        for idx in self.classes.foreground:
            areas = np.concatenate([each.areas[idx] for each in examples])
            min_area = 0 if self.is_sparse or not areas.size else SPECK_FRACTION * float(np.median(areas))
            rules[idx] = CountingRule(
                min_area=min_area if self.min_object_area is None else self.min_object_area
            )
        if needs_trials:
            ends = np.cumsum([len(each.counts) for each in examples])
            predictions = np.split(predict_out_of_bag(forest, features, counts), ends)
            annotated = [idx for idx, each in enumerate(examples) if each.counts[:, separated].any()]
            for idx in annotated[:: len(annotated) // _N_TUNING_IMAGES + 1]:
                examples[idx].trials = {
                    each: _try_splits(examples[idx], predictions[idx], each, rules[each])
                    for each in separated
                }
        for idx in separated:
            if trials := [each.trials[idx] for each in examples if each.trials]:
                rules[idx] = rules[idx]._replace(prominence=choose_prominence(np.sum(trials, axis=0)))
        return Classifier(forest, rules)


def read_examples(reader: FeatureReader, classes: Classes) -> list[Example]:
    """Segment and describe the annotated images."""
    dataset, n_classes, examples = classes.dataset, len(classes.names), []
    for idx in tqdm(range(len(dataset)), "annotated", unit="image", disable=hides_progress()):
        image = reader(dataset.image_files[idx], dataset.extras[idx] if dataset.extras else None)
        labels, truth = image.regions.labels, classes.read(idx)
        is_unlabeled = (truth.classes == VOID) & (labels != OUTSIDE)
        truth.classes[labels == OUTSIDE] = VOID
        outlines = find_boundaries(truth.classes) & np.isin(truth.classes, classes.foreground)
        ends_in_void = 2 * np.sum(outlines & find_boundaries(is_unlabeled)) > outlines.sum()
        is_sparse = ends_in_void and is_unlabeled.sum() > _MIN_SPARSE_VOID * image.regions.sizes.sum()
        sizes = (np.bincount(truth.objects[truth.classes == each]) for each in range(n_classes))
        maps = pickle.dumps((labels, image.boundaries, truth))
        counts, areas = count_classes(labels, truth.classes, n_classes), [each[each > 0] for each in sizes]
        examples.append(Example(image.features, counts, areas, bool(is_sparse), zlib.compress(maps, 1)))
    return examples


def report_classes(classes: Classes, examples: Sequence[Example]) -> None:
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
                "the class %s wins almost no superpixel in its annotated images; lower `spixel_size`, or "
                "give `ignore_label` 0 if the pixels around it are unlabeled"
            )
            logger.warning(text, name)


def _try_splits(example: Example, predicted: np.ndarray, idx: int, rule: CountingRule) -> np.ndarray:
    """Return `match_objects` for one class and all `PROMINENCES`, around its median annotated pixel."""
    labels, boundaries, truth = example.load_maps()
    pixels = np.flatnonzero(truth.classes == idx)
    center = np.unravel_index(pixels[len(pixels) // 2] if pixels.size else 0, labels.shape)
    part = tuple(slice(max(0, each - _TUNING_RADIUS), each + _TUNING_RADIUS) for each in center)
    mask, annotated = np.append(predicted == idx, False)[labels[part]], truth.objects_of(idx)[part]
    found = (find_objects(mask, boundaries[part], rule._replace(prominence=each))[0] for each in PROMINENCES)
    return np.array([match_objects(objects, annotated) for objects in found])
