"""Interface of all datasets: segmented images, and a fingerprint of their files."""

import copy
import hashlib
import logging
import math
import re
from collections.abc import Collection, Sequence
from itertools import chain, groupby
from os.path import abspath, getsize
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lib.datasets.channels import ChannelFiles
from lib.files.images import DEFAULT_READER, read_image_shape
from lib.optflow.sources import FlowOfFrame, FlowOfImage
from lib.pipeline.preprocessing.flow import FrameFlow
from lib.pipeline.preprocessing.image import NO_NEIGHBORS, Neighbors
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import scale_image, scale_like, show_image
from lib.runtime.defaults import HOLD_OUT_EVERY, N_FLOW_CHANNELS, VOID
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT

logger = logging.getLogger(__name__)

_MIN_HELD_OUT = 5  # With fewer images or videos, no gain can be significant.
# The validation images are held out in about this many blocks of neighboring names. With more blocks, more
# validation images would resemble an adjacent training image.
_N_BLOCKS = 3


class SegmentedImage(NamedTuple):
    """An image with its ground truth annotations."""

    name: str
    image_rgb: np.ndarray  # (H, W, 3), uint8
    # Each annotation is (H, W) int32. In DAVIS, label 0 is the background, and BSDS500 starts at 1. Pixels
    # with the label `VOID` are ignored in evaluation and training.
    annotations: list[np.ndarray]
    extra: np.ndarray | None = None  # (H, W, n_extra_channels), float32: flow, depth, ...; NaN if unknown
    # The first n_vector_channels of `extra` are pairs (dy, dx) in pixels of this image, such as flow. Crops
    # flip and scale them with the image.
    n_vector_channels: int = 0
    neighbors: Neighbors[np.ndarray] = NO_NEIGHBORS  # the frames that the flow leads to, like `image_rgb`
    is_scaled: bool = False  # True if `image_rgb` is already the result of `scale_image`; see `check_image`

    @property
    def channel_inputs(self) -> dict[str, Any]:
        """The extra channels as the `flow` or the `extra` argument of a `Segmenter`."""
        if self.extra is not None and self.n_vector_channels == self.extra.shape[-1] == N_FLOW_CHANNELS:
            return {"flow": FrameFlow(self.extra, self.neighbors.map(accept_image))}
        return {"extra": self.extra}


class FileDataset(Dataset[SegmentedImage]):
    """Dataset of image files, each with one or more files of labels."""

    n_name_parts = 1  # This many trailing parts of a path identify a file within the dataset.
    benchmark = ""  # The name of a public dataset whose folders identify its splits or videos.
    image_files: list[Path]
    label_files: list[list[Path]]  # The annotation files of each image.
    # This holds the extra channels of each image, and is empty for an RGB dataset.
    extras: Sequence[FlowOfFrame | FlowOfImage | ChannelFiles] = ()
    reader = DEFAULT_READER
    has_videos = False  # True if some images are frames of videos.
    has_video_folders = False  # True if the user has stated that, by asking for their optical flow.

    @property
    def sequence_keys(self) -> Sequence[Any]:
        """A key for the video of each image. An independent image has a key of its own."""
        return range(len(self))

    @property
    def image_names(self) -> list[str]:
        """The name of each image, which stays the same if the dataset is moved."""
        return ["/".join(file.parts[-2:]) for file in self.image_files]

    def name_of(self, image_file: Path) -> str:
        """Return the name of an image in the results of an evaluation."""
        return image_file.stem

    def image_shapes(self) -> dict[str, tuple[int, int]]:
        """Read the height and width in pixels of every image, by its path, from the headers of the files."""
        return {str(file): read_image_shape(file) for file in self.image_files}

    @property
    def sources(self) -> list[str]:
        """Name and size in bytes of every file, in a fixed order, for `fingerprint`."""
        files = [*self.image_files, *chain.from_iterable(self.label_files)]
        names = {abspath(file): "/".join(file.parts[-self.n_name_parts :]) for file in files}
        # Several images may share a file of extra channels or a neighboring frame, which is listed only once.
        names |= {abspath(file): file.name for extra in self.extras for file in extra.files}
        return [f"{name} {getsize(file)}" for file, name in names.items()]

    def read(self, image_file: Path, label_files: list[Path]) -> SegmentedImage:
        """Read an image with its annotations."""
        raise NotImplementedError

    def subset(self, indices: Sequence[int]) -> Self:
        """Return a dataset of some of the images."""
        subset = copy.copy(self)
        subset.image_files = [self.image_files[idx] for idx in indices]
        subset.label_files = [self.label_files[idx] for idx in indices]
        subset.extras = [self.extras[idx] for idx in indices] if self.extras else ()
        return subset

    def __len__(self) -> int:
        return len(self.image_files)

    def __getitem__(self, idx: int) -> SegmentedImage:
        image = self.read(self.image_files[idx], self.label_files[idx])
        if not self.extras:
            return image
        extra = self.extras[idx].read(image.image_rgb.shape[:2])
        if not isinstance(extra, FrameFlow):
            return image._replace(extra=extra)
        neighbors = extra.neighbors.map(show_image)
        return image._replace(extra=extra.channels, n_vector_channels=N_FLOW_CHANNELS, neighbors=neighbors)


def hold_out(
    dataset: FileDataset,
    every: int | Literal["auto"] = HOLD_OUT_EVERY,
    before: Collection[str] = (),
    *,
    in_blocks: bool = False,
) -> tuple[FileDataset, FileDataset]:
    """Split a dataset into a training set and a validation set.

    By default, the validation set takes one in `every` images, starting with the first image. If `every` is
    "auto", `count_held_out` chooses a size that is large enough for a significance test.

    With "auto" or `in_blocks`, videos are held out as a whole. Other images are held out in blocks of
    neighboring names, so that each class keeps some training images.

    `before` holds the names of the validation images of a resumed run. These images are held out again,
    because the run may have trained on all others.
    """
    if len(dataset) < 2:
        return dataset, dataset
    before = set(before)
    held_out = [idx for idx, name in enumerate(dataset.image_names) if name in before]
    if before and not held_out:
        text = "the earlier validation images are missing; the run may already have trained on the new ones"
        logger.warning(text)
    groups = dataset.sequence_keys
    videos = list(dict.fromkeys(groups))
    if not held_out:
        if not in_blocks and every != "auto":
            held_out = list(range(0, len(dataset), every))
        elif 1 < len(videos) < len(dataset):
            n_videos = count_held_out(len(videos), every)
            chosen = {videos[idx * len(videos) // n_videos] for idx in range(n_videos)}
            held_out = [idx for idx, video in enumerate(groups) if video in chosen]
        else:
            held_out = _find_blocks(dataset.image_files, every)
    train_set = dataset.subset(sorted({*range(len(dataset))}.difference(held_out)))
    return train_set, dataset.subset(held_out)


def count_held_out(n_images: int, every: int | Literal["auto"] = "auto") -> int:
    """Return the number of images that `hold_out` takes for validation.

    "auto" takes a fifth of the images, but at least 5, and never more than half. From 100 images on, it takes
    20 images or a tenth, whichever is more.
    """
    if every != "auto":
        return -(-n_images // every)
    n_wanted = max(_MIN_HELD_OUT, min(20, n_images // 5), n_images // HOLD_OUT_EVERY)
    return min(n_wanted, n_images // 2)


def _find_blocks(image_files: Sequence[Path], every: int | Literal["auto"]) -> list[int]:
    """Return the indices of evenly spread blocks of validation images.

    A block never covers a whole sequence of several images, which may be the only sequence of its class.
    """
    positions, n_images = [_split_frame_number(file) for file in image_files], len(image_files)
    order = sorted(range(n_images), key=positions.__getitem__)
    n_wanted = count_held_out(n_images, every)
    distance = n_images / n_wanted if every == "auto" else every
    largest = math.ceil(n_wanted / _N_BLOCKS)
    held_out: list[int] = []  # These are indices into `order`.
    for _, sequence in groupby(range(n_images), key=lambda position: positions[order[position]][0]):
        images = list(sequence)
        for block in np.array_split(images, max(min(2, len(images)), math.ceil(len(images) / largest))):
            is_due = len(held_out) * distance <= block[0]
            if is_due and held_out[-1:] != [block[0] - 1]:
                held_out += block[: n_wanted - len(held_out)].tolist()
    return sorted(order[position] for position in held_out)


def _split_frame_number(file: Path) -> tuple[tuple[Path, str, str], int]:
    """Split a path into the parts that all frames of a video share, and the last number in its name."""
    before, number, after = re.fullmatch(r"(.*?)(\d*)(\D*)", file.stem, re.DOTALL).groups()  # type: ignore[union-attr]
    return (file.parent, before, after), int(number or 0)


def groups_of(dataset: Any) -> tuple[Sequence[Any], str]:
    """Return the sample of each image in a significance test, and the noun for them: "images" or "videos"."""
    if not isinstance(dataset, FileDataset):
        return range(len(dataset)), "images"
    return dataset.sequence_keys, "videos" if dataset.has_videos else "images"


def explain_single_video(dataset: Any, title: str) -> None:
    """Log why the scores of a dataset have no standard error, if its images are frames of one video."""
    if len(dataset) > 1 and len(set(groups_of(dataset)[0])) == 1:
        text = "%s: the scores have no standard error, because all %d images are frames of one video"
        advice = "; if they are independent, list them without a video in a table of samples"
        logger.log(RESULT, text + advice * (not dataset.benchmark), title, len(dataset))


def fingerprint(dataset: Any) -> str:
    """Return a SHA-256 of the names and sizes of a dataset's files; moving the dataset keeps it."""
    sources = dataset.sources if isinstance(dataset, FileDataset) else []
    return hashlib.sha256("\n".join(sources).encode(errors="surrogateescape")).hexdigest()


def check_image(image: SegmentedImage) -> SegmentedImage:
    """Check an image, and return it as the input of a model, with its values scaled as in inference.

    The result has int32 annotations, float32 extra channels and a name in UTF-8.
    """
    name, pixels, extra = printable_name(image.name), image.image_rgb, image.extra
    if pixels.dtype != np.uint8 or pixels.shape[2:] != (3,):
        raise InputError(f"{name}: expected an image (H, W, 3) uint8, got {pixels.dtype} of {pixels.shape}")
    if not image.annotations:
        raise InputError(f"{name} has no annotation")
    for labels in image.annotations:
        if labels.shape != pixels.shape[:2]:
            raise InputError(f"{name}: an annotation is {labels.shape}, but the image is {pixels.shape[:2]}")
        if labels.dtype.kind not in "iub" or labels.min() < VOID or labels.max() > np.iinfo(np.int32).max:
            raise InputError(
                f"{name}: labels must be integers from 0 to 2**31 - 1, or {VOID} for void pixels"
            )
    if extra is not None:
        with np.errstate(over="ignore"):  # values beyond float32 become infinite and are reported below
            extra = extra.astype(np.float32, copy=False)
        if np.isinf(extra).any():  # NaN is allowed, because it marks a missing measurement.
            raise InputError(f"{name}: the extra channels contain infinite values; replace them with NaN")
    # MATLAB files are column-major, so Pillow would otherwise transpose them for every crop.
    annotations = [labels.astype(np.int32, order="C", copy=False) for labels in image.annotations]
    neighbors = Neighbors(*image.neighbors)
    if any(each is not None and (each.shape, each.dtype) != (pixels.shape, np.uint8) for each in neighbors):
        raise InputError(f"{name}: the neighbors must be uint8 of shape {pixels.shape}, like the image")
    if not image.is_scaled:
        raw = RawImage(pixels, white=255, name=name)
        pixels, neighbors = (
            scale_image(raw),
            neighbors.map(lambda frame: scale_like(raw, accept_image(frame))),
        )
    return image._replace(
        name=name, image_rgb=pixels, annotations=annotations, extra=extra, is_scaled=True, neighbors=neighbors
    )


def printable_name(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8, which occur in files from old archives."""
    return name.encode(errors="backslashreplace").decode()


def renumber(labels: np.ndarray) -> np.ndarray:
    """Number labels from 0 without gaps, in ascending order; void stays void. The result is int64."""
    shifted = labels - VOID
    if shifted.min() >= 0 and shifted.max() < labels.size:  # A lookup table is twice as fast as sorting.
        occurs = np.bincount(shifted.ravel()) > 0
        occurs[0] = False
        return (np.cumsum(occurs) + VOID)[shifted]
    numbers, ranks = np.unique(labels, return_inverse=True)
    return ranks - int(numbers[0] == VOID)


def channels_first(channels: np.ndarray) -> Tensor:
    """Return an array (H, W, C) as a tensor (C, H, W)."""
    return torch.from_numpy(channels.transpose(2, 0, 1).copy())  # flipped arrays have negative strides
