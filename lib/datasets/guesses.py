"""Guess from names and contents which split the images of a folder are in, and whether they form videos."""

import math
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from scipy.optimize import linear_sum_assignment
from skimage.measure import label, regionprops

from lib.datasets.samples import TEST, UNSPLIT, VAL, Sample
from lib.datasets.sources import Sources, read_inputs
from lib.files.ground_truth.labels import read_labels
from lib.files.images import ImageReader
from lib.files.pairing.kinds import IMAGE_WORDS, PARTS
from lib.runtime.errors import InputError

# These words may accompany the name of a split, as in `test_set`. Other words make it a subject, as in
# `test_tubes`.
_GENERIC_WORDS = IMAGE_WORDS | {"data", "dataset", "set", "split"}

_N_COMPARED = 10  # pairs of consecutive images
# Neighbouring video frames differ by at most this fraction of the difference between distant images. It is
# 0.1 to 0.4 for DAVIS, and 0.6 to 1.1 for BSDS500, NYUv2 and OSD.
_MAX_FRAME_DIFFERENCE = 0.5
# The edges of two frames of a still scene differ by less than the first number, of at most 2. Fundus
# images of different eyes have 0.35 to 0.5, so up to the second number, the annotations must agree too.
_STILL_EDGES, _SIMILAR_EDGES, _MAX_MOVED = 0.2, 0.7, 0.25
# From frame to frame, an object keeps its mean color within this many gray values in each channel, and its
# area within this factor.
_MAX_COLOR_CHANGE, _MAX_GROWTH = 20, 1.5
_N_OBJECTS = 12  # Only the largest objects of an image are compared.
_MAX_SPAN = 0.75  # of an object, as a fraction of the height or the width of the image


class Annotated(NamedTuple):
    """An image with its first annotation."""

    image_rgb: np.ndarray  # (H, W, 3), uint8
    labels: np.ndarray  # (H, W), int32


def read_annotated(sample: Sample, reader: ImageReader) -> Annotated:
    """Read a sample before the meaning of the ground truth is decided for its dataset."""
    picture = read_inputs(Sources(sample.image, reader)).to_picture()
    return Annotated(picture.array, read_labels(sample.labels, picture.shape, sample.image)[0])


def guess_splits(folders: Sequence[Path]) -> list[str]:
    """Return the split of the images in some folders, which the outermost split folder in each path names.

    A folder that contains all images, such as the top folder of a zip file, counts only if no split folders
    are inside it. Without a val or test folder, `train` may be a class of vehicles, and divides nothing.
    """
    shared = Path(os.path.commonpath(set(folders)))
    splits = {folder: _first_split(folder.relative_to(shared)) for folder in set(folders)}
    if {VAL, TEST}.isdisjoint(splits.values()):
        return [_first_split(shared)] * len(folders)
    return [splits[folder] for folder in folders]


def look_like_videos(sequences: Sequence[Sequence[Sample]], reader: ImageReader) -> bool:
    """Return True if images with consecutive numbers look alike, and show the same objects.

    Names alone cannot tell the frames of a video from the numbered images of a class. The background alone
    cannot tell a fixed camera from photographs of different objects on one table.
    """
    images = [(idx, sample) for idx, sequence in enumerate(sequences) for sample in sequence]
    starts = [idx for idx in range(len(images) - 1) if images[idx][0] == images[idx + 1][0]]
    near, far, are_still, are_replaced = 0.0, 0.0, [], []
    for start in starts[:: max(1, math.ceil(len(starts) / _N_COMPARED))]:
        with suppress(InputError):  # The error is reported when the image is used.
            indices = start, start + 1, start - len(images) // 2
            first, second, distant = (read_annotated(images[idx][1], reader) for idx in indices)
            near += np.abs(_shrink(first, 8) - _shrink(second, 8)).sum()
            far += np.abs(_shrink(first, 8) - _shrink(distant, 8)).sum()
            edge_change = _compare_edges(first, second)
            are_replaced.append(edge_change < _SIMILAR_EDGES and _have_other_objects(first, second))
            max_change = _SIMILAR_EDGES if _have_alike_masks(first, second) else _STILL_EDGES
            are_still.append(edge_change < max_change and not are_replaced[-1])
    if not are_still or np.mean(are_replaced) > 0.5:
        return False
    return bool(near <= _MAX_FRAME_DIFFERENCE * far or np.mean(are_still) > 0.5)


def _shrink(image: Annotated, side: int) -> np.ndarray:
    return np.asarray(Image.fromarray(image.image_rgb).resize((side, side)), np.float32)


def _compare_edges(first: Annotated, second: Annotated) -> float:
    """Return the difference between the coarse edges of two images, from 0 to 2, whatever their exposure."""
    if first.labels.shape != second.labels.shape:
        return 2
    small = (Image.fromarray(each.image_rgb).convert("F").resize((24, 24)) for each in (first, second))
    slopes = [np.array(np.gradient(np.asarray(each))) for each in small]
    edges, next_edges = (each / (np.abs(each).sum() + 1e-6) for each in slopes)
    return float(np.abs(edges - next_edges).sum())


def _have_alike_masks(first: Annotated, second: Annotated) -> bool:
    mask, other = first.labels > 0, second.labels > 0
    return mask.shape == other.shape and bool(np.sum(mask != other) <= _MAX_MOVED * np.sum(mask | other))


def _have_other_objects(first: Annotated, second: Annotated) -> bool:
    """Return True if most objects of two images have no counterpart of a similar area and color."""
    (areas, colors), (other_areas, other_colors) = _describe_objects(first), _describe_objects(second)
    is_similar = np.abs(np.log(areas[:, None] / other_areas)) < np.log(_MAX_GROWTH)
    is_similar &= np.abs(colors[:, None] - other_colors).max(axis=2) < _MAX_COLOR_CHANGE
    n_matched = is_similar[linear_sum_assignment(is_similar, maximize=True)].sum()
    return bool(2 * n_matched < min(is_similar.shape))


def _describe_objects(image: Annotated) -> tuple[np.ndarray, np.ndarray]:
    """Return the areas (N,) and colors (N, 3) of the largest segments, except for those of the backdrop."""
    segments = regionprops(label(image.labels.clip(0)), image.image_rgb)
    # A table or a wall may be annotated too. Unlike an object on it, it spans most of the image.
    objects = [each for each in segments if np.divide(each.image.shape, image.labels.shape).max() < _MAX_SPAN]
    objects = sorted(objects, key=lambda each: -each.area)[:_N_OBJECTS]
    colors = np.reshape([each.intensity_mean for each in objects], (-1, 3))
    return np.array([each.area for each in objects]), colors


def _first_split(path: Path) -> str:
    """Return the split of the first folder that names one."""
    return next(filter(None, map(split_of, path.parts)), UNSPLIT)


@cache
def split_of(folder: str) -> str:
    """Return the split of a folder with a name such as `valid`, `train2017` or `TestImages`."""
    words = specific_words(folder)
    return PARTS.get(words.pop(), UNSPLIT) if len(words) == 1 else UNSPLIT


def specific_words(name: str) -> set[str]:
    words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}
    return {word for word in words - _GENERIC_WORDS if len(word) > 1}
