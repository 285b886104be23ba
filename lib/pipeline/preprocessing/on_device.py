"""Prepare the ordinary images of a batch of tensors without copying them to the host.

These functions only recognize the usual inputs. For all others, the host decides, and words any error.
"""

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.preprocessing.contrast import has_ordinary_contrast
from lib.pipeline.preprocessing.flow import join_directions, mark_unknown
from lib.pipeline.preprocessing.image import Neighbors, Picture
from lib.pipeline.preprocessing.overshoot import ROUNDING, is_overshoot, measure_overshoot
from lib.pipeline.preprocessing.resampling import crop_padding
from lib.pipeline.preprocessing.scaling import ValueRange, check_value_range, to_uint8
from lib.pipeline.preprocessing.stacking import Batch
from lib.runtime.defaults import N_FLOW_CHANNELS
from lib.runtime.device import to_device


def accept_tensors(
    batch: Batch, value_range: ValueRange | None, device: torch.device, *, needs_flow: bool
) -> tuple[Picture | None, list[bool]]:
    """Return a batch of images, given flow and neighbors on a device, and which of its images are ordinary.

    An ordinary image has the values that `Segmenter.prepare` would give it. No image is ordinary if the batch
    has other inputs, or another layout.
    """
    if needs_flow and batch.keys() == {"image", "extra"} and _has_flow_channels(batch["extra"]):
        batch = {
            "image": batch["image"],
            "flow": tuple(each.flip(1) for each in batch["extra"].chunk(2, dim=1)),
        }
    images, flow, neighbors = batch["image"], None, batch.get("neighbors", (None, None))
    nothing = None, [False] * len(images)
    if batch.keys() - {"image", "flow", "neighbors"} or not isinstance(images, Tensor) or images.numel() == 0:
        return nothing
    ranges = check_value_range(value_range)
    is_displayable = images.is_floating_point() or (images.dtype == torch.uint8 and not ranges)
    if len(ranges) > images.shape[1] or not (is_displayable and _match(neighbors, images)):
        return nothing
    if needs_flow or len(batch) > 1:
        flow = _accept_flow(batch.get("flow"), images.shape[2:], device)
        if flow is None:
            return nothing

    array, is_ordinary = _accept_colors(images, ranges, device)
    if ranges:  # If the range suits no image, the host checks whether it leaves the first one blank.
        is_ordinary[0] &= has_ordinary_contrast(array).any()
    else:
        is_ordinary &= has_ordinary_contrast(array)
    frames = []
    for each in neighbors:  # They are scaled like the image, so their own contrast does not matter.
        frame, is_valid = (None, True) if each is None else _accept_colors(each, ranges, device)
        frames.append(None if frame is None else to_uint8(frame))
        is_ordinary &= is_valid
    return Picture(array, flow=flow, neighbors=Neighbors(*frames)), is_ordinary.tolist()


def _has_flow_channels(extra: object) -> bool:
    return isinstance(extra, Tensor) and extra.ndim == 4 and extra.shape[1] == N_FLOW_CHANNELS


def _match(neighbors: object, images: Tensor) -> bool:
    """Return True for a pair whose entries are None, or tensors like the images."""
    return (isinstance(neighbors, tuple) and len(neighbors) == 2) and all(
        each is None
        or (isinstance(each, Tensor) and (each.shape, each.dtype) == (images.shape, images.dtype))
        for each in neighbors
    )


def _accept_colors(images: Tensor, ranges: list[ValueRange], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return images (B, C, H, W) as RGB (B, H, W, 3), uint8 or in [0, 1], and which are valid, (B,)."""
    images = to_device(images.detach(), device)
    is_valid = torch.ones(len(images), dtype=torch.bool, device=device)
    if images.shape[1] in (2, 4):  # `check_batch` has found the alpha channel opaque.
        images = images[:, :-1]
    if images.is_floating_point():
        images = images.float()
        low, high = images.amin(dim=(1, 2, 3)), images.amax(dim=(1, 2, 3))
        is_valid = (low + high).isfinite()
        if ranges:
            black, white = to_device(np.array(ranges), device).T[..., None, None]
            images = ((images - black) / (white - black)).float()
        elif ((low < -ROUNDING) | (high > 1 + ROUNDING)).any():
            measures = torch.stack(measure_overshoot(images), dim=1).tolist()
            is_valid = to_device(np.array([is_overshoot(*each) for each in measures]), device)
        images = images.nan_to_num().clamp_(0, 1)
    return images.expand(-1, 3, -1, -1).movedim(1, -1), is_valid


def _accept_flow(flow: object, shape: tuple[int, int], device: torch.device) -> Tensor | None:
    """Return flow of the size of its frames as (B, H, W, 4), as `check_flow` does; None for other flow."""
    directions: list[Tensor | None] = []
    for given in flow if isinstance(flow, tuple) else (flow, None):
        if given is not None:
            if not (isinstance(given, Tensor) and given.is_floating_point()):
                return None
            given = crop_padding(given if given.shape[1:] == (*shape, 2) else given.movedim(1, -1), shape)
            if given.shape[1:] != (*shape, 2):
                return None
            given = mark_unknown(to_device(given.detach(), device)).flip(-1)
        directions.append(given)
    is_pair = len(directions) == 2 and any(each is not None for each in directions)
    return join_directions(*directions) if is_pair else None
