"""Compare models with the label maps of other software, at the same number of superpixels in each image."""

import hashlib
import warnings
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib import colormaps
from PIL import Image
from scipy.ndimage import find_objects

from lib.checkpoints.weights import file_sha256
from lib.datasets.base import FileDataset, SegmentedImage, printable_name
from lib.evaluation.methods import Run, Setting, is_stored
from lib.files.ground_truth.label_maps import read_label_map
from lib.files.images import are_as_stored, lay_over, read_upright
from lib.files.pairing.kinds import IMAGE_WORDS
from lib.files.pairing.listing import list_below
from lib.files.reading import named_errors
from lib.files.text import read_lines
from lib.pipeline.regions.connectivity import find_components
from lib.runtime.errors import InputError, size_text
from lib.runtime.signals import stop_flag

# If an image has several files, the first of these formats is read, because a PNG file may be an overlay.
SUFFIXES = (".csv", ".npy", ".png")
_CSV_ENDING = "_img"  # SpixelFCN and AINet add it to the name of the image.

# Superpixels without enforced connectivity have at least this fraction of the pixels in their largest parts.
_MIN_CONNECTED = 0.4
_FULL_8_BITS = range(250, 257)  # labels; they may count from 1, and some colormaps repeat a few colors
_MAX_COLORS = 256  # of a colormap
_MAX_EXTENT = 6  # of a superpixel in several parts, in widths of a typical superpixel
_MAX_COPIED = 0.5  # A file with a larger fraction of the gray values of its image is an overlay.
_MAX_BLACK = 8  # Darker pixels do not count, because the label 0 on a black background is not a copy.
_NEEDS_LABELS = "`compare` needs label maps with one value for each superpixel, such as 16-bit PNG files"


class LabelFolder:
    """Label maps that other software computed for some or all images of one dataset.

    A file is named like its image, and may be in a subfolder. If images share their names, as the frames of
    videos do, the subfolders must tell them apart: `<video>/00000.png`. The labels are evaluated as they are,
    and each distinct value counts as one superpixel.

    Raises `InputError` if a file is damaged, or holds no superpixels. All files are checked at once, so that
    no score of a wrong folder is ever stored.

    Attributes
    ----------
    dataset : FileDataset
        The images that have a label map. It is empty if the folder belongs to another dataset.
    """

    pos_scales = (None,)
    is_thread_safe = True

    def __init__(self, name: str, folder: Path, dataset: FileDataset) -> None:
        self.name = name
        found = _find_label_files(folder, dataset)
        self._is_as_stored = are_as_stored(found, lambda image: read_label_map(found[image], is_named=True))
        self.dataset = dataset.subset(
            [idx for idx, image in enumerate(dataset.image_files) if image in found]
        )
        self._files = {printable_name(dataset.name_of(image)): (image, file) for image, file in found.items()}
        checksum = hashlib.sha256("".join(map(file_sha256, found.values())).encode()).hexdigest()
        self.description = {"labels": folder.resolve().name, "images": len(found), "sha256": checksum}
        self.description["names_sha256"] = hashlib.sha256("\n".join(self._files).encode()).hexdigest()
        self.counts: dict[str, int] = {}  # the number of superpixels, by the name of the image
        for files in zip(self.dataset.image_files, self.dataset.label_files, strict=True):
            stop_flag.raise_if_set()
            image = self.dataset.read(*files)
            reject_overlay(found[files[0]], image.image_rgb)
            labels = self.read(image)
            check_superpixels(labels, found[files[0]])
            self.counts[printable_name(image.name)] = int(labels.max()) + 1

    def __contains__(self, image: SegmentedImage) -> bool:
        return image.name in self.counts

    def read(self, image: SegmentedImage) -> np.ndarray:
        """Return the labels of an image, (H, W) int32, numbered from 0 without gaps."""
        (image_file, file), shape = self._files[printable_name(image.name)], image.image_rgb.shape[:2]
        if file.suffix.lower() == ".csv":
            labels = _read_csv(file)
        else:
            labels = lay_over(image_file, read_label_map(file, shape), file, is_as_stored=self._is_as_stored)
            labels = np.ma.getdata(labels)
        if labels.shape != shape:
            text = f"has labels for {size_text(labels.shape)} pixels, but the image has {size_text(shape)}"
            raise InputError(f"{file} {text}")
        return np.unique(labels, return_inverse=True)[1].reshape(shape).astype(np.int32)

    def segment(self, image: SegmentedImage, settings: Sequence[Setting]) -> list[np.ndarray]:
        return [self.read(image)] * len(settings)


def list_runs_at_counts(folder: Any, models: Sequence[Any]) -> list[Run]:
    """List the run of a label folder or a published network, and one at the same counts for each model."""
    runs: list[Run] = [(folder, Setting(None))]
    for model in models:
        runs += [(_AtSameCount(model, folder), Setting(None, scale)) for scale in model.pos_scales]
    return runs


class _AtSameCount:
    """Model that is asked for as many superpixels as a folder of label maps has for each image."""

    is_thread_safe = True

    def __init__(self, model: Any, folder: Any) -> None:
        self.name, self.is_stored = f"{model.name}@{folder.name}", is_stored(model)
        self.pos_scales, self.description = model.pos_scales, model.description
        self._model, self._folder = model, folder

    def segment(self, image: SegmentedImage, settings: Sequence[Setting]) -> list[np.ndarray]:
        n_spixels = self._folder.counts[image.name]
        return self._model.segment(image, [Setting(n_spixels, pos_scale) for _, pos_scale in settings])

    def read_scores(self, part: str, setting: Setting) -> list[dict[str, Any]]:
        return self._model.read_scores(part, setting)


def _find_label_files(folder: Path, dataset: FileDataset) -> dict[Path, Path]:
    """Return the label map of each image that has one; raise `InputError` if the assignment is ambiguous."""
    files_by_stem = defaultdict(list)
    for file in list_below(folder):
        if file.suffix.lower() in SUFFIXES:
            files_by_stem[file.stem].append(file)
    stems = {image.stem for image in dataset.image_files}
    for stem in stems:
        if stem + _CSV_ENDING not in stems:
            files_by_stem[stem] += [
                each for each in files_by_stem[stem + _CSV_ENDING] if each.suffix == ".csv"
            ]
    images_by_file: dict[Path, Path] = {}
    for image in dataset.image_files:
        required = {
            part for part in dataset.name_of(image).split("/")[:-1] if part.lower() not in IMAGE_WORDS
        }
        ranks = {}
        for file in files_by_stem[image.stem]:
            subfolders = set(file.relative_to(folder).parent.parts)
            # The file of another video or split has the same name, but is in a folder that the image lacks.
            if required <= subfolders or subfolders <= set(image.parts):
                ranks[file] = -len(subfolders & set(image.parts)), SUFFIXES.index(file.suffix.lower())
        best = [file for file, rank in ranks.items() if rank == min(ranks.values())]
        if len(best) > 1:
            raise InputError(f"{best[0]} and {best[1]} both match {image.name}; give the folder of only one")
        if best and images_by_file.setdefault(best[0], image) != image:
            names = " and ".join(dataset.name_of(each) for each in (images_by_file[best[0]], image))
            raise InputError(f"{best[0]} matches both {names}; put the label maps into such subfolders")
    return {image: file for file, image in images_by_file.items()}


def reject_overlay(file: Path, image_rgb: np.ndarray) -> None:
    """Raise `InputError` if a PNG file shows its image, in color or in gray, with lines drawn over it."""
    if file.suffix.lower() != ".png":
        return
    with named_errors(file, "label map"), Image.open(file) as stored:
        if stored.mode.startswith("I") or sorted(stored.size) != sorted(image_rgb.shape[:2]):
            return  # These are labels of more than 8 bits, or of another image.
        pixels = read_upright(file, stored, "L").astype(np.int16)
    gray = np.asarray(Image.fromarray(image_rgb).convert("L"))
    is_lit = gray > _MAX_BLACK
    if pixels.shape == gray.shape and is_lit.any():
        is_copied = np.abs(pixels - gray)[is_lit] <= 1  # A conversion from floats may round down.
        if is_copied.mean() > _MAX_COPIED:
            raise InputError(f"{file} is an overlay of the image; {_NEEDS_LABELS}")


def check_superpixels(labels: np.ndarray, file: Path) -> None:
    """Raise `InputError` if the labels (H, W) of a file cannot be superpixels."""
    _reject_colormap(file)
    if problem := _find_problem(np.unique(labels, return_inverse=True)[1].reshape(labels.shape)):
        raise InputError(f"{file} holds no superpixels: {problem}; {_NEEDS_LABELS}")


def _reject_colormap(file: Path) -> None:
    """Raise `InputError` if a PNG file has the colors that a colormap gives to more labels than colors."""
    if file.suffix.lower() != ".png":
        return
    with named_errors(file, "label map"), Image.open(file) as stored:
        counted = stored.convert("RGB").getcolors(_MAX_COLORS) if stored.mode in ("RGB", "RGBA") else None
    colors: set = {color for _, color in counted or ()}
    for name in colormaps if colors else ():
        if colors <= _draw_labels(name, _MAX_COLORS + 1) and any(
            colors == _draw_labels(name, n_labels) for n_labels in range(len(colors) + 1, _MAX_COLORS + 2)
        ):
            text = f"has the {len(colors)} colors of a colormap, which gives several labels the same color"
            raise InputError(f"{file} {text}; {_NEEDS_LABELS}")


@cache
def _draw_labels(colormap: str, n_labels: int) -> set[tuple[int, ...]]:
    """Return the colors that `matplotlib.pyplot.imsave` gives to consecutive labels."""
    return set(map(tuple, colormaps[colormap](np.linspace(0, 1, n_labels), bytes=True)[:, :3].tolist()))


def _find_problem(labels: np.ndarray) -> str:
    """Say why labels (H, W), numbered from 0 without gaps, are not superpixels, or return an empty text."""
    _, sizes, owners = find_components(labels)
    largest = np.zeros(labels.max() + 1)
    np.maximum.at(largest, owners, sizes)
    if len(largest) in _FULL_8_BITS:
        # The last label of a clipped map covers the rest of the image, and so do the lines of an overlay.
        if largest[-1] > max(10 * largest[:-1].mean(), largest[:-1].max()):
            return "its last label is very large, as in an overlay or after clipping to 8 bits"
        n_large_parts = np.bincount(owners, sizes > np.median(largest) / 4)
        extents = [max(side.stop - side.start for side in box) for box in find_objects(labels + 1)]
        if np.any((n_large_parts > 1) & (extents > _MAX_EXTENT * np.sqrt(labels.size / len(largest)))):
            return "its labels recur far apart, as in an overlay or after an overflow of 8 bits"
    if largest.sum() < _MIN_CONNECTED * labels.size:
        return "its labels are scattered over the image, as in an overlay"
    return ""


def _read_csv(file: Path) -> np.ndarray:
    """Read labels in the format of the benchmark of Stutz et al.: one line per row, separated by commas."""
    with named_errors(file, "label map"), warnings.catch_warnings(action="ignore"):
        labels = np.loadtxt(read_lines(file), delimiter=",", ndmin=2)  # An empty file only warns.
        if not np.array_equal(labels, np.round(labels)):
            raise InputError("has non-integer labels; save the label map with integers")
    return labels
