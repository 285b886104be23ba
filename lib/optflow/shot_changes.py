"""Detect shot changes, which end all tracks and make the optical flow across them meaningless.

Inconsistent flow alone is no evidence of a shot change, because flow is also inconsistent on a plain, noisy
background and under fast motion. The frames themselves must differ too.
"""

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from lib.optflow.consistency import NO_PIXEL, find_targets, is_consistent, sparse_step, zero_unknown

_MIN_STEP = 3  # A pixel of a thumbnail averages at least this many rows and columns, which removes noise.
_MAX_GAIN = 2.5  # A larger change of brightness is not taken for a change of exposure.

# The tolerance for colors is so tight that only this fraction of unrelated pixels would match. Its limits are
# in gray levels. The lower one allows for noise, and the upper one keeps different colors apart.
_CHANCE, _MIN_TOLERANCE, _MAX_TOLERANCE = 0.02, 5.0, 14.0

# At a shot change, more than the first fraction of all pixels has no match. Without the plain background that
# both frames share, less than the second fraction has a match. The constants were chosen on the training
# videos of DAVIS 2016, also in grayscale, darkened and with black bars.
_MIN_CHANGED, _MAX_MATCHED = 0.25, 0.17


def is_shot_change(
    forward: np.ndarray,
    backward: np.ndarray,
    frames: tuple[np.ndarray, np.ndarray] | None,
    *,
    is_inverted: bool = False,
) -> bool:
    """Return True if a frame does not continue the shot of the previous frame.

    Parameters
    ----------
    forward, backward : ndarray, shape (H, W, 2), float32
        Flow (dy, dx) from the previous frame to this one, and back, in pixels.
    frames : pair of ndarray, shape (h, w, 3), uint8, or None
        The previous frame and this one, at any resolution. If they are not available, the flow decides alone.
    is_inverted : bool
        True if one direction is the `invert_flow` of the other. The two directions then always agree, so the
        frames decide alone.
    """
    if frames is None:
        return not is_consistent(forward, backward)
    if not is_inverted and is_consistent(forward, backward):
        return False

    step = choose_step(backward.shape[:2])
    flow = backward[::step, ::step] / step
    size = flow.shape[1], flow.shape[0]
    previous, current = (
        np.asarray(Image.fromarray(each).resize(size, Image.Resampling.BOX)) for each in frames
    )
    return bool(differ_in_shot(*(torch.from_numpy(np.float32([each])) for each in (previous, current, flow))))


def choose_step(shape: tuple[int, int]) -> int:
    """Return the factor by which frames (H, W) are downsampled to thumbnails."""
    return max(_MIN_STEP, sparse_step(shape))


def differ_in_shot(previous: Tensor, current: Tensor, backward: Tensor) -> Tensor:
    """Return for pairs of thumbnails (B, h, w, 3), float32 up to 255, whether their shots differ, (B,).

    `backward` (B, h, w, 2) is the flow from the current thumbnails to the previous ones, in their pixels.
    """
    origins = find_targets(zero_unknown(backward))[..., None]
    warped = previous.flatten(1, 2).gather(1, origins.clamp(min=0).flatten(1, 2).expand(-1, -1, 3))
    warped = previous.where(origins == NO_PIXEL, warped.view(previous.shape))
    distances = torch.minimum(_color_distance(warped, current), _color_distance(previous, current))
    texture = torch.maximum(_local_range(previous), _local_range(current))

    # Turning one frame upside down pairs unrelated pixels.
    by_chance = _color_distance(previous.flip(1, 2), current).where(texture > _MIN_TOLERANCE, torch.nan)
    tolerance = by_chance.nanquantile(_CHANCE, dim=1, keepdim=True).nan_to_num(0)
    tolerance = tolerance.clamp(_MIN_TOLERANCE, _MAX_TOLERANCE)
    n_changed = (distances > tolerance).sum(dim=1)
    # A plain background, such as the black bars of a film, also matches across a shot change.
    n_matched = ((distances <= tolerance) & (texture > tolerance)).sum(dim=1)
    return (n_changed > _MIN_CHANGED * distances.shape[1]) & (
        n_matched < _MAX_MATCHED * (n_matched + n_changed)
    )


def _color_distance(first: Tensor, second: Tensor) -> Tensor:
    """Return the mean color difference of the 3x3 pixels around each pixel, (B, h w), at equal exposure."""
    is_darker = (first - second).mean(dim=(1, 2, 3), keepdim=True) < 0
    darker, brighter = first.where(is_darker, second), second.where(is_darker, first)
    is_measurable = (darker > _MIN_TOLERANCE) & (brighter < 255 - _MIN_TOLERANCE)  # neither black nor clipped
    ratios = (brighter / darker).where(is_measurable, torch.nan).flatten(1)
    gain = ratios.nanquantile(0.5, dim=1).nan_to_num(1).clamp(max=_MAX_GAIN)[:, None, None, None]
    differences = ((gain * darker).clamp(max=255) - brighter).abs().amax(dim=3)[:, None]
    return F.avg_pool2d(F.pad(differences, (1, 1, 1, 1), mode="replicate"), 3, stride=1).flatten(1)


def _local_range(images: Tensor) -> Tensor:
    """Return the range of the gray levels among the 3x3 pixels around each pixel, (B, h w)."""
    gray = images.mean(dim=3)
    return F.max_pool2d(torch.stack([gray, -gray], dim=1), 3, stride=1, padding=1).sum(dim=1).flatten(1)
