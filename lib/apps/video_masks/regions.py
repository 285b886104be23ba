"""The fine regions of a frame, and their links to the previous frame: what a `VideoGraph` keeps.

Maps, positions and flow have the working resolution of the model, (h, w). R is the number of regions.
"""

import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Self

import numpy as np
from scipy.sparse import csr_array
from torch import Tensor

from lib.apps.on_regions import sample_context
from lib.optflow.consistency import find_origins, find_targets, zero_unknown
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.doubling import Doubling
from lib.pipeline.merging.refinement import settle_borders
from lib.pipeline.merging.upsampling import upsample_labels
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.raw_image import Contrast
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.pipeline.regions.connectivity import OUTSIDE, find_components, label_of_regions, look_up
from lib.pipeline.regions.region_graph import RegionGraph, sum_regions
from lib.runtime.device import network_inference
from lib.runtime.errors import InputError
from lib.video.tracks import count_overlaps

Projection = Callable[[Tensor], Tensor]  # reduces the channels of the detector, as `Propagator.project` does
StageProgress = Callable[[str, Iterable, int], Iterable]  # It wraps a loop, given its name and its length.


@dataclass(frozen=True, eq=False)
class FrameRegions:
    """The regions of a frame, in small data types. Repeated frames share their arrays."""

    graph: RegionGraph  # without pixel features; its `contours` are uint8
    factor: int  # by which the frame was downsampled
    small_rgb: np.ndarray  # (h, w, 3), uint8: the frame as results show it
    steps: np.ndarray | None  # see `PixelMaps`
    centers: np.ndarray  # (R, 2): mean row and column
    context: np.ndarray  # (R, K), float16: projected ResNet features of the boundary detector; 0 without one
    forward: np.ndarray  # (R, 2): mean flow (dy, dx) to the next frame that is not a repeat
    backward: np.ndarray  # (R, 2): the same to the previous frame
    contrast: tuple[Contrast, ...] | None  # with which the frame was scaled
    learned: np.ndarray | None = None  # (R, C): as `Superpixels.features`, if they were requested
    origins: bytes | None = None  # see `link_frames`; None in the first frame of a shot
    is_repeat: bool = False  # True if the frame has the regions of the previous one
    # A graph may skip frames, which then count as repeats. These two numbers of frames ignore real repeats.
    lag: int = 0  # since the frame that the regions belong to
    duration: int = 1  # from that frame to the next one with its own regions

    @classmethod
    def from_stages(
        cls, maps: PixelMaps, graph: RegionGraph, contrast: tuple[Contrast, ...] | None, project: Projection
    ) -> Self:
        """Keep what is needed of the results of `Segmenter.encode` and `Segmenter.oversegment`."""
        if graph.leaves.min() == OUTSIDE:
            raise InputError("a frame has a mask or NaN pixels, which a video graph does not support")
        graph = graph._replace(
            leaves=graph.leaves.astype(np.min_scalar_type(-len(graph.sizes))),
            means=graph.means.astype(np.float32),
            edges=graph.edges.astype(np.int32),
            boundaries=graph.boundaries.apply(lambda sums: sums.astype(np.float32)),
            contours=None
            if graph.contours is None
            else np.rint(255 * graph.contours.clip(0, 1)).astype(np.uint8),
            extra_contours=None,
            features=None,
        )
        centers = average_maps(graph, np.indices(graph.leaves.shape))
        with network_inference():
            context = project(sample_context(maps.context, centers)).half().numpy()
        return cls(
            graph,
            maps.factor,
            small_rgb=average_blocks(maps.picture.original_rgb, maps.factor),
            steps=None if maps.steps is None else maps.steps.astype(np.float16),
            centers=centers,
            context=context,
            forward=np.zeros_like(centers),
            backward=np.zeros_like(centers),
            contrast=contrast,
        )

    def with_learned(self, features: np.ndarray) -> Self:
        """Return the regions with their means of the learned features (C, h, w)."""
        return replace(self, learned=average_maps(self.graph, features))

    def __len__(self) -> int:
        return len(self.graph.sizes)

    @property
    def starts_shot(self) -> bool:
        """True if no edge leads to the previous frame."""
        return self.origins is None and not self.is_repeat

    @property
    def appearance(self) -> np.ndarray:
        """The mean learned features and colors, (R, C). Unlike extra channels, every frame has them."""
        return self.graph.means[:, : self.graph.columns.color.stop]

    def embedding(self, n_channels: int) -> np.ndarray:
        """Return the mean output of the fusion network, (R, n_channels); 0 if nothing guided the frame."""
        if self.graph.embedding is None:
            return np.zeros((len(self), n_channels), np.float32)
        return self.graph.embedding.astype(np.float32)

    def scale_embedding(self, factor: float) -> Self:
        """Return the frame with its embedding multiplied by a factor."""
        if self.graph.embedding is None or factor == 1:
            return self
        return replace(self, graph=self.graph._replace(embedding=factor * self.graph.embedding))

    def average(self, values: np.ndarray, mask: np.ndarray) -> np.ndarray:
        """Average the values (R, ...) of the regions over the pixels of those in a mask (R,)."""
        return np.average(values[mask], axis=0, weights=self.graph.sizes[mask])

    def overlaps(self, labels: np.ndarray, previous_labels: np.ndarray, *, checked: bool = True) -> csr_array:
        """Count the pixels of each label of this frame that come from each label of the previous frame.

        If `checked`, only the pixels that pass the forward-backward consistency check count.
        """
        shape = int(labels.max()) + 1, int(previous_labels.max()) + 1
        if self.starts_shot:
            return csr_array(shape)
        return count_overlaps(labels, self.trace(previous_labels)[0 if checked else 1], shape)

    def trace(self, previous_labels: np.ndarray) -> np.ndarray:
        """Return the label that each pixel comes from, (2, h w), with and without the consistency check."""
        if self.origins is None:  # The frame is a repeat.
            return np.tile(previous_labels.ravel(), (2, 1))
        origins = np.frombuffer(zlib.decompress(self.origins), np.int32).reshape(2, -1).cumsum(axis=1)
        return look_up(previous_labels.ravel(), origins)

    def unpack_graph(self) -> RegionGraph:
        """Return the graph with the data types of a single image."""
        return self.graph._replace(leaves=self.graph.leaves.astype(np.int32), contours=self._contours())

    def smooth(self, labels: np.ndarray) -> np.ndarray:
        """Return the label map (h, w) for the labels (R,) of the regions, after boundary refinement.

        The mean features of a region stand in for the features of its pixels.
        """
        graph = self.unpack_graph()
        if graph.contours is None:
            return labels[graph.leaves]
        pieces = label_of_regions(graph.leaves, find_components(labels[graph.leaves]).leaves)
        graph = graph._replace(features=graph.means.take(graph.leaves, axis=0))
        return labels[settle_borders(graph, pieces)]

    def upsample(self, labels: np.ndarray, picture: Picture) -> np.ndarray:
        """Upsample a label map (h, w) along the edges of the full-size frame. No label vanishes."""
        factor, small = self.factor, picture.downsample(self.factor)
        if factor.bit_count() == 1:
            return Doubling(picture, small, factor, self._contours(), self.steps).upsample(labels)
        upsampled = upsample_labels(labels, small.rgb, picture.rgb, factor)
        is_lost = ~np.isin(labels, upsampled)
        while is_lost.any():
            upsampled[::factor, ::factor][is_lost] = labels[is_lost]
            is_lost = ~np.isin(labels, upsampled)
        return upsampled

    def _contours(self) -> np.ndarray | None:
        return None if self.graph.contours is None else self.graph.contours / np.float32(255)


def no_progress(stage: str, items: Iterable, n_items: int) -> Iterable:
    """Return a loop as it is; a `StageProgress` that shows nothing."""
    return items


def link_frames(
    previous: FrameRegions, frame: FrameRegions, step: np.ndarray, scale: float = 1
) -> FrameRegions:
    """Return a frame with its links along the flow `Frame.step`, and set the forward flow of `previous`.

    The flow was estimated on frames that were downsampled by `scale`.
    """
    factor = round(frame.factor / scale)
    step = zero_unknown(average_blocks(step, factor) / factor)
    forward, backward = step[..., :2], step[..., 2:]
    previous.forward[:] = average_maps(previous.graph, np.moveaxis(forward, -1, 0))
    means = average_maps(frame.graph, np.moveaxis(backward, -1, 0))
    # Adjacent pixels mostly have adjacent origins, so the differences compress to a small fraction.
    origins = np.stack([find_origins(forward, backward).ravel(), find_targets(backward).ravel()])
    packed = zlib.compress(np.diff(origins, prepend=0).astype(np.int32).tobytes(), level=1)
    # The last frame of a shot keeps this forward flow, which assumes a constant velocity.
    return replace(frame, origins=packed, forward=-means, backward=means)


def find_shots(frames: Sequence[FrameRegions]) -> list[range]:
    """Return the indices of the frames of each shot."""
    starts = [idx for idx, frame in enumerate(frames) if frame.starts_shot]
    return [range(*ends) for ends in pairwise([*starts, len(frames)])]


def count_embedding(frames: Iterable[FrameRegions]) -> int:
    """Return the number of channels of the embedding, or 0 if no frame has one."""
    return next((frame.graph.embedding.shape[1] for frame in frames if frame.graph.embedding is not None), 0)


def average_maps(graph: RegionGraph, maps: Iterable[np.ndarray]) -> np.ndarray:
    """Return the mean of C maps (h, w) in each region, (R, C) float32."""
    means = [sum_regions(graph.leaves, values, len(graph.sizes)) / graph.sizes for values in maps]
    return np.stack(means, axis=1).astype(np.float32)
