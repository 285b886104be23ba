"""The loss of one step of the propagation network, for R regions and C labels. Label 0 is the background."""

from collections.abc import Sequence

import torch
from torch import Tensor

from lib.apps.video_masks.propagation.region_tensors import Regions

TERM_WEIGHTS = {"iou": 1.0, "cross_entropy": 0.5, "strays": 0.07, "outlines": 0.15}
_ROUND_WEIGHTS = (0.2, 0.2, 0.3, 1.0)  # of the results before and after each round of refinement
_SMOOTHING = 20  # pixels; it keeps the IoU of an absent object differentiable
_MIN_PROBABILITY = 1e-4  # It bounds the cross-entropy. A missed object far below it gets no gradient.
_MIN_AREA, _MIN_EDGES = 500, 50  # They are added to denominators, because a frame may show no object.
_STRAY_RADII = 3  # Beyond this distance from the center of an object, its label has jumped.


def compute_terms(results: Sequence[Tensor], truth: Tensor, frame: Regions) -> dict[str, Tensor]:
    """Return the terms of `TERM_WEIGHTS`, for the results of all rounds and true pixel counts, all (R, C)."""
    rounds, weights = torch.stack(list(results)), truth.new_tensor(_ROUND_WEIGHTS)
    return {
        "iou": weights @ (1 - soft_iou(rounds, truth, _SMOOTHING)[:, 1:].mean(dim=1)),
        "cross_entropy": weights @ _cross_entropy(rounds, truth),
        "strays": weights @ _measure_strays(rounds, truth, frame),
        "outlines": _measure_false_outlines(results[-1], truth, frame),
    }


def soft_iou(probabilities: Tensor, truth: Tensor, smoothing: float = 1e-3) -> Tensor:
    """Return the IoU of each label, (..., C), of probabilities (..., R, C) with pixel counts (R, C)."""
    shared = (probabilities * truth).sum(dim=-2)
    return (shared + smoothing) / (truth.sum(dim=1) @ probabilities + truth.sum(dim=0) - shared + smoothing)


def _cross_entropy(rounds: Tensor, truth: Tensor) -> Tensor:
    """Sum the cross-entropy, and divide it by a mean of the areas of the frame and the objects."""
    area = (truth.sum() * (truth[:, 1:].sum() + _MIN_AREA)).sqrt()
    return -(truth * (rounds + _MIN_PROBABILITY).log()).sum(dim=(1, 2)) / area


def _measure_strays(rounds: Tensor, truth: Tensor, frame: Regions) -> Tensor:
    """Return the logarithm of the area that a label takes far from its object, or while that is absent.

    The IoU hardly notices the first few pixels, but later steps spread them over a whole object.
    """
    areas = truth.sum(dim=0)
    weights = truth / areas.clamp(min=1)
    distances = torch.cdist(frame.centers, weights.T @ frame.centers)
    radii = ((weights * distances.square()).sum(dim=0) + frame.width**2).sqrt()
    is_stray = (truth == 0) & ((distances > _STRAY_RADII * radii) | (areas == 0))
    return (truth.sum(dim=1) @ (rounds * is_stray) / _SMOOTHING).log1p()[:, 1:].mean(dim=1)


def _measure_false_outlines(probabilities: Tensor, truth: Tensor, frame: Regions) -> Tensor:
    """Return how much the labels change within the true segments, relative to the true outlines."""
    is_inner = torch.eq(*truth.argmax(dim=1)[frame.edges])
    first, second = (probabilities.index_select(0, ends) for ends in frame.edges[:, is_inner])
    return (first - second).abs().sum() / (2 * (~is_inner).sum() + _MIN_EDGES)
