"""Find the masks that version 2.4 read differently, so that its scores of them cannot be compared."""

from pathlib import Path

import numpy as np
from scipy.ndimage import maximum_filter

from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.label_maps import VOC_VOID, LabelMapFile
from lib.files.ground_truth.legends import MAX_CLASSES
from lib.files.ground_truth.meaning import UNUSED_LABEL
from lib.files.images import read_image_shape, read_stored

_SIDE = 5  # pixels; a shade fills such a square, and the blends of an edge do not


def find_changed_mask(dataset: FolderDataset) -> Path | None:
    """Return a mask in which version 2.4 took 255 for void, or blends and shades for objects."""
    is_255_stated = dataset.decision.ignore_label == UNUSED_LABEL or VOC_VOID in (dataset.background or ())
    for image in dataset.image_files:
        for label in dataset.labels[image]:
            if not isinstance(label, LabelMapFile):
                continue
            labels = dataset.decision.read(label, read_image_shape(image), image).labels
            values = np.unique(np.ma.getdata(labels)).tolist()
            is_next_to_classes = len(values) > 2 and values[-1] == VOC_VOID and values[-2] < MAX_CLASSES
            if is_next_to_classes and VOC_VOID in np.ma.compressed(labels) and not is_255_stated:
                return label.file
            if _had_further_labels(label.file, values):
                return label.file
    return None


def _had_further_labels(file: Path, values: list[int]) -> bool:
    """Return True if a file with these labels has one to three blends per label, or is painted in shades."""
    if file.suffix.lower() == ".npy" or (stored := read_stored(file)).is_lossy:
        return False
    pixels = np.ma.getdata(stored.pixels)[..., :3]
    n_further = len(np.unique(pixels @ 256.0 ** np.arange(pixels.shape[2]))) - len(values)
    is_pure = (pixels == 0).all(axis=2) | (pixels == 255).all(axis=2)
    has_shades = values == [0, 255] and not stored.has_opacity and not maximum_filter(is_pure, _SIDE).all()
    return n_further >= len(values) and (n_further < 3 * len(values) or has_shades)
