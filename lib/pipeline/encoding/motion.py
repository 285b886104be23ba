"""Describe optical flow by the motion that remains when the motion of the camera is removed."""

import math
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.hyperparameters import PipelineSettings
from lib.pipeline.arrays import sort
from lib.pipeline.encoding.descriptors import Cues, find_slopes
from lib.pipeline.preprocessing.resampling import average_blocks, fill_holes

# Flow is described at a quarter of the size of a DAVIS frame, because estimated flow has no finer detail.
_N_CELLS = 120 * 214
_MIN_SPEED = 0.25  # cells per frame; slower motion is mostly noise, so it is not amplified
_STILL_SPEED = 0.02  # cells per frame; if nothing is faster than this, the scene is still
# Parallax and water look like moving objects, but they move most of the image. Flow has half its weight if
# the median speed is this fraction of the speed of the fastest objects.
_MAX_BACKGROUND_SPEED = 0.12
_MIN_RELIABILITY = 0.1  # A lower weight is set to 0, so that parallax alone gives exactly the RGB result.
# The unit of speed is the 98th percentile, so an object below 2 % of the image does not set it. Such an
# object is recognized by moving at more than 4 times that speed.
_OUTSTANDING = math.asinh(4)
_N_FITS, _FIT_STEP = 24, 6  # the camera's motion is refitted this often, to every sixth row and column
_MIN_ERROR = 1e-3  # cells per frame; bounds the weights of the fit


# These keep the fit from following a large object, and were chosen on the DAVIS training videos.
_BORDER_WEIGHT = 20.0  # additional weight at the border of the image, which is mostly background
_CURVATURE_PENALTY = 0.03  # on the norm of the quadratic terms, relative to the mean error
_N_L1_FITS = 5  # These fits approximate the L1 norm. In later ones, far outliers lose all influence.
_RIDGE = 1e-9  # keeps the equations regular if a tiny grid has fewer points than the fit has terms


class Motion(NamedTuple):
    """Motion of a batch relative to the background, on a grid of (h, w) cells; see `describe_flow`."""

    vectors: Tensor  # (B, h, w, 4): [fw_dy, fw_dx, bw_dy, bw_dx], about 1 long on the fastest objects
    speeds: Tensor  # (B, h, w, 2): lengths of the forward and the backward vectors
    factor: int  # side of a cell, in pixels
    reliability: Tensor  # (B,): weight without training, 1 on a rigid background, down to 0 under parallax
    is_still: Tensor  # (B,): True if nothing moves relative to the camera
    camera: Tensor  # (B, h, w, 4): the flow of the background, in cells
    relative: Tensor  # (B, h, w, 4): the rest of the flow, in cells
    has_flow: Tensor  # (B, 2): False if the forward or the backward flow is zero or unknown everywhere

    @property
    def has_objects(self) -> Tensor:
        """True if any motion stands out from the background, so that `cues` are not zero, (B,)."""
        return (self.reliability > 0) | (_slower(self.speeds).amax(dim=(1, 2)) > _OUTSTANDING)

    def cues(self, settings: PipelineSettings) -> list[Cues]:
        """Return the speed of each frame as a feature, and its gradient as a boundary map.

        Motion that is far faster than the rest of the image counts fully, whatever the `reliability`.
        """
        slower, reliability = _slower(self.speeds), self.reliability[:, None, None]
        speed = reliability * slower + (1 - reliability) * (slower - _OUTSTANDING).clamp(min=0)
        edges = settings.motion_edge_weight * torch.hypot(*find_slopes(speed))
        frames = zip(settings.motion_weight * speed[..., None], edges, strict=True)
        return [Cues(features, None, its_edges, self.factor) for features, its_edges in frames]

    @property
    def descriptors(self) -> Tensor:
        """The vectors and their lengths, (B, h, w, 6), which are the input of a flow model."""
        return torch.cat([self.vectors, self.speeds], dim=3)


def describe_flow(flow: Tensor) -> Motion:
    """Describe forward and backward flow, (B, H, W, 4) float32, by the motion relative to the background.

    A direction without any motion, as in the first and the last frame, is replaced by the negative of the
    other one. The device must support float64.
    """
    factor = max(1, round(math.sqrt(flow.shape[1] * flow.shape[2] / _N_CELLS)))
    coarse = average_blocks(flow, factor) / factor
    has_flow = (coarse.abs() > 0).any(dim=1).any(dim=1).unflatten(1, (2, 2)).any(dim=2)
    if not has_flow.all():
        coarse = coarse.where(has_flow.repeat_interleave(2, dim=1)[:, None, None], -coarse.roll(2, dims=3))
    coarse = fill_holes(coarse)
    camera = fit_camera(coarse)
    relative = coarse - camera
    speeds = torch.hypot(relative[..., ::2], relative[..., 1::2])
    median, fastest, highest = find_quantiles(_slower(speeds).flatten(1), 0.5, 0.98, 1)
    unit = fastest.clamp(min=_MIN_SPEED)
    # Long vectors are shortened along their direction, so that rotating the flow rotates the descriptors.
    lengths = torch.asinh(speeds / unit[:, None, None, None])
    vectors = relative * (lengths / speeds.clamp(min=1e-12)).repeat_interleave(2, dim=3)
    reliability = 1 / (1 + (torch.asinh(median / unit) / _MAX_BACKGROUND_SPEED) ** 4)
    is_still = highest <= _STILL_SPEED
    reliability = reliability.masked_fill(is_still | (reliability < _MIN_RELIABILITY), 0)
    return Motion(vectors, lengths, factor, reliability, is_still, camera, relative, has_flow)


def fit_camera(flow: Tensor) -> Tensor:
    """Return the motion of the background in finite flow (B, h, w, C).

    The motion of a plane under a moving camera is quadratic in the position. It is fitted by iteratively
    reweighted least squares, so that moving objects count as outliers.
    """
    axes = (torch.linspace(-0.5, 0.5, n, dtype=torch.float64, device=flow.device) for n in flow.shape[1:3])
    y, x = torch.meshgrid(*axes, indexing="ij")
    basis = torch.stack([torch.ones_like(x), x, y, x * x, x * y, y * y])
    points = basis[:, ::_FIT_STEP, ::_FIT_STEP].flatten(1)  # (6, P)
    vectors = flow[:, ::_FIT_STEP, ::_FIT_STEP].flatten(1, 2).mT.contiguous().double()  # (B, C, P)
    # One product with the weights gives both sides of the normal equations.
    terms = torch.cat([points.expand(len(flow), -1, -1), vectors], dim=1)
    from_center = 2 * points[1:3].abs().amax(dim=0)  # 1 at the border
    prior = 1 + _BORDER_WEIGHT * from_center**4
    weights = prior = (prior / prior.sum()).expand(len(flow), -1)
    penalties = points.new_full((len(flow), 6), _RIDGE)
    for fit_idx in range(_N_FITS):
        matrix, targets = ((points * weights[:, None]) @ terms.mT).tensor_split([6], dim=2)
        # Unlike `solve`, this function does not wait for a GPU.
        coefficients, _ = torch.linalg.solve_ex(matrix + penalties.diag_embed(), targets)
        errors = (vectors - coefficients.mT @ points).square_().sum(dim=1).sqrt_()
        typical = find_quantiles(errors, 0.5)[0][:, None]
        weights = prior / errors.add(typical, alpha=0.1).add_(_MIN_ERROR)
        if fit_idx >= _N_L1_FITS:
            weights /= errors.div_(typical + _MIN_ERROR).add_(1)
        curvature = torch.linalg.vector_norm(coefficients[:, 3:], dim=(1, 2))[:, None]
        penalties[:, 3:] = _CURVATURE_PENALTY / (curvature + _MIN_ERROR)
    return (basis.flatten(1).T @ coefficients).to(flow.dtype).view(flow.shape)


def remove_camera_motion(flow: np.ndarray) -> np.ndarray:
    """Subtract the motion of the background from the finite flow (h, w, C) of a single frame."""
    return flow - fit_camera(torch.from_numpy(np.array([flow])))[0].numpy()


def find_quantiles(values: Tensor, *fractions: float) -> list[Tensor]:
    """Return quantiles of each row of values (B, n). This takes fewer operations than `torch.quantile`."""
    ordered = sort(values)
    positions = [fraction * (values.shape[1] - 1) for fraction in fractions]
    return [ordered[:, math.floor(each)].lerp(ordered[:, math.ceil(each)], each % 1) for each in positions]


def _slower(speeds: Tensor) -> Tensor:
    """Return the lower speed of both directions, (B, h, w), because occlusions spoil one at a time."""
    return torch.minimum(speeds[..., 0], speeds[..., 1])
