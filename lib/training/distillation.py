"""Distill the features of a teacher into a network that may work at a lower resolution.

The teacher takes far longer than a training step of its student, so it runs once for each image.
"""

import copy
import logging
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.datasets.base import check_image
from lib.losses import local_differences
from lib.networks.inputs import InputScales, model_input, rgb_to_lab
from lib.networks.layers import N_BASE_CHANNELS
from lib.pipeline.preprocessing.image import as_batch
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.runtime.signals import stop_flag
from lib.training.crops import TrainingCrops, draw_index
from lib.training.recipe import Recipe
from model import SuperpixelModel

logger = logging.getLogger(__name__)

_MAX_IMAGES, _MAX_SIDE = 400, 480  # At half resolution, the targets then take at most 0.9 GB.
# A short run uses fewer images, so that the teacher does not take longer than the training steps.
_MIN_IMAGES, _CROPS_PER_IMAGE = 12, 32
_N_FITTED_IMAGES, _STEPS_PER_FITTED_IMAGE = 16, 50
_N_SPIXELS = 200  # sets the scale of the position that both networks take as input


class DistillationCrops(TrainingCrops):
    """Random crops of the input of a student, with the features that its teacher computes."""

    def __init__(
        self, dataset: Any, recipe: Recipe, *, teacher: SuperpixelModel, scales: InputScales, factor: int
    ) -> None:
        super().__init__(dataset, recipe, factor=factor)
        n_crops = min(recipe.distill_steps, recipe.n_steps) * recipe.batch_size
        n_images = min(len(dataset), _MAX_IMAGES, n_crops, max(_MIN_IMAGES, n_crops // _CROPS_PER_IMAGE))
        logger.info("computing the features of the teacher for %d training images", n_images)
        teacher = copy.deepcopy(teacher).cpu()
        images = (self.draw_image(idx).image_rgb for idx in range(n_images))
        # Workers that are not forked would need a file descriptor for each tensor, so these are arrays.
        self.examples = [_run_teacher(teacher, each, scales, factor).half().numpy() for each in images]
        self.size = min(self.size, *(min(each.shape[1:]) for each in self.examples))

    def __getitem__(self, sample_idx: int) -> dict[str, Tensor]:
        """Return the input `channels`, (5, h, w), and the learned features `target`, (C, h, w)."""
        example = self.examples[draw_index(len(self.examples), self.recipe.seed, sample_idx)]
        size = self.size
        rng = np.random.default_rng([self.recipe.seed, 6, sample_idx])
        top, left = rng.integers(np.subtract(example.shape[1:], size), endpoint=True)
        crop = torch.from_numpy(example[:, top : top + size, left : left + size].astype(np.float32))
        return {"channels": crop[:N_BASE_CHANNELS], "target": crop[N_BASE_CHANNELS:]}


def fit_shortcut(
    teacher: SuperpixelModel, dataset: Any, scales: InputScales, factor: int, n_steps: int
) -> Tensor:
    """Return the linear map (C, 5) from the input channels that best explains the features of a teacher.

    A run with few training steps, `n_steps`, fits the map to fewer images.
    """
    n_images = min(_N_FITTED_IMAGES, 2 + n_steps // _STEPS_PER_FITTED_IMAGE)
    indices = np.unique(np.linspace(0, len(dataset) - 1, n_images).astype(int))
    rows = []
    for idx in indices.tolist():
        example = _run_teacher(teacher, check_image(dataset[idx]).image_rgb, scales, factor)
        rows += [each[0].flatten(1).T.numpy() for each in local_differences(example[None])]
    channels, features = np.split(np.concatenate(rows), [N_BASE_CHANNELS], axis=1)
    return torch.from_numpy(np.linalg.lstsq(channels, features, rcond=1e-3)[0].T)


@torch.no_grad()
def _run_teacher(teacher: SuperpixelModel, image_rgb: np.ndarray, scales: InputScales, factor: int) -> Tensor:
    """Return the student's input and the teacher's features for the center of an image, (5 + C, h, w)."""
    stop_flag.raise_if_set()
    top, left = np.maximum(np.subtract(image_rgb.shape[:2], _MAX_SIDE), 0) // 2
    image_rgb = image_rgb[top : top + _MAX_SIDE, left : left + _MAX_SIDE]

    def to_channels(block_size: int) -> Tensor:
        image_lab = rgb_to_lab(as_batch(average_blocks(image_rgb, block_size)))
        return model_input(teacher, image_lab, _N_SPIXELS, scales)

    teacher_factor = min(teacher.pipeline.downsampling, factor)
    features = teacher.pixel_features(to_channels(teacher_factor))[:, : teacher.n_learned_features]
    target = F.avg_pool2d(features, factor // teacher_factor, ceil_mode=True)
    return torch.cat([to_channels(factor), target], dim=1)[0]
