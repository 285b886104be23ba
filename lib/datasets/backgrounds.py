"""Decide which label of a dataset is the background. Label maps do not state it, and it is not always 0."""

import logging
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
from PIL import Image, UnidentifiedImageError

from lib.datasets.base import FileDataset, SegmentedImage, check_image
from lib.datasets.bsds import BSDSDataset
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.label_maps import LabelMapFile, border_of
from lib.files.images import lay_over, read_upright
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag

logger = logging.getLogger(__name__)

_N_VOTES = 15  # At most this many evenly spaced masks decide for a dataset or a video.
_MIN_VIDEO_MASKS = 3  # A video with fewer masks follows its dataset, because they may all be close-ups.

# A label, or the RGB color in a color mask, whose labels depend on the other colors of each file.
Background = int | tuple[int, ...]


@dataclass(frozen=True)
class ZeroBackground:
    """A dataset in which the background of each image has exchanged its label with 0."""

    images: Any
    source: Any  # the dataset from which the images were read
    backgrounds: Sequence[Background]  # the result of `find_backgrounds` for it

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, idx: int) -> SegmentedImage:
        image, background = self.images[idx], self.backgrounds[idx]
        if background == 0:
            return image
        image, exchanged = check_image(image), []
        for labels in image.annotations:
            label = background
            if isinstance(background, tuple):
                has_color = (_read_colors(self.source, idx, labels) == background).all(axis=2)
                candidates = labels[has_color & (labels != VOID)]
                label = int(np.bincount(candidates).argmax() if candidates.size else labels.max() + 1)
            exchanged.append(np.select([labels == label, labels == 0], [0, label], labels))
        return image._replace(annotations=exchanged)


def find_backgrounds(dataset: Any) -> list[Background]:
    """Return the background of each image, which is decided once per video or dataset.

    It is the label that dominates the image border in most masks. Without such a label, it is 0.
    """
    backgrounds = [_elect(dataset, range(len(dataset)), default=0)] * len(dataset)
    videos = defaultdict(list)
    if isinstance(dataset, FileDataset) and dataset.has_videos:
        for idx, video in enumerate(dataset.sequence_keys):
            videos[video].append(idx)
    for frames in videos.values():
        if _MIN_VIDEO_MASKS <= len(frames) < len(dataset):
            background = _elect(dataset, frames, default=backgrounds[frames[0]])
            for idx in frames:
                backgrounds[idx] = background
    return backgrounds


def describe_backgrounds(dataset: Any, backgrounds: Sequence[Background]) -> str:
    """Return the guess of `find_backgrounds` for the log. At least one background must differ from 0."""
    first, *others = (idx for idx, background in enumerate(backgrounds) if background)
    name = dataset.image_names[first] if isinstance(dataset, FileDataset) else dataset[first].name
    kind = "color" if isinstance(backgrounds[first], tuple) else "label"
    return (
        f"judging by the image border, the background of {1 + len(others)} of {len(dataset)} masks is not 0 "
        f"(in {name}, it has the {kind} {backgrounds[first]})"
    )


def warn_of_scored_background(dataset: Any, title: str) -> None:
    """Warn if the object IoU, which omits only the label 0, would score the background of a dataset."""
    if isinstance(dataset, BSDSDataset):  # It has no background, as the help of the option says.
        return
    backgrounds = find_backgrounds(dataset)
    if any(backgrounds):
        text = (
            "%s: %s; `ignore_background` omits only the label 0, so it scores this background as an object; "
            "save the masks with a background of 0, or black"
        )
        logger.warning(text, title, describe_backgrounds(dataset, backgrounds))


def _elect(dataset: Any, indices: Sequence[int], *, default: Background) -> Background:
    """Return the background for which most of the sampled masks vote, or else the default."""
    n_votes = min(len(indices), _N_VOTES)
    votes: Counter[Background] = Counter()
    for position in np.linspace(0, len(indices) - 1, n_votes).round().astype(int):
        stop_flag.raise_if_set()
        with suppress(InputError):  # A damaged file is reported when its image is used.
            vote = _vote(dataset, indices[position])
            votes[vote] += 1
            if 2 * votes[vote] > n_votes:
                return vote
    return default


def _vote(dataset: Any, idx: int) -> Background:
    """Return the background that the border of one mask suggests."""
    if isinstance(dataset, FolderDataset):
        first_file, *_ = dataset.labels[dataset.image_files[idx]]
        if not isinstance(first_file, LabelMapFile):  # An annotation file states what its objects are.
            return 0
    if not isinstance(dataset, FileDataset):
        return find_border_label(check_image(dataset[idx]).annotations[0])
    files = dataset.label_files[idx]
    labels = dataset.read(dataset.image_files[idx], files).annotations[0]  # Indexing would estimate the flow.
    label = find_border_label(labels)
    with suppress(UnidentifiedImageError), Image.open(files[0]) as mask:
        if label and mask.mode in ("RGB", "RGBA"):
            colors = _read_colors(dataset, idx, labels)[labels == label]
            return tuple(np.median(colors, axis=0).astype(int).tolist())
    return label


def _read_colors(dataset: FileDataset, idx: int, labels: np.ndarray) -> np.ndarray:
    """Return the colors (H, W, 3) of the first mask of an image, at the size of its labels."""
    file = dataset.label_files[idx][0]
    with suppress(UnidentifiedImageError), file.open("rb") as stream, Image.open(stream) as mask:
        colors = lay_over(dataset.image_files[idx], read_upright(file, mask, "RGB"), file)
        return np.asarray(Image.fromarray(colors).resize(labels.shape[::-1], Image.Resampling.NEAREST))
    return np.dstack(3 * [labels])  # The labels of a file without colors count as gray values.


def find_border_label(labels: np.ndarray) -> int:
    """Return the most frequent label of the border. If 0 occurs there, another label needs a majority."""
    is_annotated = labels != VOID
    if is_annotated.mean() > 0.5:  # Void is then a margin around the scene, and not its background.
        labels = labels[np.ix_(is_annotated.any(axis=1), is_annotated.any(axis=0))]
    values, lengths = np.unique(border_of(labels), return_counts=True)
    is_dominant = 2 * lengths.max() > lengths.sum() or 0 not in values
    label = int(values[lengths.argmax()])
    return label if is_dominant and label != VOID else 0
