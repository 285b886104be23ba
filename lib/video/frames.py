"""Generators that read the frames of a video with their optical flow, shot changes and repeats."""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain, repeat
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from lib.datasets.channels import ChannelFiles
from lib.datasets.sources import Sources, read_inputs
from lib.files.ground_truth.labels import Label
from lib.files.images import ImageReader
from lib.files.videos import Video
from lib.optflow.archive import FlowArchive
from lib.optflow.consistency import stack_directions
from lib.optflow.files import FlowFiles
from lib.optflow.repeats import choose_copy, group_copies, is_repeat
from lib.optflow.settings import FlowSettings
from lib.optflow.speed import choose_frame_gaps
from lib.optflow.window import StreamWindow
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.flow import FrameFlow
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import show_image, to_uint8
from lib.runtime.errors import InputError, size_text
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper, count_threads, worker_threads
from lib.segmentation.segmenter import Segmenter


class FrameFiles(NamedTuple):
    """Input files of a video. Each sequence has an entry for every frame, or is empty.

    For a `VideoGraph`, arrays may stand in for the files; see `accept_channels`.
    """

    flow: FlowArchive | FlowFiles | None = None
    extras: Sequence[ChannelFiles | None] = ()  # None for a frame without extra channels
    within: Sequence[Sequence[Label]] = ()
    focus: Sequence[Sequence[Label]] = ()


class Frame(NamedTuple):
    """A frame with the inputs of `Segmenter.prepare` and of `Tracker.track`."""

    inputs: Inputs  # Its flow is set last, when the neighboring frames are known.
    flow: FrameFlow | None = None  # for the model
    # For the tracker: the flow from the previous frame to this one, and back.
    flow_pair: tuple[np.ndarray, np.ndarray] | None = None
    starts_shot: bool = False  # True if the frame follows a shot change

    @property
    def step(self) -> np.ndarray | None:
        """The flow from the previous frame to this one and back, (H, W, 4); None at the start of a shot."""
        return None if self.flow_pair is None or self.starts_shot else stack_directions(*self.flow_pair)

    def repeats(self, other: Frame) -> bool:
        """Return True if this frame differs from an earlier one only in its flow and in compression noise."""
        read = attrgetter("image.opacity", "extra", "within", "focus")
        has_equal_maps = all(
            first is second
            or (first is not None and second is not None and first.tobytes() == second.tobytes())
            for first, second in zip(read(self.inputs), read(other.inputs), strict=True)
        )
        images = replace(other.inputs.image, contrast=self.inputs.image.contrast), self.inputs.image
        return has_equal_maps and is_repeat(
            *(to_uint8(show_image(each, self.inputs.value_range)) for each in images)
        )


@contextmanager
def open_frames(
    segmenter: Segmenter,
    video: Video,
    files: FrameFiles,
    flow_settings: FlowSettings,
    needs_steps: bool,
    max_threads: int | None = None,
) -> Iterator[tuple[Iterator[Frame | None], Mapper]]:
    """Yield the frames of a video, with None for each repeat, and a `map` that segments them in threads.

    Optical flow is read or estimated if it guides the model, or if the caller `needs_steps` between frames.
    """
    images = of_one_size(video.read_raw())
    first = next(images, None)
    if first is None:
        raise InputError("the video has no frame")
    n_threads = min(count_threads(segmenter.device, math.prod(first.shape), max_threads), len(video))
    is_guided = flow_settings.is_model_input or segmenter.model.inputs.is_flow
    if flow_settings.chooses_gap and files.flow is None:
        flow_settings = choose_frame_gaps(video, flow_settings)
    settings = flow_settings._replace(needs_steps=needs_steps) if needs_steps or is_guided else None
    with worker_threads(n_threads) as in_threads:
        mapper = partial(map_until_stopped, in_threads)
        images = chain([first], images)
        frames = read_frames(video, images, files, settings, mapper)
        yield _skip_repeats(_complete_inputs(frames, is_guided=is_guided)), mapper


def read_frames(
    video: Video,
    images: Iterable[RawImage],
    files: FrameFiles,
    flow_settings: FlowSettings | None,
    mapper: Mapper = map,
) -> Iterator[Frame]:
    """Yield the images of a video with their inputs. With `flow_settings`, flow is read or estimated."""
    reader = ImageReader(video.value_range)
    others = files.extras or repeat(None), files.within or repeat(()), files.focus or repeat(())
    inputs = (
        read_inputs(Sources(image, reader, extra=extra, within=within, focus=focus))
        for image, extra, within, focus in zip(images, *others, strict=False)
    )
    if flow_settings is None:
        return map(Frame, inputs)
    return _add_flow(inputs, StreamWindow(video, flow_settings, files.flow), mapper)


def map_until_stopped(
    mapper: Mapper, function: Callable[[Any], Any], items: Iterable[Any], **options: int
) -> Iterator[Any]:
    """Call `function` through `mapper`, and let a stop signal abandon the calls in progress."""

    def call(item: Any) -> Any:
        with stop_flag.raises_at_once():
            return function(item)

    return mapper(call, items, **options)


def of_one_size(images: Iterable[RawImage]) -> Iterator[RawImage]:
    """Yield the frames, and raise an InputError if their size changes."""
    shape = None
    for idx, image in enumerate(images):
        if shape is not None and image.shape != shape:
            found = f"frame {idx} is {size_text(image.shape)}"
            raise InputError(f"{found}, but earlier frames are {size_text(shape)}")
        shape = image.shape
        yield image


def _add_flow(frames: Iterable[Inputs], window: StreamWindow, mapper: Mapper) -> Iterator[Frame]:
    """Yield each image with its `flow`, `flow_pair` and `starts_shot`."""
    waiting: deque[Inputs] = deque()  # `itertools.tee` would keep up to 57 frames that it has yielded.

    def read_ahead() -> Iterator[RawImage]:
        for inputs in frames:
            waiting.append(inputs)
            yield inputs.image

    for idx in window.slide(read_ahead(), mapper):
        has_step = idx > 0 and window.settings.needs_steps
        flow_pair = (window.flow(idx - 1, idx), window.flow(idx, idx - 1)) if has_step else None
        starts_shot = window.changes_shot(idx - 1, idx)
        yield Frame(waiting.popleft(), window.read(idx), flow_pair, starts_shot)


def _complete_inputs(frames: Iterable[Frame], *, is_guided: bool) -> Iterator[Frame]:
    """Give the inputs of each frame the contrast of its shot, and its flow if that guides the model."""
    shot = VideoContrast()
    for frame in frames:
        shot = VideoContrast() if frame.starts_shot else shot
        flow = frame.flow if is_guided else None
        inputs = replace(frame.inputs, image=shot.update(frame.inputs.image), flow=flow)
        yield frame._replace(inputs=inputs, flow=flow)


def _skip_repeats(frames: Iterable[Frame]) -> Iterator[Frame | None]:
    """Yield the frames, with None for each one that repeats the last yielded frame."""
    for copies in group_copies(frames, Frame.repeats):
        first = next(copies)
        n_skipped, chosen = choose_copy(enumerate(chain([first], copies)), lambda each: each[1].flow)
        yield first._replace(inputs=replace(first.inputs, flow=chosen.inputs.flow))
        yield from repeat(None, n_skipped)
        yield from (None for _ in copies)
