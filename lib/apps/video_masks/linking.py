"""Oversegment the frames of an opened video, and link all of them to a graph in memory."""

import math
from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from numbers import Integral

import numpy as np
from tqdm import tqdm

from lib.apps.video_masks.mask_graph import MaskGraph
from lib.apps.video_masks.propagation.propagator import Propagator, load_propagator
from lib.apps.video_masks.regions import FrameRegions, StageProgress, find_shots, link_frames, no_progress
from lib.apps.video_masks.sources import MEMORY_ADVICE
from lib.apps.video_masks.supervoxels import merge_video
from lib.files.videos import Video
from lib.optflow.estimation import choose_preset
from lib.optflow.settings import FlowSettings, FrameGap, choose_flow_settings
from lib.pipeline.merging.merge_tree import MergeTree
from lib.pipeline.plan import Request
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.regions.connectivity import number_by_first, order_by_first
from lib.runtime.defaults import MAX_FRAME_GAP
from lib.runtime.errors import InputError, count_text
from lib.runtime.memory import check_memory
from lib.runtime.notices import hides_progress
from lib.runtime.scalars import to_count
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter, at_base_resolution, learned_features, plan_image
from lib.video.frames import Frame, FrameFiles, open_frames
from lib.video.tracking import TrackedFrame, TrackedSuperpixels, check_segmenter

# A frame is oversegmented as for the default number of superpixels. In a tiny frame, they keep this area in
# pixels, because narrower ones would switch off the boundary detector.
N_SPIXELS, _MIN_SPIXEL_AREA = 200, 100
# Peak memory of a frame, with a margin: bytes for each pixel at the working resolution, and for each region.
_PIXEL_BYTES, _REGION_BYTES = 7, 900


def show_progress(stage: str, items: Iterable, n_items: int) -> Iterable:
    """Wrap a loop in a progress bar."""
    return tqdm(items, stage, n_items, disable=hides_progress())


class LinkedVideo(MaskGraph):
    """The regions of all frames, which are oversegmented in threads and linked in order.

    The graph stores the context that `propagator` projects, which is the pretrained network by default.
    `progress` wraps the loop over the frames. It may raise an error to cancel.
    """

    def __init__(
        self,
        segmenter: Segmenter,
        video: Video,
        files: FrameFiles,
        flow_settings: FlowSettings,
        *,
        max_threads: int | None = None,
        propagator: Propagator | None = None,
        single_shot: bool = False,
        with_features: bool = False,
        progress: StageProgress | None = show_progress,
    ) -> None:
        check_segmenter(segmenter, N_SPIXELS)
        first, propagator = next(video.read_raw(), None), propagator or load_propagator()
        if first is None:
            raise InputError("the video has no frame")
        _, n_pixels, n_regions = plan_frame(segmenter, first.shape)
        n_bytes = len(video) * (_PIXEL_BYTES * n_pixels + _REGION_BYTES * n_regions)
        check_memory(n_bytes, f"the graph of {len(video)} frames", MEMORY_ADVICE)

        def oversegment(frame: Frame | None) -> tuple[FrameRegions, np.ndarray | None] | None:
            return frame and (
                oversegment_frame(segmenter, propagator, frame.inputs, with_features),
                frame.step,
            )

        linked: list[FrameRegions] = []
        flow_settings = flow_settings._replace(single_shot=single_shot)
        with open_frames(segmenter, video, files, flow_settings, True, max_threads) as (frames, mapper):
            results = mapper(oversegment, frames)
            for result in (progress or no_progress)("building the graph", results, len(video)):
                if result is None:
                    linked.append(replace(linked[-1], origins=None, is_repeat=True))
                    continue
                regions, step = result
                linked.append(regions if step is None else link_frames(linked[-1], regions, step))
        super().__init__(segmenter, video, linked, first.shape, propagator, files.extras)
        self.merge_cost, self._stopwatch = segmenter.merge_cost, segmenter.stopwatch

    def iter_supervoxels(self, n_supervoxels: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield each frame (H, W, 3) with its label map of `VideoGraph.supervoxels`."""
        n_supervoxels, tree = to_count(n_supervoxels, "n_supervoxels"), self._tree
        if not tree.n_pieces <= n_supervoxels <= tree.n_leaves:
            limits = f"between {tree.n_pieces} and {tree.n_leaves} supervoxels"
            shots = count_text(len(find_shots(self.frames)), "shot")
            advice = "; if it has only one, use `single_shot`" if n_supervoxels < tree.n_pieces > 1 else ""
            raise InputError(f"this video of {shots} can have {limits}, got {n_supervoxels}{advice}")
        remaining = tree.cut(n_supervoxels)
        for frame, picture in zip(self.frames, self.read_pictures(), strict=True):
            if not frame.is_repeat:
                of_regions, remaining = np.split(remaining, [len(frame)])
                labels = frame.upsample(frame.smooth(of_regions), picture)
            yield picture.original_rgb, labels

    def label_supervoxels(self, n_supervoxels: int) -> Generator[TrackedFrame]:
        """Yield the frames, in which the track ID of a region is its supervoxel."""
        cuts = {shot.start for shot in find_shots(self.frames)[1:]}
        for idx, (image_rgb, labels) in enumerate(self.iter_supervoxels(n_supervoxels)):
            present = order_by_first(labels)
            regions = Superpixels(number_by_first(labels, present), image_rgb, len(present))
            yield TrackedFrame([TrackedSuperpixels(regions, present)], idx in cuts)

    @cached_property
    def _tree(self) -> MergeTree:
        with self._stopwatch.stage("merging"):
            return merge_video(self.frames)


def default_flow(segmenter: Segmenter, frame_gap: FrameGap | None = 1) -> FlowSettings:
    """Return the settings with which the command estimates the flow of a video for a model.

    A `frame_gap` of None stands for the gap that the checkpoint stores, and otherwise for "auto".
    """
    if frame_gap is None:
        frame_gap = segmenter.scales.frame_gap or "auto"
    if frame_gap != "auto" and not (isinstance(frame_gap, Integral) and 1 <= frame_gap <= MAX_FRAME_GAP):
        text = f"must be 'auto', or an integer from 1 to {MAX_FRAME_GAP}, got {frame_gap!r}"
        raise InputError(text, parameter="frame_gap")
    if segmenter.model.inputs.is_flow:
        return choose_flow_settings(segmenter.model, frame_gap=frame_gap)
    if frame_gap not in (1, "auto"):
        raise InputError("needs a model that takes optical flow, such as fast_flow", parameter="frame_gap")
    return FlowSettings(preset=choose_preset(segmenter.model.pipeline))


def plan_frame(segmenter: Segmenter, shape: tuple[int, int]) -> tuple[int, int, int]:
    """Return the factor of the model for a frame (H, W), and about how many pixels and regions it keeps."""
    picture = Picture(np.broadcast_to(np.uint8(0), (*shape, 3)))
    plan = plan_image(at_base_resolution(segmenter), picture, Request(_count_spixels(picture)))
    n_regions = plan.n_guided_fine if segmenter.model.inputs.is_flow else plan.n_fine
    return plan.factor, plan.area.n_pixels, n_regions


def oversegment_frame(
    segmenter: Segmenter, propagator: Propagator, inputs: Inputs, with_features: bool = False
) -> FrameRegions:
    """Return the regions of a frame, without links."""
    picture = segmenter.prepare(inputs)
    n_spixels = _count_spixels(picture)
    maps = at_base_resolution(segmenter).encode(picture, n_spixels)
    graph = segmenter.oversegment(maps, n_spixels)
    regions = FrameRegions.from_stages(maps, graph, inputs.image.contrast, propagator.project)
    return regions.with_learned(learned_features(segmenter, maps)) if with_features else regions


def _count_spixels(picture: Picture) -> int:
    return min(N_SPIXELS, math.ceil(picture.n_inside / _MIN_SPIXEL_AREA))
