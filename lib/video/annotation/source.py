"""A video whose frame gaps, superpixels and graph are computed when they are first needed."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice

import numpy as np

from lib.files.videos import Video
from lib.optflow.settings import FlowSettings, FrameGap
from lib.optflow.speed import choose_frame_gaps
from lib.optflow.window import MAX_COPIES, FrameWindow
from lib.pipeline.preprocessing.inputs import Inputs
from lib.runtime.defaults import VOID
from lib.segmenter import Segmenter
from lib.superpixels import Superpixels
from lib.video.discovery.motion import check_motion_channels
from lib.video.discovery.objects import StageProgress
from lib.video.frames import FrameFiles
from lib.video.linking import LinkedVideo, check_graph_size, default_flow
from lib.video.propagation.masks import measure_labels
from lib.video.propagation.propagator import Propagator


class VideoSource:
    """What one model computes for a video. See `VideoGraph` for the arguments."""

    def __init__(
        self,
        segmenter: Segmenter,
        video: Video,
        propagator: Propagator | None = None,
        *,
        single_shot: bool = False,
        frame_gap: FrameGap | None = None,
    ) -> None:
        self.segmenter, self.video, self._propagator = segmenter, video, propagator
        self._flow = default_flow(segmenter, frame_gap)._replace(single_shot=single_shot)
        self._graph: LinkedVideo | None = None
        self._latest: tuple[tuple[int, int], Superpixels] | None = None

    def connect(self, progress: StageProgress) -> LinkedVideo:
        """Return the graph of the video."""
        if self._graph is None:
            check_graph_size(self.segmenter, self.video)  # The survey of the speeds reads all frames.
            flow = self._choose_gaps()
            self._graph = LinkedVideo(
                self.segmenter,
                self.video,
                FrameFiles(),
                flow,
                propagator=self._propagator,
                single_shot=flow.single_shot,
                progress=progress,
            )
        return self._graph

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
        results = self.connect(progress).iter_masks(masks, VOID, corrected=masks.keys(), guessed=guessed)
        return (mask for _, mask in results)

    def follow(
        self, idx: int, part: np.ndarray, context: np.ndarray, progress: StageProgress
    ) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the frames that show a part (H, W) of a frame, in order and with its masks.

        `context` (H, W) is the rest of its object, which keeps the part from spreading.
        """
        graph = self.connect(progress)
        fractions = measure_labels(graph.frames[idx], np.where(part, 1, 2 * context), 3).toarray()
        _, is_part, is_context = fractions.T > 1 / 2
        if not is_part.any():  # A part within a region cannot be followed.
            return
        track = graph.follow_change(idx, is_part, is_context if is_context.any() else None)
        n_needed = max(track) + 1
        pictures = progress("following a correction", islice(graph.read_pictures(), n_needed), n_needed)
        for other, (picture, frame) in enumerate(zip(pictures, graph.frames, strict=False)):
            if other in track:
                labels = track[other].astype(np.int32).take(frame.graph.leaves)
                yield other, frame.upsample(labels, picture) > 0

    def segment(self, idx: int, n_spixels: int) -> Superpixels:
        """Return the superpixels of a frame. They need only the frames around it, and not the graph."""
        if self._latest is None or self._latest[0] != (idx, n_spixels):
            settings, value_range = self._choose_gaps(), self.video.value_range
            reach = settings.frame_gap + MAX_COPIES if settings.is_model_input else 0
            first = max(0, idx - reach)
            images = list(islice(self.video.read_raw(), first, idx + reach + 1))
            inputs = Inputs(images[idx - first], value_range=value_range)
            if settings.is_model_input:
                settings = settings._replace(chosen_gaps=settings.chosen_gaps[first:])
                window = FrameWindow(
                    images.__getitem__, len(images), settings, None, value_range, joins_copies=True
                )
                inputs = replace(inputs, flow=window.read(idx - first))
            self._latest = (idx, n_spixels), self.segmenter(inputs, n_spixels)
        return self._latest[1]

    def _choose_gaps(self) -> FlowSettings:
        if self._flow.chooses_gap:
            self._flow = choose_frame_gaps(self.video, self._flow)
        return self._flow
