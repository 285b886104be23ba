"""Find the copies of an image in datasets, including those that were flipped, rotated or saved as JPEG."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from scipy.cluster.hierarchy import DisjointSet
from scipy.spatial import KDTree

from lib.checkpoints.weights import file_sha256
from lib.datasets.base import FileDataset
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.labels import read_labels
from lib.files.images import read_image_shape
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag

_SIDE, _N_BLOCKS = 32, 8  # of a thumbnail in pixels, and in the blocks by which similar ones are searched
_N_COMPARED = 16  # most similar thumbnails with the same mask; comparing all would take quadratic time
# Copies correlate at least this well, and differ by at most these gray levels once their contrasts are equal.
_MIN_CORRELATION, _MAX_RESIDUAL = 0.95, 1.0


def number_copies(datasets: Sequence[FileDataset]) -> np.ndarray:
    """Number the images of some datasets, so that copies have one number.

    Identical files are copies. So are still images whose masks and thumbnails are equal after a flip or a
    quarter turn.
    """
    images = [(dataset, file) for dataset in datasets for file in dataset.image_files]
    sizes = [file.stat().st_size for _, file in images]
    counts, copies = Counter(sizes), DisjointSet(range(len(images)))
    first_with: dict[Hashable, int] = {}
    with_mask = defaultdict(list)
    for idx, ((dataset, file), size) in enumerate(zip(images, sizes, strict=True)):
        copies.merge(idx, first_with.setdefault(file_sha256(file) if counts[size] > 1 else file, idx))
        if isinstance(dataset, FolderDataset) and not dataset.rows[file].video:
            with suppress(InputError):  # The error is reported when the image is used.
                with_mask[_describe_mask(dataset, file)].append(idx)
    for group in (group for group in with_mask.values() if len(group) > 1):
        for one, other in _pair_thumbnails(np.stack([_read_thumbnail(*images[idx]) for idx in group])):
            copies.merge(group[one], group[other])
    return np.unique([copies[idx] for idx in range(len(images))], return_inverse=True)[1]


def _describe_mask(dataset: FolderDataset, file: Path) -> Hashable:
    """Return a key of the mask of an image, which no flip or quarter turn changes."""
    if file not in dataset.mask_keys:
        stop_flag.raise_if_set()
        mask = read_labels(dataset.labels[file], read_image_shape(file), file, dataset.decision)[0]
        profiles = (mask.sum(axis=axis).tolist() for axis in (0, 1))
        dataset.mask_keys[file] = hash(frozenset(tuple(min(each, each[::-1])) for each in profiles))
    return dataset.mask_keys[file]


def _read_thumbnail(dataset: Any, file: Path) -> np.ndarray:
    """Return a square gray thumbnail with a mean of 0. It is flat if the image cannot be read."""
    stop_flag.raise_if_set()
    with suppress(InputError):
        gray = Image.fromarray(dataset.read(file, []).image_rgb).convert("F")
        pixels = np.asarray(gray.resize((_SIDE, _SIDE), Image.Resampling.BILINEAR))
        return pixels - pixels.mean()
    return np.zeros((_SIDE, _SIDE), np.float32)


def _pair_thumbnails(thumbnails: np.ndarray) -> Iterator[tuple[int, int]]:
    """Yield the indices of the thumbnails (N, S, S) that show the same image in any orientation."""
    contrasts = thumbnails.std(axis=(1, 2))
    units = thumbnails / np.maximum(contrasts, 1e-6)[:, None, None]
    blocks = units.reshape(len(units), _N_BLOCKS, -1, _N_BLOCKS, _SIDE // _N_BLOCKS).mean(axis=(2, 4))
    points = _list_orientations(blocks).sum(axis=0)[:, *np.triu_indices(_N_BLOCKS // 2)]  # the distinct sums
    _, nearest = KDTree(points).query(points, min(_N_COMPARED, len(points)))
    for idx, others in enumerate(nearest):
        correlations = np.einsum("oyx,nyx->no", _list_orientations(units[idx]), units[others]) / _SIDE**2
        best = correlations.max(axis=1).clip(max=1)
        is_copy = (best > _MIN_CORRELATION) & (contrasts[idx] * np.sqrt(1 - best**2) < _MAX_RESIDUAL)
        yield from product([idx], others[is_copy].tolist())


def _list_orientations(squares: np.ndarray) -> np.ndarray:
    """Return the eight flips and quarter turns of squares (..., S, S), along a new first axis."""
    return np.stack([np.rot90(each, n, axes=(-2, -1)) for each in (squares, squares.mT) for n in range(4)])
