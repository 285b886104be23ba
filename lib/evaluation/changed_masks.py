"""Find the masks that version 2.4 read differently, so that its scores of them cannot be compared."""

from pathlib import Path

import numpy as np

from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.label_maps import VOC_VOID, LabelMapFile
from lib.files.ground_truth.legends import MAX_CLASSES
from lib.files.ground_truth.meaning import UNUSED_LABEL
from lib.files.images import read_image_shape, read_stored


def find_changed_mask(dataset: FolderDataset) -> Path | None:
    """Return a mask in which version 2.4 took 255 for void, or a few blended values for objects."""
    is_255_stated = dataset.decision.ignore_label == UNUSED_LABEL or VOC_VOID in (dataset.background or ())
    for image in dataset.image_files:
        for label in dataset.labels[image]:
            if not isinstance(label, LabelMapFile):
                continue
            labels = dataset.decision.read(label, read_image_shape(image), image).labels
            *others, largest = np.unique(np.ma.getdata(labels)).tolist()
            has_white_object = largest == VOC_VOID and VOC_VOID in np.ma.compressed(labels)
            if has_white_object and len(others) > 1 and others[-1] < MAX_CLASSES and not is_255_stated:
                return label.file
            if _has_few_blends(label.file, n_labels=len(others) + 1):
                return label.file
    return None


def _has_few_blends(file: Path, n_labels: int) -> bool:
    """Return True if a file has further colors besides its labels, but fewer than three per label."""
    if file.suffix.lower() == ".npy" or (stored := read_stored(file)).is_lossy:
        return False
    colors = np.ma.getdata(stored.pixels) @ 256.0 ** np.arange(stored.pixels.shape[2])
    return n_labels <= len(np.unique(colors)) - n_labels < 3 * n_labels
