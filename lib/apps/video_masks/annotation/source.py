"""A video whose frame gaps, superpixels and graph are computed when they are first needed."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from numbers import Integral

import numpy as np

from lib.apps.video_masks.discovery.motion import check_motion_channels
from lib.apps.video_masks.linking import N_SPIXELS, default_flow
from lib.apps.video_masks.mask_graph import MaskGraph
from lib.apps.video_masks.propagation.masks import measure_labels
from lib.apps.video_masks.propagation.propagator import Propagator, load_propagator
from lib.apps.video_masks.regions import StageProgress
from lib.apps.video_masks.sampling import FrameSampler
from lib.files.videos import Video, select_frames
from lib.optflow.estimation import ADAPTIVE, estimate_direction
from lib.optflow.settings import FrameGap
from lib.optflow.speed import LocalGaps
from lib.optflow.window import MAX_COPIES, FrameWindow
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.scaling import show_image
from lib.runtime.defaults import DEFAULT_FRAME_STEP, VOID
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter, at_base_resolution
from lib.video.tracking import check_segmenter


class VideoSource:
    """What one model computes for a video. See `VideoAnnotation` for the arguments."""

    def __init__(
        self,
        segmenter: Segmenter,
        video: Video,
        propagator: Propagator | None = None,
        *,
        single_shot: bool = False,
        frame_gap: FrameGap | None = None,
        reduce: int | None = None,
        frame_step: int = DEFAULT_FRAME_STEP,
    ) -> None:
        check_segmenter(segmenter, N_SPIXELS)
        for name, value in {"reduce": 1 if reduce is None else reduce, "frame_step": frame_step}.items():
            if not isinstance(value, Integral) or value < 1:
                raise InputError(f"must be a positive integer, got {value!r}", parameter=name)
        self.segmenter, self.video, self._propagator = segmenter, video, propagator or load_propagator()
        self._flow = default_flow(segmenter, frame_gap)._replace(single_shot=single_shot)
        self._sampler = FrameSampler(segmenter, video, self._flow, self._propagator, reduce, frame_step)
        self._gaps = LocalGaps(video, self._flow)  # for `segment`
        self._latest: tuple[tuple[int, int], Superpixels] | None = None

    def connect(self, progress: StageProgress, keyframes: Collection[int] = ()) -> MaskGraph:
        """Return the graph of the video, in which the `keyframes` have their own regions."""
        frames = self._sampler.connect(keyframes, progress)
        return MaskGraph(self.segmenter, self._sampler.video, frames, self._sampler.shape, self._propagator)

    def find_objects(
        self, max_objects: int | None, progress: StageProgress
    ) -> tuple[int, Iterator[np.ndarray]]:
        """Return the number of moving objects, and the label map (H, W) of each frame."""
        check_motion_channels(self.segmenter.model.n_motion_features)
        graph = self.connect(progress)
        objects = graph.find_objects(max_objects, progress)
        return len(objects), (labels for _, labels in graph.iter_objects(objects))

    def propagate(
        self, masks: Mapping[int, np.ndarray], guessed: Mapping[int, np.ndarray], progress: StageProgress
    ) -> Iterator[np.ndarray]:
        """Return the mask (H, W) of each frame for complete keyframes; see `propagate_shots`."""
        results = self.connect(progress, masks).iter_masks(
            masks, VOID, corrected=masks.keys(), guessed=guessed, names_labels=False
        )
        return (mask for _, mask in results)

    def follow(
        self, idx: int, part: np.ndarray, context: np.ndarray, progress: StageProgress
    ) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the frames that show a part (H, W) of a frame, in order and with its masks.

        `context` (H, W) is the rest of its object, which keeps the part from spreading.
        """
        graph = self.connect(progress, [idx])
        fractions = measure_labels(graph.frames[idx], np.where(part, 1, 2 * context), 3).toarray()
        _, is_part, is_context = fractions.T > 1 / 2
        if not is_part.any():  # A part within a region cannot be followed.
            return
        track = graph.follow_change(idx, is_part, is_context if is_context.any() else None)
        # The frames next to the track are filled from both sides.
        first = max((each for each in range(min(track)) if not graph.frames[each].lag), default=0)
        indices = range(first, min(max(track) + 2, len(graph.frames)))
        results = progress("following a correction", graph.iter_tracks([track], indices), len(indices))
        yield from (
            (other, mask > 0) for other, (_, mask) in zip(indices, results, strict=True) if mask.any()
        )

    def carry(self, part: np.ndarray, idx: int, adjacent: int) -> np.ndarray:
        """Return the positions (2, n) of the pixels of a part (H, W) in an adjacent frame, by their flow."""
        first = min(idx, adjacent)
        images = [show_image(each) for each in select_frames(self.video, first, first + 1).read_raw()]
        flow = estimate_direction(images[idx - first], images[adjacent - first], ADAPTIVE)
        positions = np.rint(np.argwhere(part) + flow[part]).astype(int)
        return positions.clip(0, np.subtract(part.shape, 1)).T

    def segment(self, idx: int, n_spixels: int) -> Superpixels:
        """Return the superpixels of a frame. They need only the frames around it, and not the graph."""
        if self._latest is None or self._latest[0] != (idx, n_spixels):
            gap = self._gaps[idx]
            reach = gap + MAX_COPIES if self._flow.is_model_input else 0
            first, value_range = max(0, idx - reach), self.video.value_range
            images = list(select_frames(self.video, first, idx + reach).read_raw())
            inputs = Inputs(images[idx - first], value_range=value_range)
            if self._flow.is_model_input:
                settings = self._flow._replace(frame_gap=gap)
                window = FrameWindow(
                    images.__getitem__, len(images), settings, None, value_range, joins_copies=True
                )
                inputs = replace(inputs, flow=window.read(idx - first))
            self._latest = (idx, n_spixels), at_base_resolution(self.segmenter)(inputs, n_spixels)
        return self._latest[1]
