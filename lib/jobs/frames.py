"""Generators that segment the frames of a video."""

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import chain

import numpy as np

from lib.files.videos import Video
from lib.jobs.batching import Task, segment_in_advance
from lib.optflow.settings import FlowSettings
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.plan import Request
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.threads import Mapper
from lib.segmentation.segmenter import Segmenter, at_base_resolution, choose_batch_size
from lib.video.frames import Frame, FrameFiles, open_frames
from lib.video.tracking import TrackedFrame, TrackedSuperpixels, Tracker


def segment_frames(
    segmenter: Segmenter,
    video: Video,
    files: FrameFiles,
    flow_settings: FlowSettings,
    levels: Sequence[int],
    *,
    temporal: bool,
    max_threads: int | None = None,
) -> Generator[TrackedFrame]:
    """Yield the superpixels of each frame for the numbers in `levels`, which are in ascending order.

    Unless `temporal` is set, the track ID of a superpixel is its label. A repeated frame keeps the
    superpixels of the frame before it, because the flow between them is zero whatever is moving. Threads work
    a few frames ahead, until the generator is closed. Only reading and tracking are sequential.
    """
    with open_frames(segmenter, video, files, flow_settings, temporal, max_threads) as (changed, mapper):
        if temporal:
            results = _track(segmenter, levels, changed, mapper)
        else:
            results = _segment_alone(
                segmenter, levels, changed, mapper, min(len(video), max_threads or len(video))
            )
        latest = TrackedFrame([])
        for result in results:
            latest = latest._replace(is_shot_change=False) if result is None else result
            yield latest


def _segment_alone(
    segmenter: Segmenter, levels: Sequence[int], frames: Iterator[Frame | None], mapper: Mapper, max_size: int
) -> Iterator[TrackedFrame | None]:
    """Segment each frame like an image. On a GPU, at most `max_size` frames form a batch."""

    def prepare(frame: Frame | None) -> Picture | None:
        return None if frame is None else segmenter.prepare(frame.inputs)

    def finish(task: Task) -> TrackedFrame | None:
        if task.item is None:
            return None
        finest = task.superpixels or segmenter(task.picture or task.item.inputs, levels[-1])
        found = [*map(finest.at, levels[:-1]), finest]
        return TrackedFrame([TrackedSuperpixels(each, np.arange(len(each.sizes))) for each in found])

    first, request = next(frames), Request(levels[-1])
    assert first is not None  # Only a later frame can be a repeat.
    size = choose_batch_size(segmenter, request, first.inputs.image.shape, max_size)
    return mapper(
        finish, segment_in_advance(segmenter, request, prepare, chain([first], frames), size, mapper)
    )


def _track(
    segmenter: Segmenter, levels: Sequence[int], frames: Iterable[Frame | None], mapper: Mapper
) -> Iterator[TrackedFrame | None]:
    """Oversegment the frames with `mapper`, and pass them to a `Tracker` in order."""

    def oversegment(frame: Frame | None) -> tuple[Frame, PixelMaps, RegionGraph] | None:
        if frame is None:
            return None
        maps = at_base_resolution(segmenter).encode(segmenter.prepare(frame.inputs), levels[-1])
        return frame, maps, segmenter.oversegment(maps, levels[-1])

    tracker = Tracker(segmenter, levels)
    for stages in mapper(oversegment, frames):
        if stages is None:
            yield None
            continue
        frame, maps, graph = stages
        yield tracker.track(maps, graph, frame.step)._replace(is_shot_change=frame.starts_shot)
