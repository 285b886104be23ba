"""Describe motion by warping errors, which test hypotheses about each pixel against the adjacent frames.

Estimated flow is blurred, and misses thin parts. The difference between a frame and its warped neighbor is
as sharp as the frame itself, and is low exactly where the hypothesis is right.
"""

import numpy as np
import torch
import torch.nn.functional as F
from scipy.ndimage import uniform_filter
from torch import Tensor

from lib.pipeline.encoding.motion import Motion, has_motion
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import fill_holes

# Flow bleeds across boundaries, so the slowest and the fastest motion nearby are hypotheses too. Each is a
# local mean with the weights exp(preference * speed). The pairs are the preference and the window in cells.
_SLOWEST, _FASTEST = (-7, 13), (4, 7)
_MAX_SPEED = 2  # in the unit of `Motion.speeds`; keeps outliers from dominating a mean
_NOISE = 3  # gray levels; larger errors are compressed logarithmically
_OFFSET = 0.7  # centers the descriptors, so that zeros, which stand for missing neighbors, are neutral
_EXPOSURE_STEP = 7  # The exposure is compared in every seventh row and column.


def warping_errors(picture: Picture, motion: Motion) -> np.ndarray | None:
    """Warp the neighbors of a frame onto it by four hypotheses of the motion, and compare the colors.

    The hypotheses are the flow, the motion of the camera, and the slowest and the fastest motion nearby. A
    neighbor does not count if the flow to it is zero everywhere, which marks a shot change or a repeat.

    Parameters
    ----------
    picture : Picture
        The frame with its flow and its neighbors, at the resolution of the fusion network.
    motion : Motion
        Result of `describe_flow` for that flow.

    Returns
    -------
    ndarray, shape (H, W, 9), float32, or None without a neighbor
        The lower error of the two neighbors under each hypothesis, which ignores occlusions, then the higher
        errors, which show them, and last the local contrast, without which a low error says nothing.
    """
    assert picture.flow is not None
    (previous, following), (height, width) = picture.neighbors, picture.shape
    directions = [
        (neighbor, channels)
        for neighbor, channels in ((following, slice(0, 2)), (previous, slice(2, 4)))
        if neighbor is not None and has_motion(picture.flow[..., channels])
    ]
    if not directions:
        return None

    cells = motion.camera, _nearby_motion(motion, *_SLOWEST), _nearby_motion(motion, *_FASTEST)
    coarse = motion.factor * torch.stack([_to_planes(each) for each in cells])
    upsampled = F.interpolate(coarse, scale_factor=motion.factor, mode="bilinear")[..., :height, :width]
    hypotheses = torch.cat([_to_planes(fill_holes(picture.flow))[None], upsampled])  # (4, 4, H, W)

    image = _to_planes(picture.rgb)
    errors = [_compare(image, _warp(_to_planes(each), hypotheses[:, axes])) for each, axes in directions]
    lower, higher = torch.minimum(errors[0], errors[-1]), torch.maximum(errors[0], errors[-1])
    levels = torch.cat([lower, higher, _local_contrast(image)])
    return levels.div_(_NOISE).add_(1).log_().sub_(_OFFSET).movedim(0, -1).numpy()


def _nearby_motion(motion: Motion, preference: float, size: int) -> np.ndarray:
    """Return a local mean of the flow (h, w, 4) that favors slow or fast cells, relative to the camera."""
    speed = np.minimum((motion.speeds[..., :1] + motion.speeds[..., 1:]) / 2, _MAX_SPEED)
    weights = np.exp(preference * speed)
    sums = np.concatenate([weights * motion.relative, weights], axis=2)
    for _ in range(2):  # Two box filters make a triangular one.
        sums = uniform_filter(sums, size, axes=(0, 1))
    return motion.camera + sums[..., :-1] / sums[..., -1:]


def _warp(neighbor: Tensor, flows: Tensor) -> Tensor:
    """Sample a neighbor (3, H, W) where flows (N, 2, H, W) of (dy, dx) point; returns (N, 3, H, W)."""
    height, width = neighbor.shape[1:]
    y, x = ((2 * torch.arange(n, device="cpu").float() + 1) / n - 1 for n in (height, width))
    grid = torch.stack([x + flows[:, 1] * (2 / width), y[:, None] + flows[:, 0] * (2 / height)], dim=1)
    batch = neighbor.expand(len(flows), -1, -1, -1)
    return F.grid_sample(batch, grid.movedim(1, -1), padding_mode="border", align_corners=False)


def _compare(image: Tensor, warped: Tensor) -> Tensor:
    """Return the mean color errors (N, H, W) at equal exposure, so that flicker is not taken for motion."""
    sampled = np.s_[:, ::_EXPOSURE_STEP, ::_EXPOSURE_STEP]
    ratios = (image[sampled] + 1) / (warped[0][sampled] + 1)
    gains = ratios.flatten(1).median(dim=1).values[:, None, None]
    return warped.mul_(gains).clamp_(max=255).sub_(image).abs_().mean(dim=1)


def _local_contrast(image: Tensor) -> Tensor:
    """Return the mean color error (1, H, W) that a shift of one pixel causes along the rows and columns."""
    padded = F.pad(image, (1, 1, 1, 1), mode="replicate")
    dy, dx = padded[:, :, 1:-1].diff(dim=1).abs().mean(dim=0), padded[:, 1:-1].diff(dim=2).abs().mean(dim=0)
    return (dy[:-1] + dy[1:] + dx[:, :-1] + dx[:, 1:])[None] / 4


def _to_planes(values: np.ndarray) -> Tensor:
    """Return a copy of an array (H, W, C) as a contiguous float32 tensor (C, H, W)."""
    return torch.from_numpy(np.moveaxis(values, 2, 0).astype(np.float32, order="C"))
