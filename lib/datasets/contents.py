"""Checksums of the content of a dataset, by which a resumed evaluation notices any edited file."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from lib.checkpoints.weights import file_sha256
from lib.datasets.base import FileDataset
from lib.datasets.channels import ChannelFiles, Gap
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.annotation_files import DrawnImage
from lib.files.ground_truth.label_maps import LabelMapFile
from lib.files.images import read_image_shape
from lib.optflow.sources import FlowOfFrame
from lib.optflow.window import MAX_COPIES
from lib.runtime.signals import stop_flag

_Hash = Callable[[Path], str]


def hash_contents(dataset: FileDataset) -> dict[str, str]:
    """Return a SHA-256 for each kind of data. It depends on the pairing of files, but not on their paths."""
    hash_file = cache(file_sha256)  # Many images may share an annotation file or an HDF5 flow file.
    images, ground_truth, extras = (hashlib.sha256() for _ in range(3))
    for idx, image in enumerate(dataset.image_files):
        stop_flag.raise_if_set()
        images.update(ascii([dataset.name_of(image), hash_file(image)]).encode())
        ground_truth.update(ascii([*_describe_labels(dataset, idx, hash_file)]).encode())
        if dataset.extras:
            extras.update(ascii([*_describe_extra(dataset.extras[idx], hash_file)]).encode())
    kinds = {"images": images, "ground truth": ground_truth, "extra channels or flow": extras}
    return {kind: checksum.hexdigest() for kind, checksum in kinds.items()}


def _describe_labels(dataset: FileDataset, idx: int, hash_file: _Hash) -> Iterator[Any]:
    """Yield the values that determine the ground truth of an image."""
    if not isinstance(dataset, FolderDataset):
        yield from map(hash_file, dataset.label_files[idx])
        return
    image = dataset.image_files[idx]
    for label in dataset.labels[image]:
        if isinstance(label, LabelMapFile):
            yield hash_file(label.file), hash_file(label.class_file)
        elif isinstance(label, DrawnImage):
            yield hash_file(label.file), label.position
        else:  # Vector layers also depend on sidecar files, and on the georeference of the image.
            labels = dataset.decision.read(label, read_image_shape(image), image).labels
            yield hashlib.sha256(np.ma.filled(labels, -1).tobytes()).hexdigest()


def _describe_extra(extra: Any, hash_file: _Hash) -> Iterator[Any]:
    """Yield the values that determine the extra channels or the flow of an image."""
    yield from map(hash_file, extra.files)
    if isinstance(extra, ChannelFiles):  # One file may hold several arrays, or the channels of many frames.
        for source in extra.sources:
            yield isinstance(source, Gap), getattr(source, "name", None), getattr(source, "position", None)
    elif isinstance(extra, FlowOfFrame):
        yield extra.frame_idx
        # Even with stored flow, a model takes the adjacent frames. A repeated frame gets the flow of a copy.
        first, end = max(0, extra.frame_idx - MAX_COPIES), extra.frame_idx + MAX_COPIES + 1
        for idx, frame in enumerate(extra.frames[first:end], first):
            yield from map(hash_file, [frame, *replace(extra, frame_idx=idx).files])
    else:
        yield extra.forward is None  # A single flow file may hold either direction.
