"""Picture of photos with their labels as they were read, which shows at a glance if these are others."""

import logging
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from lib.datasets.base import FileDataset, SegmentedImage
from lib.files.atomic import atomic_path
from lib.outputs.drawing import draw_boundaries, draw_names
from lib.outputs.writing import write_picture
from lib.runtime.defaults import LABEL_SHEET

logger = logging.getLogger(__name__)

_N_COLUMNS, _N_PHOTOS = 4, 8  # of a dataset
_SIDE = 400  # pixels of a photo in the picture
_SECONDS = 0.4  # of processor time for reading; the worst of the photos read are drawn
_SHADE = 0.5  # brightness of pixels without a label


@dataclass
class _Preview:
    """Photo, reduced, with its first annotation."""

    name: str
    picture: np.ndarray
    n_objects: int
    share_without: float  # of the pixels: void, or in no object

    @classmethod
    def of(cls, image: SegmentedImage) -> _Preview:
        labels = image.annotations[0]
        scale = _SIDE / max(labels.shape)
        height, width = (max(1, round(side * scale)) for side in labels.shape)
        rows, columns = (
            np.arange(n) * side // n for n, side in zip((height, width), labels.shape, strict=True)
        )
        labels = labels[np.ix_(rows, columns)]
        photo = np.asarray(Image.fromarray(image.image_rgb).resize((width, height), Image.Resampling.BOX))
        photo = np.where((labels <= 0)[..., None], _SHADE * photo, photo).astype(np.uint8)
        objects = np.unique(labels[labels > 0])
        return cls(image.name, draw_boundaries(photo, labels, width=2), len(objects), np.mean(labels <= 0))

    def __str__(self) -> str:
        objects = f"{self.n_objects} object{'s' * (self.n_objects != 1)}"
        return f"{self.name}: {objects}, {self.share_without:.0%} unlabelled"


def draw_labels(datasets: Mapping[str, Any], folder: Path) -> None:
    """Draw photos of datasets, by name, with the borders of their labels, to `LABEL_SHEET` in a folder.

    First come those that look most like a mistake: with the fewest objects, the most, and the largest share
    without a label. Reading takes half a second, so they are the worst of some photos of a large dataset.
    Datasets that a program makes are left out: no file is misread there.
    """
    datasets = {name: each for name, each in datasets.items() if isinstance(each, FileDataset)}
    if not datasets:
        return
    rows = []
    for name, dataset in datasets.items():
        examples: list[_Preview] = []
        start = math.inf  # after the first photo, for which libraries are loaded
        for image in _read_spread(dataset):
            examples.append(_Preview.of(image))
            start = min(start, time.process_time())
            if time.process_time() - start > _SECONDS / len(datasets):
                break
        ranked = [
            sorted(examples, key=lambda each: each.n_objects),
            sorted(examples, key=lambda each: -each.n_objects),
            sorted(examples, key=lambda each: -each.share_without),
        ]
        worst = list({id(each): each for each in chain.from_iterable(zip(*ranked, strict=True))}.values())
        for start in range(0, min(len(worst), _N_PHOTOS), _N_COLUMNS):
            rows.append(_draw_row(worst[start : start + _N_COLUMNS], f"{name}, " * (len(datasets) > 1)))
    (folder / LABEL_SHEET).parent.mkdir(parents=True, exist_ok=True)
    with atomic_path(folder / LABEL_SHEET) as file:
        write_picture(np.concatenate(rows), file)
    logger.info("ground-truth preview: %s", folder / LABEL_SHEET)


def _read_spread(dataset: FileDataset) -> Iterator[SegmentedImage]:
    """Yield images without extra channels: those with the most and the fewest files, then spread evenly."""
    order = sorted(range(len(dataset)), key=lambda idx: f"{idx:032b}"[::-1])
    n_files = [len(files) for files in dataset.label_files]
    for idx in dict.fromkeys([int(np.argmax(n_files)), int(np.argmin(n_files)), *order]):
        yield dataset.read(dataset.image_files[idx], dataset.label_files[idx])


def _draw_row(examples: list[_Preview], title: str) -> np.ndarray:
    """Draw photos side by side, each with what its labels are below."""
    height = max(len(each.picture) for each in examples)
    row = np.full((height, _N_COLUMNS * (_SIDE + 10), 3), 255, np.uint8)
    for idx, each in enumerate(examples):
        left = idx * (_SIDE + 10) + (_SIDE + 10 - each.picture.shape[1]) // 2
        row[: len(each.picture), left : left + each.picture.shape[1]] = each.picture
    names = [f"{title}{each}" for each in examples]
    return draw_names(row, names + [""] * (_N_COLUMNS - len(names)))
