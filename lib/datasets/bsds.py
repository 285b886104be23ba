"""BSDS500: natural images with several ground truth segmentations each."""

from pathlib import Path

import numpy as np
from scipy.io import loadmat

from lib.datasets.base import FileDataset, SegmentedImage
from lib.files.ground_truth.label_maps import cast_labels
from lib.files.images import read_image
from lib.files.pairing.listing import list_visible
from lib.files.reading import named_errors
from lib.runtime.errors import InputError

# The possible parents of `images`, for each folder of the official download and for mirrors as the root.
_DATA_FOLDERS = ("BSDS500/data", "BSR/BSDS500/data", "data", "BSDS500", ".")
_TRUTH_FOLDERS = ("groundTruth", "ground_truth")


class BSDSDataset(FileDataset):
    """Splits of the Berkeley Segmentation Data Set 500, read lazily, each in the order of the file names.

    The dataset is from Arbelaez et al., "Contour Detection and Hierarchical Image Segmentation", TPAMI 2011.
    The splits have 200, 100 and 200 images in this tree, in which other files are ignored::

        <bsds_root>/BSDS500/data/images/{train,val,test}/<name>.jpg
        <bsds_root>/BSDS500/data/groundTruth/{train,val,test}/<name>.mat

    Mirrors of the dataset are read too. They omit the folders above `images`, and may name the annotations
    `ground_truth`. Raises `InputError` if the folder has another layout, or an image lacks its annotations.
    """

    benchmark = "BSDS500"

    def __init__(self, bsds_root: Path, *splits: str) -> None:
        self.image_files, self.label_files = [], []
        truth = find_ground_truth(bsds_root) or Path(bsds_root, _DATA_FOLDERS[0], _TRUTH_FOLDERS[0])
        images = truth.with_name("images")
        for split in splits:
            image_files = list_visible(images / split, "*.jpg")
            if not image_files:
                text = (
                    f"{bsds_root}: no *.jpg in {images / split}; give the folder that contains BSDS500, or "
                    "the folder with images and groundTruth or ground_truth"
                )
                raise InputError(text, parameter="bsds_root")
            label_files = [truth / split / f"{file.stem}.mat" for file in image_files]
            missing = [file for file in label_files if not file.is_file()]
            if missing:
                text = (
                    f"{bsds_root}: {len(missing)} images have no annotations; the first missing file is "
                    f"{missing[0]}"
                )
                raise InputError(text, parameter="bsds_root")
            self.image_files += image_files
            self.label_files += [[file] for file in label_files]

    def read(self, image_file: Path, label_files: list[Path]) -> SegmentedImage:
        (label_file,) = label_files
        with named_errors(label_file, "BSDS500 annotation file"):
            cells = loadmat(label_file, variable_names=["groundTruth"])["groundTruth"]
            annotations = [
                cast_labels(cell["Segmentation"].item(), np.int32, label_file) for cell in cells.flat
            ]
        return SegmentedImage(image_file.stem, read_image(image_file), annotations)


def find_ground_truth(root: Path) -> Path | None:
    """Return the folder with the .mat files of all BSDS500 splits, or None if `root` has another layout."""
    for data in _DATA_FOLDERS:
        for name in _TRUTH_FOLDERS:
            folder = Path(root, data, name)
            if folder.with_name("images").is_dir() and list_visible(folder, "*/*.mat"):
                return folder
    return None
