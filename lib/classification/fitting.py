"""Fit a classifier on the superpixels of annotated images, evaluate it, and apply it to image files."""

import logging
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
from tqdm import tqdm

from lib.classification.classes import Classes, find_classes
from lib.classification.forest import (
    Example,
    class_ious,
    count_classes,
    count_confusions,
    cross_validate,
    describe,
    fit_classifier,
)
from lib.classification.outputs import measure_classes, write_class_mask, write_table
from lib.datasets.folder import FolderDataset
from lib.datasets.provenance import find_trained_images
from lib.datasets.sources import Sources, read_inputs
from lib.datasets.splits import TEST, find_splits
from lib.files.images import ImageReader, read_image_shape
from lib.files.weights import file_sha256
from lib.inference.jobs import ImageJob
from lib.postprocessing.connectivity import OUTSIDE
from lib.runtime.errors import InputError, RunError
from lib.runtime.memory import check_memory
from lib.runtime.notices import RESULT, hides_progress
from lib.runtime.signals import stop_flag
from lib.segmenter import Segmenter
from lib.superpixels import Superpixels

logger = logging.getLogger(__name__)

_BYTES_PER_PIXEL = 800  # peak memory, most of it for the statistics of the learned features


@dataclass(frozen=True)
class Describer:
    """Segment image files, and return their superpixels with the input of the classifier."""

    segmenter: Segmenter
    spixel_size: float
    reader: ImageReader

    def __call__(self, file: Path, extra: Any = None) -> tuple[Superpixels, np.ndarray]:
        check_memory(_BYTES_PER_PIXEL * math.prod(read_image_shape(file)), f"classifying {file}", "split it")
        with stop_flag.raises_at_once():
            inputs = read_inputs(Sources(file, self.reader, extra=extra))
            image, picture = inputs.image, replace(self.segmenter.prepare(inputs), mask=inputs.valid)
            has_network = self.segmenter.model.n_learned_features > 0
            regions = self.segmenter(picture, spixel_size=self.spixel_size, with_features=has_network)
            # Each image has its own scaling, but absolute intensities often define a class.
            channels = [picture.rgb, np.broadcast_to(image.colors, picture.rgb.shape)]
            return regions, describe(
                regions, channels if picture.extra is None else [*channels, picture.extra]
            )


def fit_and_evaluate(
    describer: Any, dataset: FolderDataset, checkpoint: Path | str
) -> tuple[Any, Classes, dict[str, float]]:
    """Fit a classifier on all images outside the test split; return it, its classes, and the IoU of each.

    The IoU covers only images that trained neither the classifier nor the `checkpoint`. These are the test
    split, or else folds of the other images. The frames of a video, and copies of an image, stay together.
    """
    classes = find_classes(dataset)
    if len(classes.names) < 2:
        raise InputError(f"{dataset.root}: the ground truth needs two classes or more", parameter="data_root")
    examples = _read_examples(describer, dataset, classes)
    is_test = np.array(find_splits(dataset)) == TEST
    is_fitted = ~is_test | is_test.all()
    fitted = list(compress(examples, is_fitted))
    classifier = fit_classifier(fitted)
    logger.info("fitted on %d images, with the classes %s", len(fitted), ", ".join(classes.names))

    sources = dataset.groups if dataset.has_videos else map(file_sha256, dataset.image_files)
    _, scenes = np.unique([str(source) for source in sources], return_inverse=True)
    is_unseen = ~np.isin(scenes, scenes[find_trained_images(checkpoint, dataset)])
    is_scored = is_unseen & ~np.isin(scenes, scenes[is_fitted])
    if is_scored.any():
        kind, confusions = "test", count_confusions(classifier, list(compress(examples, is_scored)))
    elif is_unseen.any() and len(set(scenes[is_fitted])) > 1:
        is_scored = is_unseen & is_fitted
        kind, confusions = "cross-validated", cross_validate(fitted, scenes[is_fitted], scenes[is_scored])
    else:
        logger.log(RESULT, "no IoU, because no annotated image can be held out; annotate more images")
        return classifier, classes, {}
    ious = dict(zip(classes.names, class_ious(confusions).tolist(), strict=True))
    scores = ", ".join(f"{name} {iou:.3f}" for name, iou in ious.items() if not math.isnan(iou))
    text = "IoU on %d %s images that trained neither the classifier nor the model: %s"
    logger.log(RESULT, text, is_scored.sum(), kind, scores)
    return classifier, classes, ious


def _read_examples(describer: Any, dataset: FolderDataset, classes: Classes) -> list[Example]:
    examples = []
    for idx, file in enumerate(
        tqdm(dataset.image_files, "annotated", unit="image", disable=hides_progress())
    ):
        regions, features = describer(file, dataset.extras[idx] if dataset.extras else None)
        truth = classes.index_map(dataset.read(file, dataset.label_files[idx]), idx)
        examples.append(Example(features, count_classes(regions, truth, len(classes.names))))
    return examples


def classify_images(
    describer: Describer, classifier: Any, classes: Classes, jobs: Sequence[ImageJob], table: Path
) -> None:
    """Write the mask and the overlay of each image, and the table. An unreadable image is skipped."""
    root, rows, n_failed = os.path.commonpath([job.image.absolute().parent for job in jobs]), [], 0
    for job in tqdm(jobs, "classifying", unit="image", disable=hides_progress()):
        try:
            regions, features = describer(job.image, job.extra)
            indices = np.append(classifier.predict(features), OUTSIDE)[regions.labels]
            rows += measure_classes(
                indices, classes, job.image, Path(os.path.relpath(job.image, root)).as_posix()
            )
        except InputError as error:
            logger.error("%s", error if str(job.image) in str(error) else f"{job.image}: {error}")
            n_failed += 1
            continue
        assert job.files.labels is not None
        job.overlay.parent.mkdir(parents=True, exist_ok=True)
        job.files.labels.parent.mkdir(parents=True, exist_ok=True)
        write_class_mask(indices, classes, regions.image_rgb, job.image, job.overlay, job.files.labels)
    if rows:
        write_table(rows, table)
        logger.log(
            RESULT,
            "%d images classified; masks, overlays and %s are in %s",
            len(jobs) - n_failed,
            table.name,
            table.parent,
        )
    if n_failed:
        raise RunError(f"{n_failed} of the images failed")
