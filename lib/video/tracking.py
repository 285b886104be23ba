"""Temporally consistent superpixels, which keep their track ID from frame to frame of a video.

Fine superpixels are merged as in an image, but the cost of a merge is averaged along the tracks: each pixel
has its own features, and the mean features of the track that optical flow traces it back to.
"""

import math
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from PIL import Image

from lib.optflow.consistency import find_origins, invert_flow, zero_unknown
from lib.optflow.estimation import choose_preset, estimate_flow_between
from lib.optflow.repeats import is_repeat
from lib.optflow.shot_changes import is_shot_change
from lib.pipeline.arrays import Array
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.flow import Flow, FrameFlow, check_flow
from lib.pipeline.preprocessing.image import Focus, Neighbors
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.resampling import average_blocks, middle_of_blocks
from lib.pipeline.preprocessing.scaling import ValueRange, show_image, to_uint8
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter, at_base_resolution, learned_features
from lib.segmentation.stages import add_features
from lib.video.tracks import MEMORY, Tracks


class TrackedSuperpixels(NamedTuple):
    """Superpixels of a frame with their track IDs, at one level of the hierarchy."""

    superpixels: Superpixels  # numbered from 0 without gaps
    track_ids: np.ndarray  # (S,), int32: track of each superpixel

    @property
    def labels(self) -> np.ndarray:
        """Track ID of each pixel, (H, W) int32."""
        return self.track_ids[self.superpixels.labels]


class TrackedFrame(NamedTuple):
    """Result of a `Tracker` for one frame. The properties describe its finest level.

    Attributes
    ----------
    levels : list of TrackedSuperpixels
        The `labels`, `track_ids` and `superpixels` for each requested number, the coarsest first.
    is_shot_change : bool
        True if the frame starts a new shot, in which no earlier track ID occurs.
    """

    levels: list[TrackedSuperpixels]
    is_shot_change: bool = False

    @property
    def labels(self) -> np.ndarray:
        """Track ID of each pixel, (H, W) int32."""
        return self.levels[-1].labels

    @property
    def track_ids(self) -> np.ndarray:
        """Track ID of each superpixel, (S,) int32."""
        return self.levels[-1].track_ids

    @property
    def superpixels(self) -> Superpixels:
        """The `Superpixels` of the frame, whose labels are indices into `track_ids`."""
        return self.levels[-1].superpixels


class Tracker:
    """Segment the frames of a video, as they arrive, into temporally consistent superpixels.

    A superpixel keeps its track ID while it stays visible, and the IDs of ended tracks are never reused. All
    tracks end at a shot change. The memory does not grow with the length of the video.

    Parameters
    ----------
    segmenter : Segmenter
        Segments each frame. Its `fine_factor` must be above 1, which is the default.
    n_spixels : int or sequence of int
        Exact number of superpixels per frame. Several numbers give a hierarchy, in which each level has its
        own track IDs.

    Examples
    --------
    >>> from skimage.data import astronaut
    >>> tracker = Tracker(Segmenter.from_checkpoint(), 20)
    >>> first, second = (tracker(astronaut()[:120, left : left + 160]) for left in (100, 103))
    >>> second.labels.shape, len(set(first.track_ids) & set(second.track_ids)) > 15
    ((120, 160), True)
    """

    def __init__(self, segmenter: Segmenter, n_spixels: int | Sequence[int] = 200) -> None:
        counts = sorted(np.atleast_1d(n_spixels).tolist())
        if not counts or not all(isinstance(count, int) and count > 0 for count in counts):
            text = f"must be a positive integer or a list of them, got {n_spixels!r}"
            raise InputError(text, parameter="n_spixels")
        check_segmenter(segmenter, counts[-1])
        self._segmenter, self._n_spixels = segmenter, counts[-1]
        self._levels = [Tracks(count, segmenter.model.position_channels) for count in counts]
        self._plain_result: TrackedFrame | None  # of the previous frame, if that was the only input
        self._previous_raw: RawImage | None
        self._contrast: VideoContrast
        self.reset()

    def __call__(
        self,
        frame: Array | Image.Image,
        *,
        flow: Flow | None = None,
        extra: Array | None = None,
        within: Array | None = None,
        focus: Focus | None = None,
        value_range: ValueRange | None = None,
        with_features: bool = False,
    ) -> TrackedFrame:
        """Segment the next frame, and continue the tracks of the previous one.

        Parameters
        ----------
        frame : ndarray, Tensor or PIL image
            A single image, in any format that `Segmenter` accepts. The caller may overwrite it afterward. A
            frame of another size counts as a shot change.
        flow : ndarray or Tensor, shape (H, W, 2) or (2, H, W), or a pair of them, optional
            Optical flow (dx, dy) in pixels from the previous frame to this one, as `estimate_flow(previous,
            frame)` returns it. In a pair, the second array leads back to the previous frame, which reveals
            occlusions. Either may be None. Default: both directions are estimated, which needs OpenCV. A flow
            model takes this flow and the previous frame as input, so it does not wait for the next frame.
        extra : ndarray or Tensor, shape (H, W) or (H, W, C), optional
            Depth or other channels, as for `Segmenter`. A frame without them gets RGB superpixels.
        within, focus, value_range : optional
            See `Segmenter.__call__`. By default, a frame shares its range with the recent frames of its shot.
        with_features : bool
            Keep the learned features in the `superpixels` of the result.

        Returns
        -------
        TrackedFrame
            The track ID of each pixel as `labels`, and the `superpixels` with their `track_ids`.

        Raises
        ------
        InputError
            If an input cannot be used, or if the frame has masked or NaN pixels.
        """
        image = self._contrast.update(accept_image(frame, value_range, name="the frame"))
        image_rgb, previous = to_uint8(show_image(image, value_range)), self._previous_rgb
        if self._previous_raw is not None and not self._previous_raw.is_displayable:
            # Optical flow needs the same scaling in both frames.
            previous = show_image(replace(self._previous_raw, contrast=image.contrast), value_range)
        is_plain = all(each is None for each in (flow, extra, within, focus))
        kept = self._plain_result if is_plain else None
        if kept is not None and previous is not None and is_repeat(previous, image_rgb):
            lacks_features = with_features and kept.superpixels.pixel_features is None
            if not lacks_features:
                return kept  # The flow to a repeated frame is zero, whatever is moving.

        step = None
        if previous is not None and previous.shape == image_rgb.shape:
            step = self._find_step(previous, image_rgb, flow)
        if step is None:
            self._contrast = VideoContrast()
            image = self._contrast.update(image)
        inputs = Inputs(image, extra=extra, within=within, focus=focus, value_range=value_range)
        if self._segmenter.model.inputs.is_flow:  # It assumes a constant velocity.
            backward = np.zeros((*image.shape, 2), np.float32) if step is None else step[..., 2:]
            neighbors = Neighbors(previous=None if step is None else self._previous_raw)
            inputs = replace(inputs, flow=FrameFlow(np.concatenate([-backward, backward], axis=2), neighbors))
        picture = self._segmenter.prepare(inputs)
        maps = at_base_resolution(self._segmenter).encode(picture, self._n_spixels)
        result = self._link(maps, self._segmenter.oversegment(maps, self._n_spixels), step, with_features)
        self._plain_result = result._replace(is_shot_change=False) if is_plain else None
        self._previous_raw = deepcopy(image)
        return result._replace(is_shot_change=True) if step is None and previous is not None else result

    def reset(self) -> None:
        """End all tracks, so that the next frame is treated as the first one of another video."""
        self._previous_rgb: np.ndarray | None = None
        self._previous_raw = None
        self._plain_result = None
        self._contrast = VideoContrast()

    def track(self, maps: PixelMaps, graph: RegionGraph, step: np.ndarray | None) -> TrackedFrame:
        """Run the last stage of the call, for pipelines that run the earlier stages ahead.

        Parameters
        ----------
        maps, graph
            Results of `Segmenter.encode` and `Segmenter.oversegment` for the next frame.
        step : ndarray, shape (H, W, 4), or None
            The forward flow of the previous frame and the backward flow of this one, as [fw_dy, fw_dx, bw_dy,
            bw_dx] in pixels. None starts new tracks.

        Returns
        -------
        TrackedFrame
            The result for the frame, as from `__call__`.
        """
        starts_shot = False
        if step is not None:
            frames = None if self._previous_rgb is None else (self._previous_rgb, maps.picture.original_rgb)
            starts_shot = is_shot_change(step[..., :2], step[..., 2:], frames)
        return self._link(maps, graph, None if starts_shot else step)._replace(is_shot_change=starts_shot)

    def _link(
        self, maps: PixelMaps, graph: RegionGraph, step: np.ndarray | None, with_features: bool = False
    ) -> TrackedFrame:
        """Merge the fine regions of a frame, and link the superpixels to the tracks along `step`."""
        segmenter, factor = self._segmenter, maps.factor
        if graph.leaves.min() == OUTSIDE:
            raise InputError("the frame has a mask or NaN pixels, which tracking does not support")
        with segmenter.stopwatch.stage("tracking"):
            if step is None:
                for level in self._levels:
                    level.end_all(graph)
            else:
                graph = self._add_track_features(graph, zero_unknown(average_blocks(step, factor) / factor))
        finest = segmenter.merge(maps, graph, self._n_spixels)
        if with_features:
            finest = add_features(
                finest, maps, learned_features(segmenter, maps), segmenter.model.n_learned_features
            )
        levels = [*(finest.at(level.n_spixels) for level in self._levels[:-1]), finest]
        with segmenter.stopwatch.stage("tracking"):
            if factor == 1:  # After upsampling, the refined graph would take as long as all of tracking.
                graph = finest.graph or graph
            tracked = [
                TrackedSuperpixels(each, level.identify(graph, middle_of_blocks(each.labels, factor)))
                for each, level in zip(levels, self._levels, strict=True)
            ]
        self._previous_rgb = maps.picture.original_rgb.copy()  # The caller may draw on the result.
        self._previous_raw = self._plain_result = None
        return TrackedFrame(tracked)

    def _find_step(self, previous: np.ndarray, image_rgb: np.ndarray, flow: Flow | None) -> np.ndarray | None:
        """Return the `step` of `track` from given or estimated flow, or None at a shot change."""
        is_inverted = False
        if flow is None:
            preset = choose_preset(self._segmenter.model.pipeline)
            with self._segmenter.stopwatch.stage("flow"):
                step = estimate_flow_between(previous, image_rgb, preset)
        else:
            step = complete_step(flow, image_rgb.shape[:2])
            is_inverted = not isinstance(flow, tuple | list) or any(each is None for each in flow)
        frames = previous, image_rgb
        return None if is_shot_change(step[..., :2], step[..., 2:], frames, is_inverted=is_inverted) else step

    def _add_track_features(self, graph: RegionGraph, step: np.ndarray) -> RegionGraph:
        """Move the tracks to the next frame, and add their features to the cost of a merge."""
        forward, origins = step[..., :2], find_origins(step[..., :2], step[..., 2:])
        # With these weights, squared distances are a weighted mean over the frame and the tracks.
        weight = math.sqrt(MEMORY / len(self._levels))
        tracked = [weight * level.follow(graph, origins, forward) for level in self._levels]
        return graph._replace(tracked_means=np.stack([math.sqrt(1 - MEMORY) * graph.means, *tracked], axis=1))


def check_segmenter(segmenter: Segmenter, n_spixels: int) -> None:
    """Raise an InputError unless an argument is a segmenter that merges regions."""
    if not isinstance(segmenter, Segmenter):
        text = f"must be a Segmenter, such as Segmenter.from_checkpoint(), got {segmenter!r:.60}"
        raise InputError(text, parameter="segmenter")
    if not segmenter.is_merged(n_spixels):
        text = "of 1 disables region merging, which tracking and video graphs need; use a higher value"
        raise InputError(text, parameter="fine_factor")


def complete_step(flow: Flow, shape: tuple[int, int]) -> np.ndarray:
    """Return the `step` of `Tracker.track` for given flow. A missing direction inverts the other one."""
    step = check_flow(flow, shape)
    forward, backward = flow if isinstance(flow, tuple | list) else (flow, None)
    if backward is None:
        step[..., 2:] = invert_flow(zero_unknown(step[..., :2]))
    elif forward is None:
        step[..., :2] = invert_flow(zero_unknown(step[..., 2:]))
    return step
