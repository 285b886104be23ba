"""The background of a dataset is the label 0. Check it against the image border, or apply a stated one."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, UnidentifiedImageError

from lib.datasets.base import FileDataset, check_image
from lib.files.ground_truth.label_maps import LabelMapFile, border_of
from lib.files.ground_truth.meaning import Label
from lib.files.images import lay_over, read_upright
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag

_N_VOTES = 15  # At most this many evenly spaced masks are checked in a dataset or a video.
_MIN_VIDEO_MASKS = 3  # A video with fewer masks is not checked alone, because they may all be close-ups.

# A label, or the red, green and blue of a color mask, whose labels depend on the other colors of each file.
Background = Sequence[int]


def find_background(labels: np.ndarray, background: Background, mask: Label, image: Path) -> int | None:
    """Return the label that a stated background has in the labels (H, W) of a mask, or None if it is absent.

    In a color mask, a single value stands for a gray.
    """
    colors = _read_colors(mask, image, labels.shape)
    if colors is None:
        colors = labels[..., None]
    candidates = labels[(colors == background).all(axis=2) & (labels != VOID)]
    values, counts = np.unique(candidates, return_counts=True)
    return int(values[counts.argmax()]) if candidates.size else None


def zero_background(labels: np.ndarray, label: int | None) -> np.ndarray:
    """Exchange the label of the background with 0. Without a background, 0 gets an unused label."""
    label = int(labels.max()) + 1 if label is None else label
    return np.select([labels == label, labels == 0], [0, label], labels).astype(labels.dtype)


def doubt_background(dataset: Any) -> str | None:
    """Return a message if the image border contradicts the background 0, and nothing else states it.

    This is the case if another label dominates the border in most masks of the dataset, or of a video. Such a
    label is either the background or a close-up object, which only the user can tell.
    """
    if getattr(dataset, "benchmark", "") or getattr(dataset, "states_background", False):
        return None
    videos = defaultdict(list)
    if isinstance(dataset, FileDataset) and dataset.has_videos:
        for idx, video in enumerate(dataset.sequence_keys):
            videos[video].append(idx)
    parts = [frames for frames in videos.values() if _MIN_VIDEO_MASKS <= len(frames) < len(dataset)]
    for indices in (range(len(dataset)), *parts):
        if found := _find_other_background(dataset, indices):
            idx, background = found
            name = dataset.label_files[idx][0] if isinstance(dataset, FileDataset) else dataset[idx].name
            kind, value = "color" if background[1:] else "label", " ".join(map(str, background))
            return (
                f"the {kind} {value} dominates the image border in masks such as {name}; give `background` "
                f"{value} if it is the background, or `background` 0 if it is an object"
            )
    return None


def _find_other_background(dataset: Any, indices: Sequence[int]) -> tuple[int, Background] | None:
    """Return a mask and its border value, if most of the sampled masks have that value and it is not 0."""
    n_votes = min(len(indices), _N_VOTES)
    votes: Counter[Background] = Counter()
    for position in np.linspace(0, len(indices) - 1, n_votes).round().astype(int):
        stop_flag.raise_if_set()
        with suppress(InputError):  # A damaged file is reported when its image is used.
            vote = _read_border(dataset, indices[position])
            votes[vote] += 1
            if 2 * votes[vote] > n_votes:
                return None if vote == (0,) else (indices[position], vote)
    return None


def _read_border(dataset: Any, idx: int) -> Background:
    """Return the label or the color that dominates the border of one mask."""
    if not hasattr(dataset, "labels"):  # Only a `FolderDataset` may have color masks.
        return (find_border_label(check_image(dataset[idx]).annotations[0]),)
    image = dataset.image_files[idx]
    labels = dataset.read(image, dataset.label_files[idx]).annotations[0]  # Indexing would estimate the flow.
    label = find_border_label(labels)
    if label and (colors := _read_colors(dataset.labels[image][0], image, labels.shape)) is not None:
        return tuple(np.median(colors[labels == label], axis=0).astype(int).tolist())
    return (label,)


def _read_colors(mask: Label, image: Path, shape: Sequence[int]) -> np.ndarray | None:
    """Return the colors (H, W, 3) of the mask of an image at the size of its labels, if it has colors."""
    if not isinstance(mask, LabelMapFile):
        return None
    with suppress(UnidentifiedImageError), Image.open(mask.file) as opened:
        if opened.mode in ("RGB", "RGBA"):
            pixels = read_upright(mask.file, opened, "RGB")
            colors = Image.fromarray(lay_over(image, pixels, mask.file, is_as_stored=mask.is_as_stored))
            return np.asarray(colors.resize((shape[1], shape[0]), Image.Resampling.NEAREST))
    return None


def find_border_label(labels: np.ndarray) -> int:
    """Return the most frequent label of the border. If 0 occurs there, another label needs a majority."""
    is_annotated = labels != VOID
    if is_annotated.mean() > 0.5:  # Void is then a margin around the scene, and not its background.
        labels = labels[np.ix_(is_annotated.any(axis=1), is_annotated.any(axis=0))]
    values, lengths = np.unique(border_of(labels), return_counts=True)
    is_dominant = 2 * lengths.max() > lengths.sum() or 0 not in values
    label = int(values[lengths.argmax()])
    return label if is_dominant and label != VOID else 0
