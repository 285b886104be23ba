"""Describe motion by warping errors, which test hypotheses about each pixel against the adjacent frames.

Estimated flow is blurred, and misses thin parts. The difference between a frame and its warped neighbor is
as sharp as the frame itself, and is low exactly where the hypothesis is right.
"""

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.pipeline.arrays import sort
from lib.pipeline.encoding.motion import Motion
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import fill_holes
from lib.runtime.device import to_device

# Flow bleeds across boundaries, so the slowest and the fastest motion nearby are hypotheses too. Each is a
# local mean with the weights exp(preference * speed). The pairs are the preference and the window in cells.
_SLOWEST, _FASTEST = (-7, 13), (4, 7)
_MAX_SPEED = 2  # in the unit of `Motion.speeds`; keeps outliers from dominating a mean
_NOISE = 3  # gray levels; larger errors are compressed logarithmically
_OFFSET = 0.7  # centers the descriptors, so that zeros, which stand for missing neighbors, are neutral
_EXPOSURE_STEP = 7  # The exposure is compared in every seventh row and column.


def warping_errors(batch: Picture, motion: Motion) -> Tensor:
    """Warp the neighbors of frames onto them by four hypotheses of the motion, and compare the colors.

    The hypotheses are the flow, the motion of the camera, and the slowest and the fastest motion nearby. A
    neighbor does not count if the flow to it is zero everywhere, which marks a shot change or a repeat.

    Parameters
    ----------
    batch : Picture
        Tensors of the frames, their flow and their neighbors, at the resolution of the fusion network.
    motion : Motion
        Result of `describe_flow` for that flow.

    Returns
    -------
    Tensor, shape (B, H, W, 9), float32
        The lower error of the two neighbors under each hypothesis, which ignores occlusions, then the higher
        errors, which show them, and last the local contrast, without which a low error says nothing. A frame
        without a neighbor gets zeros.
    """
    assert batch.has_neighbors is not None
    (previous, following), (height, width) = batch.neighbors, batch.shape
    cells = motion.camera, _nearby_motion(motion, *_SLOWEST), _nearby_motion(motion, *_FASTEST)
    coarse = motion.factor * _to_planes(torch.cat(cells, dim=3))
    upsampled = F.interpolate(coarse, scale_factor=motion.factor, mode="bilinear")[..., :height, :width]
    hypotheses = torch.cat([_to_planes(fill_holes(batch.flow)), upsampled], dim=1).unflatten(1, (4, 4))

    image = _to_planes(batch.rgb)
    errors = [
        _compare(image, _warp(_to_planes(neighbor), hypotheses[:, :, axes]))
        for neighbor, axes in ((following, slice(0, 2)), (previous, slice(2, 4)))
        if neighbor is not None
    ]
    first, last = errors[0], errors[-1]
    counts = (batch.has_neighbors.flip(1) & motion.has_flow).T[..., None, None, None]  # following, previous
    if not counts.all():
        first, last = first.where(counts[0], last), last.where(counts[1], first)
    levels = torch.cat(
        [torch.minimum(first, last), torch.maximum(first, last), _local_contrast(image)], dim=1
    )
    return levels.div_(_NOISE).add_(1).log_().sub_(_OFFSET).mul_(counts.any(dim=0).float()).movedim(1, -1)


def _nearby_motion(motion: Motion, preference: float, size: int) -> Tensor:
    """Return a local mean of the flow (B, h, w, 4) that favors slow or fast cells, relative to the camera."""
    speed = ((motion.speeds[..., :1] + motion.speeds[..., 1:]) / 2).clamp(max=_MAX_SPEED)
    weights = torch.exp(preference * speed)
    sums = torch.cat([weights * motion.relative, weights], dim=3)
    for _ in range(2):  # Each pass filters the rows, and then exchanges them with the columns.
        # Two box filters make a triangular one.
        rows = to_device(np.pad(np.arange(sums.shape[1]), size - 1, "symmetric"), sums.device)
        sums = sums.index_select(1, rows).unfold(1, size, 1).sum(-1).unfold(1, size, 1).sum(-1)
        sums = sums.transpose(1, 2).contiguous()
    return motion.camera + sums[..., :-1] / sums[..., -1:]


def _warp(neighbor: Tensor, flows: Tensor) -> Tensor:
    """Sample neighbors (B, 3, H, W) where flows (B, N, 2, H, W) of (dy, dx) point, as (B, N, 3, H, W)."""
    height, width = neighbor.shape[2:]
    grid = flows.flip(2)
    for plane, length, shape in zip(grid.unbind(2), (width, height), ((-1,), (-1, 1)), strict=True):
        centers = (2 * torch.arange(length, device=flows.device).float() + 1) / length - 1
        plane.mul_(2 / length).add_(centers.view(shape))
    copies = neighbor[:, None].expand(-1, flows.shape[1], -1, -1, -1).flatten(0, 1)
    warped = F.grid_sample(
        copies, grid.flatten(0, 1).movedim(1, -1), padding_mode="border", align_corners=False
    )
    return warped.unflatten(0, flows.shape[:2])


def _compare(image: Tensor, warped: Tensor) -> Tensor:
    """Return the mean color errors (B, N, H, W) at equal exposure, so that flicker is not seen as motion."""
    sampled = np.s_[..., ::_EXPOSURE_STEP, ::_EXPOSURE_STEP]
    ratios = ((image[sampled] + 1) / (warped[:, 0][sampled] + 1)).flatten(2)
    # On CUDA, `torch.use_deterministic_algorithms` rejects `median`.
    gains = sort(ratios)[:, None, :, (ratios.shape[2] - 1) // 2, None, None]
    return warped.mul_(gains).clamp_(max=255).sub_(image[:, None]).abs_().mean(dim=2)


def _local_contrast(image: Tensor) -> Tensor:
    """Return the mean color error (B, 1, H, W) that a shift of one pixel causes along rows and columns."""
    padded = F.pad(image, (1, 1, 1, 1), mode="replicate")
    dy, dx = padded[..., 1:-1].diff(dim=2).abs().mean(dim=1), padded[:, :, 1:-1].diff(dim=3).abs().mean(dim=1)
    return (dy[:, :-1] + dy[:, 1:] + dx[..., :-1] + dx[..., 1:])[:, None] / 4


def _to_planes(values: Tensor) -> Tensor:
    """Return maps (B, H, W, C) as a contiguous float32 tensor (B, C, H, W)."""
    return values.movedim(-1, 1).contiguous().float()
