"""Recognize the train, val and test folders of a dataset, and select the images of each.

A split folder may be at any depth, as in `train/images/a.jpg` or `images/train/a.jpg`.
"""

import logging
import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from lib.datasets.base import FileDataset, hold_out
from lib.datasets.folder import FolderDataset
from lib.files.places import IMAGE_WORDS, PARTS
from lib.files.weights import file_sha256

logger = logging.getLogger(__name__)

TRAIN, VAL, TEST = "train", "val", "test"
UNSPLIT = ""  # The split of an image that is in no split folder.

# Each task uses the first of these splits that has images with ground truth.
FOR_TRAINING = (TRAIN, UNSPLIT, VAL, TEST)
FOR_TUNING = (VAL, TRAIN, UNSPLIT, TEST)
FOR_EVALUATION = (TEST, VAL, TRAIN, UNSPLIT)

# These words may accompany the name of a split, as in `test_set`. Other words make it a subject, as in
# `test_tubes`.
_GENERIC_WORDS = IMAGE_WORDS | {"data", "dataset", "set", "split"}


def find_splits(dataset: FolderDataset) -> list[str]:
    """Return the split of each image, which is named by the outermost split folder in its path.

    A folder that contains all images, such as the top folder of a zip file, counts only if no split folders
    are inside it. Without a val or test folder, `train` may be a class of vehicles, and divides nothing.
    """
    folders = [Path(name).parent for name in dataset.image_names]
    shared = Path(os.path.commonpath(folders))
    splits = [_first_split(folder.relative_to(shared)) for folder in folders]
    if VAL in splits or TEST in splits:
        return splits
    return [_first_split(shared)] * len(folders)


def choose_split(dataset: FolderDataset, preferred: Sequence[str]) -> str:
    """Return the first of the `preferred` splits that has images."""
    present = set(find_splits(dataset))
    return next(split for split in preferred if split in present)


def select_splits(dataset: FolderDataset, **splits_by_task: Collection[str]) -> list[FolderDataset]:
    """Return the images for each task, and log the choice if the dataset has split folders.

    For example, `training=[TRAIN], validation=[VAL]` returns two datasets.
    """
    splits = find_splits(dataset)
    subsets, clauses = [], []
    for task, wanted in splits_by_task.items():
        subsets.append(dataset.subset([idx for idx, split in enumerate(splits) if split in wanted]))
        names = [f"the {split} split" if split else "no split folder" for split in wanted if split in splits]
        clauses.append(f"{task} uses the {len(subsets[-1])} images in {' and '.join(names)}")
        if TEST in wanted and task != "evaluation":
            logger.warning("%s has only test images with ground truth, so %s uses them", dataset.root, task)
    n_skipped = len(dataset) - sum(map(len, subsets))
    if n_skipped:
        clauses.append(f"{n_skipped} other images are skipped")
        if TEST in splits and not any(TEST in wanted for wanted in splits_by_task.values()):
            clauses[-1] += ", including the test split"
    if any(splits):
        logger.info("%s: %s", dataset.root, "; ".join(clauses))
    return subsets


def separate(train_set: Any, val_set: Any, *, only_warns: bool = False) -> tuple[Any, Any]:
    """Return a training set and a validation set without a common image file, or a copy of one.

    Common images are not trained on. If that leaves nothing to train on, they are not validated on. Two equal
    sets are divided as by `hold_out`, and if that is impossible too, a warning says so.
    """
    if not isinstance(train_set, FileDataset) or not isinstance(val_set, FileDataset):
        return train_set, val_set
    only_train, only_val = _without(train_set, val_set), _without(val_set, train_set)
    n_common = len(train_set) - len(only_train)
    if n_common == 0:
        return train_set, val_set
    if len(only_train) == 0 and len(only_val) == 0:
        only_train, held_out = hold_out(train_set, "auto")
        divided = _without(only_train, held_out), held_out
    else:
        divided = (only_train, val_set) if len(only_train) else (train_set, only_val)
    if only_warns or len(divided[0]) == 0:
        logger.warning("%d images are trained and validated on, so the scores are optimistic", n_common)
        return train_set, val_set
    text = "%d images were given for both training and validation; now %d are trained on and %d validate"
    logger.warning(text, n_common, *map(len, divided))
    return divided


def _without(dataset: FileDataset, other: FileDataset) -> FileDataset:
    """Return the images whose files are not in the `other` dataset, under any name."""
    sizes = {file.stat().st_size for file in dataset.image_files}
    theirs = {file_sha256(file) for file in other.image_files if file.stat().st_size in sizes}
    is_shared = [bool(theirs) and file_sha256(file) in theirs for file in dataset.image_files]
    return dataset.subset([idx for idx in range(len(dataset)) if not is_shared[idx]])


def _first_split(path: Path) -> str:
    """Return the split of the first folder with a name such as `valid`, `train2017` or `TestImages`."""
    for folder in path.parts:
        words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", folder)}
        specific = [word for word in words - _GENERIC_WORDS if len(word) > 1]
        if len(specific) == 1 and specific[0] in PARTS:
            return PARTS[specific[0]]
    return UNSPLIT
