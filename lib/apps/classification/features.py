"""Segment an image file, and compute the features by which its superpixels are classified."""

import logging
import math
import pickle
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy.sparse import csr_array

from lib.apps.classification.bit_depths import find_factors
from lib.datasets.channels import ChannelFiles
from lib.datasets.sources import Sources, read_inputs
from lib.files.images import DEFAULT_READER, ImageReader, is_image, read_image_shape
from lib.files.values import read_bands
from lib.jobs.planning import count_pixels
from lib.pipeline.plan import Request, choose_factor
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.masks import WindowIndex, paste_values
from lib.pipeline.preprocessing.resampling import upsample_cells
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.errors import InputError
from lib.runtime.memory import check_memory
from lib.runtime.notices import log_once, working_on
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper, count_threads, worker_threads
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter, learned_features, segment_encoded

logger = logging.getLogger(__name__)

# Peak memory per pixel of the image, per pixel after downsampling, and per superpixel
_IMAGE_BYTES, _DOWNSAMPLED_BYTES, _SPIXEL_BYTES = 60, 300, 12_000
_RELATIVE_MEMORY = 3  # of an image in progress, compared with one that is only segmented


class DescribedImage(NamedTuple):
    """The superpixels of the valid pixels of an image, with what classifying and measuring need."""

    image_rgb: np.ndarray  # (H, W, 3), uint8
    labels: np.ndarray  # (H, W)
    features: np.ndarray  # (S, F)
    boundaries: np.ndarray  # (H, W), uint8: probability of a boundary, times 255
    bands: Mapping[int, np.ndarray]  # see `read_bands`
    has_nodata: bool


@dataclass
class FeatureReader:
    """Describe image files, all of which must have the same bands. Gray counts as RGB."""

    segmenter: Segmenter
    spixel_size: float
    reader: ImageReader
    repeated: Collection[Path] = ()  # the real paths of annotated images that will also be classified
    _kept: dict[Path, bytes] = field(default_factory=dict)  # their superpixels and features, compressed
    _first: tuple[Path, str] | None = None  # the first image, and its bands in words
    _factors: dict[Path, float] = field(default_factory=dict)  # to the common scale, unless that is 1

    def check_memory(self, files: Iterable[Path]) -> None:
        """Raise an InputError if an image is too large, before it is read."""
        model, size = self.segmenter.model, self.spixel_size
        for file in filter(count_pixels, files):
            shape = read_image_shape(file)
            factor = choose_factor(model, shape, size)
            n_bytes = _IMAGE_BYTES + _DOWNSAMPLED_BYTES / factor**2 + _SPIXEL_BYTES / size**2
            check_memory(
                n_bytes * math.prod(shape), f"classifying {file}", "split it, or raise `spixel_size`"
            )

    def match_scales(self, images: Sequence[Path], extras: Iterable[ChannelFiles | None]) -> None:
        """Find one scale for all images, and one for each extra channel, or raise an InputError."""
        advice = "convert them to one data type and bit depth"
        own = set(images)
        with stop_flag.raises_at_once():
            of_images = f"{advice}, or give `value_range` if equal values mean equal brightness"
            self._factors = find_factors(images, self.reader, of_images)
            for files in zip(*(extra.files for extra in extras if extra), strict=False):
                separate = [file for file in files if file not in own and is_image(file)]
                self._factors |= find_factors(separate, DEFAULT_READER, advice)

    def open_threads(self, files: Sequence[Path]) -> AbstractContextManager[Mapper]:
        """Return `worker_threads` for as many of these images as fit into memory at once."""
        n_pixels = _RELATIVE_MEMORY * max(map(count_pixels, files))
        return worker_threads(min(count_threads(self.segmenter.device, n_pixels), len(files)))

    def __call__(self, file: Path, extra: Any = None) -> DescribedImage:
        with stop_flag.raises_at_once(), working_on(file):
            inputs = read_inputs(Sources(file, self.reader, extra=extra))
            if inputs.valid is not None and not inputs.valid.any():
                raise InputError(f"{file} has only transparent or nodata pixels")
            # Transparent pixels are masked, because a white margin would create objects along its edge.
            picture = self.segmenter.prepare(replace(inputs, mask=inputs.valid))
            opacity = inputs.image.opacity
            if opacity is not None and np.mean((opacity > 0) & (opacity < 1)) > 0.5:
                text = "%s is translucent; if its alpha channel is a band, give `bands` 1 2 3 `extra_bands` 4"
                log_once(logger, "translucent", text, file)
            # Each image has its own scaling, but absolute intensities often define a class.
            whole = self.reader.read_whole(file)
            bands, factor = whole.split_bands(), self._factors.get(file, 1)
            stored = [(each, factor) for each in bands.values()] * (3 if len(bands) == 1 else 1)
            extras = []
            if picture.extra is not None:
                parts = extra.read_unresized(picture.shape)
                factors = [
                    self._factors.get(each.path, 1) for each, part in parts for _ in range(part.shape[2])
                ]
                extras = list(zip(np.moveaxis(picture.extra, 2, 0), factors, strict=False))
            self._check_bands(file, len(stored), len(extras))
            channels = [*((each, 1) for each in np.moveaxis(picture.rgb, 2, 0)), *stored, *extras]
            labels, features, boundaries = self._describe(file.resolve(), picture, channels)
            has_nodata = inputs.inside is not None
            return DescribedImage(picture.original_rgb, labels, features, boundaries, bands, has_nodata)

    def _describe(
        self, file: Path, picture: Picture, channels: Sequence[tuple[np.ndarray, float]]
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the labels, the features and the boundary map, given channels (H, W) with their scales."""
        if file in self._kept:
            return pickle.loads(zlib.decompress(self._kept[file]))
        regions, learned, boundaries = self.segment(picture)
        measures = regions.mean_of, regions.std_of
        statistics = [scale * measure(each) for each, scale in channels for measure in measures]
        described = regions.labels, np.column_stack([*learned, *statistics]), boundaries
        if file in self.repeated:
            self._kept[file] = zlib.compress(pickle.dumps(described), level=1)
        return described

    def segment(self, picture: Picture) -> tuple[Superpixels, list[np.ndarray], np.ndarray]:
        """Return superpixels, the mean (S,) of each learned feature, and the boundary map (H, W)."""
        regions, learned, boundaries, window = segment_with_maps(self.segmenter, picture, self.spixel_size)
        labels = regions.labels if window is None else regions.labels[window]
        rows, cols = (np.arange(length, dtype=np.int32) // regions.reduced_by for length in labels.shape)
        pairs = labels.ravel() - OUTSIDE, (rows[:, None] * learned.shape[2] + cols).ravel()
        overlaps = csr_array((np.ones(labels.size, np.float32), pairs))  # superpixels by cells
        means = [((overlaps @ each.ravel())[1:] / regions.sizes).astype(np.float32) for each in learned]
        boundaries = upsample_cells(255 * boundaries[..., None], regions.reduced_by, labels.shape)
        boundaries = np.rint(boundaries[..., 0]).astype(np.uint8)
        return regions, means, paste_values(boundaries, 0, window=window, shape=picture.shape)

    def _check_bands(self, file: Path, n_bands: int, n_extra: int) -> None:
        found = "1 or 3 bands" if n_bands == 3 else f"{n_bands} bands"
        found += f" and {n_extra} extra channels" if n_extra else ""
        self._first = self._first or (file, found)
        first, expected = self._first
        if found != expected:
            raise InputError(
                f"{file} has {found}, but {first} has {expected}; all images need the same bands"
            )


def choose_bands(reader: ImageReader, file: Path) -> ImageReader:
    """Select the first bands for the superpixels, if neither the user nor a file names the colors."""
    if reader.bands is not None:
        return reader
    with suppress(InputError):  # If the file is damaged, `read_bands` says so.
        reader.read(file)
        return reader
    bands = tuple(read_bands(file))[:3]
    text = "classes use all bands of %s, and superpixels use %s; `bands` selects others for these"
    logger.info(text, file, " ".join(map(str, bands)))
    return reader._replace(bands=bands)


def segment_with_maps(
    segmenter: Segmenter, picture: Picture, spixel_size: float
) -> tuple[Superpixels, np.ndarray, np.ndarray, WindowIndex | None]:
    """Return superpixels, the learned features (C, h, w), and the probability of a boundary (h, w).

    Both maps keep the resolution at which they were computed, and cover the window that is returned last.
    """
    regions, maps = segment_encoded(segmenter, picture, Request(0, spixel_size))
    regions, learned = replace(regions, hierarchy=None), np.empty((0, *maps.small.shape))
    maps = maps._replace(features=maps.features.new_empty(0), context=())  # frees memory for the second pass
    if segmenter.model.n_learned_features:
        learned = learned_features(segmenter, maps)
    boundaries = maps.contours if maps.predicted_boundaries is None else maps.predicted_boundaries
    boundaries = np.zeros(maps.small.shape, np.float32) if boundaries is None else boundaries
    return regions, learned, boundaries, maps.plan.window
