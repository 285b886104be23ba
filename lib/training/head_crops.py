"""Training crops for the head of the accurate models."""

import copy
import math
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.datasets.base import SegmentedImage, renumber
from lib.networks.head import run_encoder
from lib.pipeline.preprocessing.image import as_batch
from lib.runtime.defaults import VOID
from lib.runtime.device import resolve_precision
from lib.training.augmentation import recolor, zoom_image
from lib.training.crops import boundary_targets, fill_thin_void, flip_and_turn
from lib.training.example_crops import ALIGNMENT, ExampleCrops, choose_usual_factor, sample_boundaries
from lib.training.recipe import Recipe
from model import SuperpixelModel

_CROPS_PER_EXAMPLE = 32
_MAX_SIDE = 1024  # pixels of the image; as in inference, the encoder takes no larger input
_MIN_ZOOM, _MAX_ZOOM = 0.6, 1.4
_RECOLORED, _TURNED = 0.25, 0.25  # probabilities per example, unless the head is adapted to a domain
_CHANNEL_DROPOUT = 0.15  # probability that a crop lacks a channel of the encoder, against overfitting


class HeadExample(NamedTuple):
    """An augmented image, padded to whole crops, with the stages of the encoder."""

    image_rgb: Tensor  # (3, H, W), uint8
    stages: list[Tensor]  # each (C, H / stride, W / stride), float16
    annotations: np.ndarray  # (A, H, W), void in the padding
    targets: dict[str, Tensor]  # see `boundary_targets`
    boundary_pixels: np.ndarray  # (n, 2), at half resolution


class HeadCrops(ExampleCrops):
    """Endless stream of crops. The encoder runs on whole images, so a crop has the context of inference."""

    def __init__(self, dataset: Any, recipe: Recipe, *, model: SuperpixelModel) -> None:
        super().__init__(dataset, recipe, crops_per_example=_CROPS_PER_EXAMPLE)
        self.model = copy.deepcopy(model).to("meta")  # Workers need only its settings.
        self.with_bfloat16 = resolve_precision("auto", torch.device("cpu")) == "bf16"

    def __getitem__(self, sample_idx: int) -> dict[str, Tensor]:
        """Return `image_rgb`, each stage by its index, the `boundary_targets`, and halved `gt_labels`."""
        rng = np.random.default_rng([self.recipe.seed, 7, sample_idx])
        example = self.draw_example(sample_idx, rng)
        height, width = example.image_rgb.shape[1:]
        top, left = 2 * self.draw_corner((height // 2, width // 2), example.boundary_pixels, rng)
        bottom, right = top + 2 * self.size, left + 2 * self.size

        def cut(maps: Any, stride: int = 1) -> Any:
            return maps[:, top // stride : bottom // stride, left // stride : right // stride]

        crop = {name: cut(maps) for name, maps in {"image_rgb": example.image_rgb, **example.targets}.items()}
        for idx, (stride, stage) in enumerate(
            zip(self.model.head.stage_strides, example.stages, strict=True)
        ):
            is_kept = rng.random((len(stage), 1, 1)) >= _CHANNEL_DROPOUT
            factors = torch.from_numpy(is_kept / (1 - _CHANNEL_DROPOUT)).half()
            crop[f"stage_{idx}"] = factors * cut(stage, stride)
        # A fixed pixel of each block would shift the boundaries, so a random one supplies the labels.
        annotation, row, col = rng.integers((len(example.annotations), 2, 2))
        labels = cut(example.annotations)[annotation, row::2, col::2]
        return {**crop, "gt_labels": torch.from_numpy(renumber(labels))}

    def make_example(self, number: int) -> HeadExample:
        rng = np.random.default_rng([self.recipe.seed, 8, number])
        image = self._augment(self.draw_image(number)._replace(extra=None), rng)
        top, left = rng.integers(np.maximum(np.subtract(image.image_rgb.shape[:2], _MAX_SIDE), 0) + 1)
        part = np.s_[top : top + _MAX_SIDE, left : left + _MAX_SIDE]
        image_rgb, annotations = image.image_rgb[part], [each[part] for each in image.annotations]

        margins = [(0, max(2 * self.size - n, -n % (2 * ALIGNMENT))) for n in image_rgb.shape[:2]]
        padded = as_batch(np.pad(image_rgb, (*margins, (0, 0)), "edge"))
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=self.with_bfloat16):
            stages = [each[0].half() for each in run_encoder(self.model.encoder, padded / 255)]
        boundary_pixels = sample_boundaries(annotations[0][::2, ::2])
        annotations = [np.pad(fill_thin_void(each, 4), margins, constant_values=VOID) for each in annotations]
        targets = boundary_targets(annotations)
        return HeadExample(padded[0], stages, np.stack(annotations), targets, boundary_pixels)

    def _augment(self, image: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
        """Resize an image around the scale of inference, and recolor, flip and turn it at random."""
        zoom = math.exp(rng.uniform(math.log(_MIN_ZOOM), math.log(_MAX_ZOOM)))
        image = zoom_image(image, 2 * zoom / choose_usual_factor(self.model, image), is_flow=False)
        if self.model.has_adapted_head:  # The colors of a domain identify its objects.
            return self.orient(image, rng)
        if rng.random() < _RECOLORED:
            image = recolor(image, rng)
        n_quarter_turns = int(rng.integers(1, 4)) if rng.random() < _TURNED else 0
        return flip_and_turn(image, is_flipped=rng.random() < 0.5, n_quarter_turns=n_quarter_turns)
