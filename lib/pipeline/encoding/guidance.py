"""Turn the descriptors of extra channels into the maps that guide the clustering and region merging."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lib.hyperparameters import PipelineSettings
from lib.pipeline.arrays import Array, as_array, stack
from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.motion import describe_flow
from lib.pipeline.encoding.steps import describe_steps
from lib.pipeline.encoding.warping import warping_errors
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import upsample_cells
from lib.pipeline.preprocessing.stacking import stack_pictures
from lib.runtime.device import is_discrete_gpu, to_device
from lib.runtime.threads import map_for_device
from model import ModelInputs

_HALVED_FROM = 2**15  # pixels of an image from which scalar channels are described at half resolution


_CPU = torch.device("cpu")


class Guidance(NamedTuple):
    """The maps that the extra channels contribute to a batch of downsampled images (H, W), as tensors."""

    settings: PipelineSettings
    shape: tuple[int, int]
    weight: float  # scales every map; see `extra_weight` of `Segmenter`
    cues: Sequence[Cues] = ()
    descriptors: Tensor | None = None  # (B, H, W, D): input of the fusion network, if it has to run

    def with_cues(self, cues: Cues) -> Guidance:
        """Return a copy with further maps, such as those that a network has predicted."""
        return self._replace(cues=[*self.cues, cues])

    def features(self) -> Tensor | None:
        """Return the features (B, H, W, K) that join the pixel features, if there are any."""
        return self._concatenate([(each.features, each.factor) for each in self.cues])

    def merge_features(self) -> Tensor | None:
        """Return the features (B, H, W, K) that count only in the cost of a merge, if there are any."""
        return self._concatenate([(each.merge_features, each.factor) for each in self.cues])

    def steps(self) -> Tensor | None:
        """Return the strength of the steps of each scalar channel, (B, H, W, C), if any channel has steps."""
        return self._concatenate([(each.steps, each.factor) for each in self.cues])

    def contours(self) -> Tensor | None:
        """Return the boundary map (B, H, W) of the extra channels, which is added to that of the image.

        A boundary in this map is a band that is several pixels wide. Regions within the band would never
        merge if its values were large, so the map is clipped.
        """
        maps = [upsample_cells(each.edges[..., None], each.factor, self.shape) for each in self.cues]
        if not maps:
            return None
        return self.weight * torch.cat(maps, dim=3).sum(dim=3).clamp(max=self.settings.max_extra_boundary)

    def _concatenate(self, maps: Sequence[tuple[Tensor | None, int]]) -> Tensor | None:
        """Weight, upsample and concatenate maps (B, h, w, K), each given with the side of its cells."""
        parts = [
            upsample_cells(self.weight * cells, factor, self.shape)
            for cells, factor in maps
            if cells is not None
        ]
        return torch.cat(parts, dim=3) if parts else None


def describe_channels(
    picture: Picture,
    small: Picture,
    factor: int,
    settings: PipelineSettings,
    inputs: ModelInputs,
    weight: float = 1.0,
    device: torch.device = _CPU,
) -> list[tuple[list[int], Guidance]]:
    """Describe the flow and the scalar channels of images. Training, inference and the layer all call this.

    Parameters
    ----------
    picture, small : Picture
        An image or a batch, and its copy that is downsampled by `factor`.
    factor : int
        The downsampling factor.
    settings : PipelineSettings
        Weights of the training-free maps.
    inputs : ModelInputs
        What the model takes. Its raw channels are skipped. The descriptors of flow replace its training-free
        maps, and the descriptors of scalar channels add to them.
    weight : float
        Influence of all extra channels. With 0, nothing is described.
    device : torch.device
        Device of the result. Scalar channels are described on the host, and so is flow for MPS.

    Returns
    -------
    list of (list of int, Guidance)
        The indices of images that need the same networks and features, and their guidance. It is empty if
        their channels hold no information, as in a still scene or for a constant depth.
    """
    n_images, skipped = len(small.array) if small.is_batch else 1, inputs.kind if inputs.is_raw else None
    nothing: list[Any] = [None] * n_images
    motion = descriptors = steps = nothing
    if weight > 0 and small.flow is not None and skipped != "flow":
        motion, descriptors = _describe_motion(small, settings, inputs, device)
    if weight > 0 and picture.extra is not None and skipped != "extra":
        steps = _describe_scalars(picture, small, factor, settings, device)

    groups = defaultdict(list)
    for idx, (of_flow, values, of_scalars) in enumerate(zip(motion, descriptors, steps, strict=True)):
        n_channels = None if of_scalars is None else of_scalars.features.shape[-1]
        groups[of_flow is None, values is None, n_channels].append(idx)
    described = []
    for members in groups.values():
        first = members[0]
        cues = [stack_cues([each[idx] for idx in members], device) for each in (motion, steps) if each[first]]
        values = None if descriptors[first] is None else stack([descriptors[idx] for idx in members], device)
        if steps[first] is not None and inputs.kind == "extra":
            values = upsample_cells(cues[-1].descriptors, cues[-1].factor, small.shape)
        described.append((members, Guidance(settings, small.shape, weight, cues, values)))
    return described


def stack_cues(images: Sequence[Cues], device: torch.device) -> Cues:
    """Stack the cues of images with the same channels, on a device."""
    fields = zip(*images, strict=True)
    return Cues._make(stack(each, device) if isinstance(each[0], Array) else each[0] for each in fields)


def _describe_motion(
    small: Picture, settings: PipelineSettings, inputs: ModelInputs, device: torch.device
) -> tuple[list[Cues | None], list[Tensor | None]]:
    """Return the training-free cues and the descriptors of each frame; None if they do not guide it."""
    device = device if is_discrete_gpu(device) else _CPU  # MPS has no float64.
    batch = replace(small, extra=None, shown=None)
    batch = (
        batch.apply(lambda maps: to_device(maps, device))
        if small.is_batch
        else stack_pictures([batch], device)
    )
    motion = describe_flow(batch.flow)
    is_described = ~motion.is_still & inputs.is_flow
    is_described, has_cues = torch.stack([is_described, motion.has_objects & ~is_described]).tolist()
    nothing: list[Any] = [None] * len(has_cues)
    cues = descriptors = nothing
    if any(has_cues):
        cues = [
            each if is_used else None for each, is_used in zip(motion.cues(settings), has_cues, strict=True)
        ]
    if any(is_described):
        values = upsample_cells(motion.descriptors, motion.factor, small.shape)
        if inputs.with_neighbors and batch.has_neighbors is not None:
            values = torch.cat([warping_errors(batch, motion), values], dim=3)
        descriptors = [each if is_used else None for each, is_used in zip(values, is_described, strict=True)]
    return cues, descriptors


def _describe_scalars(
    picture: Picture, small: Picture, factor: int, settings: PipelineSettings, device: torch.device
) -> list[Cues | None]:
    """Return the result of `describe_steps` for each image."""
    cell_size = choose_cell_size(small.shape, is_halved=min(factor, settings.downsampling) > 1)

    def describe(maps: tuple[Array, Array]) -> Cues | None:
        extra, image_rgb = maps
        return describe_steps(
            extra, factor * cell_size, cell_size, settings, picture.repetition, picture.mask, image_rgb
        )

    maps = as_array(picture.extra), as_array(small.rgb)
    return map_for_device(describe, list(zip(*maps, strict=True)) if picture.is_batch else [maps], device)


def choose_cell_size(shape: tuple[int, int], *, is_halved: bool) -> int:
    """Return the side of the cells that describe the scalar channels of an image (H, W), in its pixels."""
    return 1 if is_halved or math.prod(shape) < _HALVED_FROM else 2
