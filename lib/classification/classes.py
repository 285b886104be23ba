"""Give each class of the ground truth the same identity in all images of a dataset."""

import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, UnidentifiedImageError
from scipy import ndimage
from skimage.measure import label as find_components

from lib.datasets.annotation_files import DrawnImage
from lib.datasets.base import SegmentedImage, renumber
from lib.datasets.folder import FolderDataset
from lib.datasets.label_maps import LabelMapFile
from lib.datasets.labels import Label
from lib.files.images import lay_over, read_stored
from lib.files.places import NUMBER
from lib.runtime.defaults import VOID

logger = logging.getLogger(__name__)

Key = int | str  # identifies a class: a value in a label map, a color such as "#ff0000", or a name
BACKGROUND, OBJECT = 0, "object"

_MAX_CLASSES = 64  # An image with more values shows instances.
_MAX_SCATTERED = 0.2  # fraction of the instances that may consist of several parts, as after an occlusion
_MIN_VARIANCE = 5**2  # of the mean colors of objects that differ in appearance, in squared gray levels


class Classes(NamedTuple):
    """The classes of a dataset, in the order of their values."""

    names: list[str]
    values: list[int]  # in a class mask
    of_labels: list[np.ndarray]  # For each image: the class index of each label, after `renumber`.

    def index_map(self, image: SegmentedImage, idx: int) -> np.ndarray:
        """Return the class index of each pixel of the image `idx`, (H, W); void pixels stay `VOID`."""
        return np.append(self.of_labels[idx], VOID)[renumber(image.annotations[0])]


def find_classes(dataset: FolderDataset) -> Classes:
    """Identify classes by their value in a label map, their color, or their name in an annotation file.

    Instance masks, and objects without a name, give the classes "background" and "object".
    """
    keys, segments = [], []
    for file, label_files in zip(dataset.image_files, dataset.label_files, strict=True):
        image, labels = dataset.read(file, label_files), dataset.labels[file]
        keys.append(_read_keys(labels, image.annotations[0], file))
        if isinstance(labels[0], LabelMapFile):
            segments.append(_describe_segments(image, keys[-1]))
    if _are_instances(segments):
        logger.info("the label maps give each object its own value, so all objects form one class")
        instances = {key for of_image in segments for key in of_image} - {BACKGROUND}
        keys = [[OBJECT if key in instances else key for key in of_image] for of_image in keys]

    found = {key for of_image in keys for key in of_image}
    numbers, texts = (sorted(key for key in found if isinstance(key, kind)) for kind in (int, str))
    first_free = int(max(numbers, default=0)) + 1
    values = [*map(int, numbers), *range(first_free, first_free + len(texts))]
    names = [*(f"class {key}" if key != BACKGROUND else "background" for key in numbers), *map(str, texts)]
    order = [*numbers, *texts]
    return Classes(names, values, [np.array([order.index(key) for key in each], int) for each in keys])


def _read_keys(labels: Sequence[Label], annotation: np.ndarray, image: Path) -> list[Key]:
    """Return the key of each label that occurs in the first annotation of an image, in ascending order."""
    first, size = labels[0], (annotation.shape[0], annotation.shape[1])
    present = np.unique(annotation[annotation != VOID]).tolist()
    if all(isinstance(label, DrawnImage) for label in labels):
        names = np.full(size, OBJECT, object)
        for label in labels:
            objects, categories = label.read_objects(size)  # type: ignore[union-attr]
            np.copyto(names, np.array(categories, object)[np.ma.filled(objects, 0)], where=objects > 0)
        pixels = ndimage.minimum_position(annotation, annotation, present)  # one pixel of each label
        return [
            (names[at] or OBJECT) if number else BACKGROUND
            for number, at in zip(present, pixels, strict=True)
        ]
    if not isinstance(first, LabelMapFile) or (len(labels) > 1 and not NUMBER.search(first.file.stem)):
        return [OBJECT if number else BACKGROUND for number in present]  # polygons, or a mask per object
    # Colors, and values outside the usual range, are numbered image by image, so they are read again.
    values = np.atleast_3d(np.ma.getdata(first.read(size, image)))
    if _has_colors(first.file):
        stored = np.ma.getdata(read_stored(first.file).pixels)
        is_opaque = (stored[..., 3:] > 0).all(axis=2, keepdims=True)
        values = lay_over(image, stored[..., :3] * is_opaque, first.file)
    medians = [ndimage.median(plane, annotation, present) for plane in np.moveaxis(values, 2, 0)]
    colors = np.transpose(medians).astype(int).tolist() if present else []
    return [each[0] if len(set(each)) == 1 else "#{:02x}{:02x}{:02x}".format(*each) for each in colors]


def _has_colors(file: Path) -> bool:
    """Return True if a label map stores colors, and not numbers, palette indices or a lossy mask."""
    with suppress(UnidentifiedImageError), Image.open(file) as opened:
        return opened.mode in ("RGB", "RGBA") and not read_stored(file).is_lossy
    return False


def _describe_segments(image: SegmentedImage, keys: Sequence[Key]) -> dict[Key, tuple[bool, np.ndarray]]:
    """Return for each key whether its pixels are scattered over several parts, and their mean color."""
    labels, described = renumber(image.annotations[0]), {}
    for number, (key, box) in enumerate(zip(keys, ndimage.find_objects(labels + 1), strict=True)):
        is_inside = labels[box] == number
        parts = np.bincount(find_components(is_inside)[is_inside])
        described[key] = parts.max() < 0.9 * parts.sum(), image.image_rgb[box][is_inside].mean(axis=0)
    return described


def _are_instances(images: Sequence[dict[Key, tuple[bool, np.ndarray]]]) -> bool:
    """Return True if each value marks one object on a background, and says nothing about its appearance."""
    by_key = defaultdict(list)
    for segments in images:
        for key in segments.keys() - {BACKGROUND}:
            by_key[key].append(segments[key])
    if max(map(len, images), default=0) > _MAX_CLASSES:
        return True
    if len(by_key) < 2 or not any(BACKGROUND in segments for segments in images):
        return False
    if np.mean([is_scattered for each in by_key.values() for is_scattered, _ in each]) > _MAX_SCATTERED:
        return False
    groups = [np.array([color for _, color in each]) for each in by_key.values()]
    n_repeats = sum(len(colors) - 1 for colors in groups)
    if n_repeats == 0:  # No value occurs in two images.
        return len(groups) > 3
    within = sum(np.square(colors - colors.mean(axis=0)).sum() for colors in groups) / n_repeats
    overall = np.concatenate(groups).var(axis=0, ddof=1).sum()
    return bool(within > overall / 4 or overall < _MIN_VARIANCE)
