"""Training crops for a network whose inputs come from frozen networks.

Those inputs take far longer than a training step on a crop. An *example* is therefore an augmented image
whose inputs are computed once, exactly as in inference, and which then supplies several crops. Examples pass
through a short sliding window, so the memory does not depend on the size of the dataset or on the length of
the run.
"""

import logging
import math
from typing import Any

import numpy as np
from skimage.segmentation import find_boundaries

from lib.datasets.base import SegmentedImage
from lib.pipeline.plan import choose_factor
from lib.runtime.ranks import n_ranks
from lib.training.crops import TrainingCrops, flip_and_turn
from lib.training.recipe import Recipe
from model import SuperpixelModel

logger = logging.getLogger(__name__)

ALIGNMENT = 16  # pixels of the trained network; crops are aligned with its coarsest input

# Batches take turns among independent streams of examples, so that workers and ranks do not compute the same
# example twice. The windows of all streams together hold 1 GB for 480p frames.
_N_STREAMS, _WINDOW = 8, 16
_ON_BOUNDARY = 0.75  # probability that a crop is placed on a boundary, because an object may be small


class ExampleCrops(TrainingCrops):
    """Endless stream of crops from the examples that a subclass computes in `make_example`."""

    def __init__(self, dataset: Any, recipe: Recipe, *, crops_per_example: int) -> None:
        super().__init__(dataset, recipe, factor=2)
        self.windows: list[dict[int, Any]] = [{} for _ in range(_N_STREAMS)]
        self.crops_per_example = crops_per_example
        n_crops = recipe.n_steps * recipe.batch_size * n_ranks()
        n_read = min(len(dataset), n_crops, n_crops // crops_per_example + 2 * _N_STREAMS)
        if n_read < len(dataset):
            text = "the run samples up to %d of the %d training images; a higher `n_steps` samples more"
            logger.warning(text, n_read, len(dataset))

    def limit_workers(self, n_workers: int) -> int:
        """Return the most workers that divide the streams among them. Others would repeat the examples."""
        n_streams = _N_STREAMS // math.gcd(_N_STREAMS, n_ranks())  # that reach this rank
        return max((n for n in range(1, n_workers + 1) if n_streams % n == 0), default=0)

    def make_example(self, number: int) -> Any:
        """Draw an image, augment it, and compute its inputs."""
        raise NotImplementedError

    def draw_example(self, sample_idx: int, rng: np.random.Generator) -> Any:
        """Return an example from the current window, and compute it if it is new."""
        turn, stream = divmod(sample_idx // self.recipe.batch_size, _N_STREAMS)
        end = 2 + turn * self.recipe.batch_size // self.crops_per_example
        start, window = max(0, end - _WINDOW), self.windows[stream]
        for outdated in [position for position in window if not start <= position < end]:
            del window[outdated]
        position = int(rng.integers(start, end))
        if position not in window:
            window[position] = self.make_example(position * _N_STREAMS + stream)
        return window[position]

    def orient(self, image: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
        """Flip and turn an image at random, as far as the recipe allows."""
        n_quarter_turns = int(rng.integers(4)) if self.recipe.quarter_turns else 0
        if self.recipe.vertical_flips and rng.random() < 0.5:
            n_quarter_turns += 2  # Together with the random horizontal flip, this is a vertical flip.
        return flip_and_turn(image, is_flipped=rng.random() < 0.5, n_quarter_turns=n_quarter_turns)

    def draw_corner(
        self, shape: tuple[int, ...], boundary_pixels: np.ndarray, rng: np.random.Generator
    ) -> np.ndarray:
        """Return the aligned top left corner of a crop in an example (h, w); see `sample_boundaries`."""
        size, last_corner = self.size, np.subtract(shape, self.size)
        corner = rng.integers(last_corner, endpoint=True)
        if len(boundary_pixels) and rng.random() < _ON_BOUNDARY:
            corner = rng.choice(boundary_pixels) - rng.integers(size // 8, 7 * size // 8, size=2)
        return (ALIGNMENT * np.round(corner / ALIGNMENT).astype(int)).clip(0, last_corner)


def choose_usual_factor(model: SuperpixelModel, image: SegmentedImage) -> int:
    """Return the factor by which inference downsamples an image for 200 superpixels."""
    height, width = image.image_rgb.shape[:2]
    return choose_factor(model, (height, width), math.sqrt(height * width / 200))


def sample_boundaries(labels: np.ndarray) -> np.ndarray:
    """Return the positions (n, 2) of some of the boundaries in a label map."""
    return 4 * np.argwhere(find_boundaries(labels[::4, ::4]))
