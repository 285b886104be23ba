"""Turn the descriptors of extra channels into the maps that guide the clustering and region merging."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.motion import describe_flow
from lib.pipeline.encoding.steps import describe_steps
from lib.pipeline.encoding.warping import warping_errors
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import upsample_cells
from lib.runtime.pipeline_settings import PipelineSettings
from model import ModelInputs

_HALVED_FROM = 2**15  # pixels of an image from which scalar channels are described at half resolution


class Guidance(NamedTuple):
    """The maps that the extra channels contribute to a downsampled image (H, W)."""

    settings: PipelineSettings
    shape: tuple[int, int]
    weight: float  # scales every map; see `extra_weight` of `Segmenter`
    cues: Sequence[Cues] = ()
    descriptors: np.ndarray | None = None  # (H, W, D): input of the fusion network, if it has to run

    @property
    def layout(self) -> tuple[int, ...]:
        """Images can share a batch if they agree in their networks and in their number of features."""
        maps = (values for each in self.cues for values in (each.features, each.merge_features))
        return tuple(0 if values is None else values.shape[2] for values in (self.descriptors, *maps))

    def with_cues(self, cues: Cues) -> Guidance:
        """Return a copy with further maps, such as those that a network has predicted."""
        return self._replace(cues=[*self.cues, cues])

    def features(self) -> np.ndarray | None:
        """Return the features (H, W, K) that join the pixel features, if there are any."""
        return self._stack([(each.features, each.factor) for each in self.cues])

    def merge_features(self) -> np.ndarray | None:
        """Return the features (H, W, K) that count only in the cost of a merge, if there are any."""
        return self._stack([(each.merge_features, each.factor) for each in self.cues])

    def steps(self) -> np.ndarray | None:
        """Return the strength of the steps of each scalar channel, (H, W, C), if any channel has steps."""
        return self._stack([(each.steps, each.factor) for each in self.cues])

    def contours(self) -> np.ndarray | None:
        """Return the boundary map (H, W) of the extra channels, which is added to that of the image.

        A boundary in this map is a band that is several pixels wide. Regions within the band would never
        merge if its values were large, so the map is clipped.
        """
        maps = [upsample_cells(each.edges[..., None], each.factor, self.shape) for each in self.cues]
        if not maps:
            return None
        return self.weight * np.minimum(np.sum(maps, axis=0)[..., 0], self.settings.max_extra_boundary)

    def _stack(self, maps: Sequence[tuple[np.ndarray | None, int]]) -> np.ndarray | None:
        """Weight, upsample and concatenate maps (h, w, K), each of which comes with the side of its cells."""
        parts = [
            upsample_cells(self.weight * cells, factor, self.shape)
            for cells, factor in maps
            if cells is not None
        ]
        return np.concatenate(parts, axis=2) if parts else None


def describe_channels(
    picture: Picture,
    small: Picture,
    factor: int,
    settings: PipelineSettings,
    inputs: ModelInputs,
    weight: float = 1.0,
) -> Guidance:
    """Describe the flow and the scalar channels of an image. Training and inference both call this function.

    Parameters
    ----------
    picture, small : Picture
        The image, and its copy that is downsampled by `factor`.
    factor : int
        The downsampling factor.
    settings : PipelineSettings
        Weights of the training-free maps.
    inputs : ModelInputs
        What the model takes. Its raw channels are skipped. The descriptors of flow replace its training-free
        maps, and the descriptors of scalar channels add to them.
    weight : float
        Influence of all extra channels. With 0, nothing is described.

    Returns
    -------
    Guidance
        It is empty if the channels hold no information, as in a still scene or for a constant depth.
    """
    cues, descriptors = [], None
    skipped = inputs.kind if inputs.is_raw else None
    if weight > 0 and small.flow is not None and skipped != "flow":
        motion = describe_flow(small.flow)
        if inputs.is_flow and not motion.is_still:
            descriptors = upsample_cells(motion.descriptors, motion.factor, small.shape)
            errors = warping_errors(small, motion) if inputs.with_neighbors else None
            if errors is not None:
                descriptors = np.concatenate([errors, descriptors], axis=2)
        elif motion.has_objects:
            cues.append(motion.cues(settings))
    if weight > 0 and picture.extra is not None and skipped != "extra":
        cell_size = choose_cell_size(small.shape, is_halved=min(factor, settings.downsampling) > 1)
        steps = describe_steps(
            picture.extra,
            factor * cell_size,
            cell_size,
            settings,
            picture.repetition,
            picture.mask,
            small.rgb,
        )
        if steps is not None:
            cues.append(steps)
            if inputs.kind == "extra" and steps.descriptors is not None:
                descriptors = upsample_cells(steps.descriptors, cell_size, small.shape)
    return Guidance(settings, small.shape, weight, cues, descriptors)


def choose_cell_size(shape: tuple[int, int], *, is_halved: bool) -> int:
    """Return the side of the cells that describe the scalar channels of an image (H, W), in its pixels."""
    return 1 if is_halved or math.prod(shape) < _HALVED_FROM else 2
