"""Training crops of a composite that takes unit-free descriptors of its extra channels.

Descriptors depend on the whole image, for example through the camera's motion, so they are computed before
an image is cropped.
"""

import copy
import logging
import math
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from scipy.ndimage import maximum_filter
from torch import Tensor

from lib.datasets.base import SegmentedImage, check_image
from lib.encoding.guidance import choose_cell_size
from lib.encoding.motion import describe_flow
from lib.encoding.steps import describe_steps
from lib.legacy_stages.encoder import TRAINED_FIT, contour_network_input, describe_motion
from lib.legacy_stages.rank_descriptors import describe_ranks
from lib.networks.fusion import N_FLOW_DESCRIPTORS
from lib.preprocessing.image import Picture, as_batch
from lib.preprocessing.resampling import average_blocks, fit_extra, middle_of_blocks, upsample_cells
from lib.runtime.errors import InputError
from lib.runtime.ranks import n_ranks
from lib.runtime.signals import stop_flag
from lib.training.crops import TrainingCrops, boundary_targets, draw_index, fill_thin_void
from lib.training.recipe import Recipe
from model import SuperpixelModel

logger = logging.getLogger(__name__)

_CROP_CELLS = 96  # side of a crop of the boundary network
_MIN_EXTENT, _MAX_EXTENT = 0.7, 1.3  # of the square that is resized to a crop, relative to the crop
_ON_BOUNDARY = 0.6  # probability that a crop is placed on a boundary; a moving object may be small
_MAX_PIXELS = 2**20  # larger images are downsampled, as they mostly are in inference
_CACHE_BYTES = 2**31  # holds 3,400 frames of DAVIS; further images are described again for each crop

# Augmentation of flow: the probabilities of forward flow alone and of a still scene, and the largest factor
# by which the motion is scaled.
_FORWARD_ONLY, _STILL, _MAX_GAIN = 0.2, 0.04, 1.5


def _to_picture(image: SegmentedImage, *, is_flow: bool) -> Picture:
    """Return a training image as the pipeline takes it."""
    if image.extra is None:
        raise InputError(f"{image.name} has no extra channels, but a composite model needs them")
    extra = fit_extra(image.extra, image.image_rgb.shape[:2], name=image.name)
    return Picture(image.image_rgb, flow=extra) if is_flow else Picture(image.image_rgb, extra=extra)


class DescribedCrops(TrainingCrops):
    """Crops for the second feature network.

    `extra` holds the input of that network. Except for flow, `guide` holds the fixed features of the steps.
    """

    def __init__(
        self, dataset: Any, recipe: Recipe, *, factor: int, model: SuperpixelModel, is_flow: bool
    ) -> None:
        super().__init__(dataset, recipe, factor=factor)
        self.settings, self.is_flow = model.pipeline, is_flow
        self.n_extra_channels = model.inputs.n_channels

    def draw_image(self, sample_idx: int) -> SegmentedImage:
        image = super().draw_image(sample_idx)
        picture = _to_picture(image, is_flow=self.is_flow)
        if picture.flow is not None:
            channels = describe_motion(describe_flow(picture.flow, TRAINED_FIT), picture.shape).channels
            return image._replace(extra=channels, n_vector_channels=channels.shape[2])
        assert picture.extra is not None
        cell_size = choose_cell_size(picture.shape, is_halved=False)
        features = np.zeros_like(picture.extra)  # Channels without steps keep zeros, so that all crops fit.
        cues = describe_steps(picture.extra, cell_size, cell_size, self.settings)
        if cues is not None and cues.features is not None:
            features[..., : cues.features.shape[2]] = upsample_cells(cues.features, cell_size, picture.shape)
        extra = np.concatenate([describe_ranks(picture.extra, cell_size).channels, features], axis=2)
        return image._replace(extra=extra, n_vector_channels=0)

    def __getitem__(self, sample_idx: int) -> dict[str, Tensor]:
        sample = super().__getitem__(sample_idx)
        sample["extra"], sample["guide"] = sample["extra"].tensor_split([self.n_extra_channels])
        return sample


class ExtraContourCrops(TrainingCrops):
    """Crops for the boundary network of a composite, on the coarse grid of the descriptors.

    Describing an image takes far longer than a crop, so images are described once and kept in memory.
    """

    def __init__(self, dataset: Any, recipe: Recipe, *, model: SuperpixelModel, is_flow: bool) -> None:
        super().__init__(dataset, recipe)
        self.settings, self.is_flow = model.pipeline, is_flow
        self.with_foreground = model.with_foreground
        self.n_vector_channels = model.inputs.n_channels * (1 if is_flow else 2)
        self.detector = copy.deepcopy(model.contours).cpu().eval() if model.contours else None
        self.cache: dict[int, np.ndarray] = {}
        n_used, n_bytes = min(len(dataset), recipe.n_steps * recipe.boundary_crops * n_ranks()), 0
        logger.info("computing the descriptors of %d training images", n_used)
        for sample_idx in range(n_used):
            stop_flag.raise_if_set()
            idx = draw_index(len(dataset), recipe.seed, sample_idx)
            self.cache[idx] = self._read_cells(idx)
            n_bytes += self.cache[idx].nbytes
            if n_bytes > _CACHE_BYTES:
                break

    def __getitem__(self, sample_idx: int) -> dict[str, Tensor]:
        """Return `inputs`, (D + 4, h, w), and `foreground`, `contours` and `is_annotated`, (1, h, w)."""
        idx = draw_index(len(self.dataset), self.recipe.seed, sample_idx)
        cells = self.cache[idx] if idx in self.cache else self._read_cells(idx)
        rng = np.random.default_rng([self.recipe.seed, 5, sample_idx])
        crop = _draw_crop(cells, rng)
        if rng.random() < 0.5:
            crop = crop.flip(2)
            crop[1 : self.n_vector_channels : 2] *= -1
        inputs, targets, is_annotated = crop[:-3], crop[-3:-1], crop[-1:]
        if self.is_flow:
            _augment_motion(inputs[:N_FLOW_DESCRIPTORS], targets, rng)
        # With few training scenes, the network would recognize objects by their colors.
        colors = inputs[-3:][torch.from_numpy(rng.permutation(3))]
        inputs[-3:] = colors * float(rng.uniform(0.5, 1.3) * rng.choice([-1, 1]))
        return {
            "inputs": inputs,
            "foreground": targets[:1],
            "contours": targets[1:],
            "is_annotated": is_annotated,
        }

    def _read_cells(self, idx: int) -> np.ndarray:
        """Return the inputs, the foreground, the boundaries and where both are known, (h, w, D + 7)."""
        image = check_image(self.dataset[idx])
        picture = _to_picture(image, is_flow=self.is_flow)
        factor = math.ceil(math.sqrt(math.prod(picture.shape) / _MAX_PIXELS))
        is_halved = self.settings.downsampling > 1 and math.prod(picture.shape) >= self.settings.min_pixels
        factor *= self.settings.downsampling if is_halved else 1
        picture = picture.downsample(factor)
        if picture.flow is not None:
            descriptors = describe_motion(describe_flow(picture.flow, TRAINED_FIT), picture.shape)
        else:
            assert picture.extra is not None
            descriptors = describe_ranks(picture.extra, choose_cell_size(picture.shape, is_halved=is_halved))
        rgb_contours = np.zeros(picture.shape, np.float32)
        if self.detector is not None:
            scale = self.settings.downsampling / 2
            with torch.no_grad():
                rgb_contours = self.detector.detect(as_batch(picture.array), scale).contours[0, 0].numpy()
        inputs = contour_network_input(descriptors, picture.rgb, rgb_contours)

        # Annotators often leave a thin void band between two objects, which is a boundary too.
        annotations = [middle_of_blocks(labels, factor) for labels in image.annotations]
        annotations = [fill_thin_void(labels, 2 * descriptors.factor) for labels in annotations]
        targets = boundary_targets(annotations)
        # The band is 1 cell wide. Without a foreground that tells its sides apart, it needs up to 2 cells.
        radius = (descriptors.factor - self.with_foreground) // 2
        contours = maximum_filter(targets["contours"][0].numpy(), 2 * radius + 1)
        foreground = np.mean([labels > 0 for labels in annotations], axis=0, dtype=np.float32)
        truth = np.dstack([foreground, contours, targets["is_annotated"][0].float().numpy()])
        return np.dstack([inputs, average_blocks(truth, descriptors.factor)]).astype(np.float16)


def _draw_crop(cells: np.ndarray, rng: np.random.Generator) -> Tensor:
    """Resize a random square of `_read_cells` to a crop, (D + 7, `_CROP_CELLS`, `_CROP_CELLS`) float32."""
    shape = np.array(cells.shape[:2])
    scale = math.exp(rng.uniform(math.log(_MIN_EXTENT), math.log(_MAX_EXTENT)))
    extent = min(round(scale * _CROP_CELLS), *shape)
    corner = rng.integers(shape - extent + 1)
    boundary = 4 * np.argwhere(cells[::4, ::4, -2] > 0)
    if rng.random() < _ON_BOUNDARY and len(boundary):
        corner = (rng.choice(boundary) - rng.integers(extent, size=2)).clip(0, shape - extent)
    top, left = corner
    square = as_batch(cells[top : top + extent, left : left + extent]).float()
    return F.interpolate(square, size=_CROP_CELLS, mode="bilinear")[0]


def _augment_motion(motion: Tensor, targets: Tensor, rng: np.random.Generator) -> None:
    """Randomly change the descriptors of flow, (6, h, w), and their targets in place."""
    if rng.random() < 0.5:  # reverse time
        motion[:] = motion[[2, 3, 0, 1, 5, 4]]
    if rng.random() < _FORWARD_ONLY:
        motion[2:4], motion[5] = -motion[:2], motion[4]
    angle = rng.uniform(0, 2 * math.pi)  # the direction of motion says nothing about boundaries
    dy, dx = motion[0:4:2].clone(), motion[1:4:2].clone()
    motion[0:4:2] = math.cos(angle) * dy - math.sin(angle) * dx
    motion[1:4:2] = math.sin(angle) * dy + math.cos(angle) * dx
    motion *= _MAX_GAIN ** rng.uniform(-1, 1)
    if rng.random() < _STILL:  # without motion, the network must not guess objects from their colors
        motion *= 0.02
        targets[:] = 0
