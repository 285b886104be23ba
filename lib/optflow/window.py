"""Give a frame its neighbors and its optical flow, with one set of rules for shot changes and repeats.

A `FrameWindow` serves single frames, folders and datasets, whose frames are read in any order. A
`StreamWindow` serves videos, whose frames arrive one after the other.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, takewhile
from threading import Lock
from typing import Any

import numpy as np

from lib.files.videos import Video, show_frame
from lib.optflow.archive import FlowArchive
from lib.optflow.consistency import drop_invalid_directions, invert_flow, is_still, stack_directions
from lib.optflow.estimation import estimate_direction
from lib.optflow.files import FlowFiles
from lib.optflow.repeats import choose_copy, group_copies, is_repeat
from lib.optflow.settings import FlowSettings
from lib.optflow.shot_changes import is_shot_change
from lib.optflow.speed import SLOW_SPAN, SpeedSurvey, measure_speeds
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.flow import FrameFlow
from lib.pipeline.preprocessing.image import NO_NEIGHBORS, Neighbors
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.resampling import fit_flow
from lib.pipeline.preprocessing.scaling import ValueRange, to_uint8
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper

MAX_COPIES = 32  # frames that are searched for the ends of a pause; a longer one is a still scene
_MARGIN = 3  # frames around a window that stay cached, because threads do not read in exact order


class FrameCache:
    """The images and the flow of a few frames. Windows share one, so that many videos take no more memory."""

    def __init__(self) -> None:
        self._entries: dict[tuple[object, int, Hashable], tuple[Lock, list[Any]]] = {}

    def get[T](self, video: object, idx: int, kind: Hashable, compute: Callable[[], T]) -> T:
        """Return a result for a frame. If several threads need it, only one computes it."""
        lock, results = self._entries.setdefault((video, idx, kind), (Lock(), []))
        with lock:
            if not results:
                results.append(compute())
        return results[0]

    def forget(self, video: object, idx: int, kind: Hashable) -> None:
        """Forget one result, if it is stored."""
        self._entries.pop((video, idx, kind), None)

    def keep(self, video: object, first: int, last: int) -> None:
        """Forget all but a range of frames of one video."""
        for key in self._entries.copy():
            if key[0] is not video or not first <= key[1] <= last:
                self._entries.pop(key, None)

    def __reduce__(self) -> tuple:
        return FrameCache, ()  # Another process starts with an empty cache.


@dataclass(eq=False)
class FrameWindow:
    """A bounded window on the frames of a video. Their flow is estimated, unless it is `stored`."""

    read_image: Callable[[int], RawImage] | None  # by the index of a frame; None if only the flow is known
    n_frames: int
    settings: FlowSettings
    stored: FlowArchive | FlowFiles | None = None
    value_range: ValueRange | None = None
    cache: FrameCache = field(default_factory=FrameCache)
    joins_copies: bool = False  # True if repeated frames share their flow

    def __post_init__(self) -> None:
        self._key = object()  # With the window as its key, the cache would be part of a reference cycle.
        self._ends = 0, self.n_frames - 1
        self._survey = SpeedSurvey(self.n_frames)
        self._shot_changes: dict[tuple[int, int], bool] = {}
        self._repeats: dict[tuple[int, int], bool] = {}

    def read(self, idx: int) -> FrameFlow:
        """Return the flow and the neighbors of a frame, and move the window there."""
        flow, chosen = self._read_own(idx), idx
        if self.joins_copies and (self.settings.gap_at(idx) > 1 or _may_repeat(flow)):
            with suppress(InputError):  # An unusable file is reported when its frame is segmented.
                chosen = choose_copy(self._find_copies(idx), self._read_own)
                flow = flow if chosen == idx else self._read_own(chosen)
        if self.settings.suggests_gap and self._survey.needs(idx):
            with suppress(InputError):
                self._survey.add(idx, self._measure_speed(idx))
        self._move(min(idx, chosen), max(idx, chosen))
        return flow

    def flow(self, source: int, target: int) -> np.ndarray:
        """Return the flow (H, W, 2) from one frame to another, as (dy, dx). Callers share the array."""
        compute = self._estimate if self.stored is None else self._complete
        return self.cache.get(self._key, source, target, partial(compute, source, target))

    def _complete(self, source: int, target: int) -> np.ndarray:
        """Return stored flow, or the inverted other direction if it is zero although the frames differ."""
        flow = self._stored_flow(source, target)
        if flow.any() or not 0 <= target < self.n_frames or self._is_repeat(source, target):
            return flow
        return invert_flow(self._stored_flow(target, source))

    def _stored_flow(self, source: int, target: int) -> np.ndarray:
        both = self.cache.get(self._key, source, "stored", partial(self._read_stored, source))
        return both[..., :2] if target > source else both[..., 2:]

    def changes_shot(self, first: int, second: int) -> bool:
        """Return True if a frame does not continue the shot of an earlier one."""
        if self.settings.single_shot or first < 0 or second >= self.n_frames:
            return False
        if (first, second) not in self._shot_changes:
            # Through the cache, only one thread runs the detection.
            detect = partial(self._detect_shot_change, first, second)
            self._shot_changes[first, second] = self.cache.get(self._key, first, ("shot", second), detect)
        return self._shot_changes[first, second]

    def _detect_shot_change(self, first: int, second: int) -> bool:
        flows, images = (self.flow(first, second), self.flow(second, first)), None
        for pair in ((first, second), (second, first)):
            if not self._is_needed(*pair):
                self.cache.forget(self._key, *pair)
        with suppress(InputError):  # Stored flow works alone.
            images = self._show(first, second)
        is_inverted = self.stored is not None and (
            self.stored.is_inverted
            or self._stored_flow(first, second).any() != self._stored_flow(second, first).any()
        )
        return is_shot_change(*flows, images, is_inverted=is_inverted)

    def _is_needed(self, source: int, target: int) -> bool:
        """Return False for a flow that, within a shot, only tests for a shot change."""
        return abs(target - source) == self.settings.gap_at(source) or target in self._ends

    def _estimate(self, source: int, target: int) -> np.ndarray:
        return estimate_direction(*self._show(source, target), self.settings.preset, self._image(target).name)

    def _measure_speed(self, idx: int) -> float:
        """Return the speed of the objects in a frame."""
        adjacent = idx - 1 if idx else 1
        if adjacent == self.n_frames or self.changes_shot(*sorted((idx, adjacent))):
            return 0.0
        others = range(max(0, idx - SLOW_SPAN), idx) or [adjacent]
        pairs = [self._show(idx, other) for other in others]
        return measure_speeds([*(other for _, other in pairs), pairs[-1][0]]).objects

    def _read_own(self, idx: int) -> FrameFlow:
        """Return the flow and the neighbors of a frame, whether or not it is repeated."""
        previous, following = self._reach(idx, -1), self._reach(idx, 1)
        directions = [
            self.flow(idx, other)
            if 0 <= other < self.n_frames or self.stored is not None  # Stored flow may lead out of the video.
            else np.zeros((*self._image(idx).shape, 2), np.float32)
            for other in (following, previous)
        ]
        channels, neighbors = stack_directions(*directions), NO_NEIGHBORS
        if self.settings.drops_invalid:
            starts_shot, ends_shot = self.changes_shot(previous, idx), self.changes_shot(idx, following)
            channels = drop_invalid_directions(channels, starts_shot=starts_shot, ends_shot=ends_shot)
        with suppress(InputError):  # Stored flow works alone.
            neighbors = Neighbors(self._neighbor(idx, previous), self._neighbor(idx, following))
        return FrameFlow(channels, neighbors)

    def _reach(self, idx: int, step: int) -> int:
        """Return the furthest frame of the shot within the gap, or else an index outside the video."""
        gap = self.settings.gap_at(idx)
        if gap == 1:
            return idx + step  # Raw composites take the flow across a shot change too.

        def continues(last: int) -> bool:
            return 0 <= last + step < self.n_frames and not self.changes_shot(*sorted((last, last + step)))

        if not continues(idx):
            return self.n_frames if step > 0 else -1
        furthest = idx + step
        with suppress(InputError):  # An unusable file ends the shot, and is reported with its own frame.
            while abs(furthest - idx) < gap and continues(furthest):
                furthest += step
        return furthest

    def _neighbor(self, idx: int, other: int) -> RawImage | None:
        fits = 0 <= other < self.n_frames and self._image(other).shape == self._image(idx).shape
        return self._image(other) if fits else None

    def _find_copies(self, idx: int) -> Iterator[int]:
        """Return the frames that show the same image as this one. Later ones are searched on demand."""
        start = idx
        while start > 0 and self._is_repeat(start, start - 1):
            start -= 1
            if idx - start >= MAX_COPIES:
                return iter([idx])
        *_, first = (next(copies) for copies in group_copies(range(start, idx + 1), self._is_repeat))

        def is_copy(other: int) -> bool:
            return self._is_repeat(other, other - 1) and self._is_repeat(other, first)

        return chain([first], takewhile(is_copy, range(first + 1, min(start + MAX_COPIES, self.n_frames))))

    def _is_repeat(self, idx: int, earlier: int) -> bool:
        stop_flag.raise_if_set()
        if (idx, earlier) not in self._repeats:
            try:
                image_rgb, earlier_rgb = self._show(idx, earlier)
            except InputError:
                return False
            self._repeats[idx, earlier] = is_repeat(earlier_rgb, image_rgb)
        return self._repeats[idx, earlier]

    def _image(self, idx: int) -> RawImage:
        if self.read_image is None:
            raise InputError("the frames of the video are unknown")
        return self.cache.get(self._key, idx, "image", partial(self.read_image, idx))

    def _show(self, source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
        """Return two frames as uint8, scaled as in a video that consists of `source` and its neighbors."""
        show = partial(show_frame, recent=VideoContrast(), value_range=self.value_range)
        if 0 < source < target and not self._image(target).is_displayable:
            with suppress(InputError):
                show(self._image(max(0, source - self.settings.gap_at(source))))
        return to_uint8(show(self._image(source))), to_uint8(show(self._image(target)))

    def _read_stored(self, idx: int) -> np.ndarray:
        assert self.stored is not None
        return self.stored.read_frame(idx)

    def _move(self, first: int, last: int) -> None:
        """Forget what the next frames do not need."""
        self.cache.keep(self._key, first - _MARGIN, last + self.settings.frame_gap + _MARGIN)


class StreamWindow(FrameWindow):
    """A window that slides once over a video. Its caller skips the repeated frames."""

    def __init__(self, video: Video, settings: FlowSettings, stored: FlowArchive | FlowFiles | None) -> None:
        self._images: dict[int, RawImage] = {}
        self._shown: dict[int, np.ndarray] = {}
        super().__init__(self._images.__getitem__, len(video), settings, stored, video.value_range)

    def slide(self, images: Iterable[RawImage], mapper: Mapper) -> Iterator[int]:
        """Yield the index of each frame as soon as it can be `read`. `mapper` computes the flow ahead."""
        gap = self.settings.frame_gap
        for idx in mapper(self._link, self._append(images)):
            if idx >= gap:
                yield idx - gap
        yield from range(self.n_frames)[-gap:]

    def _append(self, images: Iterable[RawImage]) -> Iterator[int]:
        contrast = VideoContrast()
        for idx, image in enumerate(images):
            self._images[idx] = image
            self._shown[idx] = to_uint8(show_frame(image, contrast, self.value_range))
            self.n_frames = idx + 1  # A file may hold fewer frames than it did when it was opened.
            yield idx

    def _link(self, idx: int) -> int:
        """Fill the cache with the flow between a frame and its earlier neighbors."""
        for earlier in {idx - 1, idx - self.settings.gap_at(idx)}:
            if earlier >= 0 and self._is_needed(earlier, idx):
                self.flow(earlier, idx)
                self.flow(idx, earlier)
            else:
                self.changes_shot(earlier, idx)
        return idx

    def _is_needed(self, source: int, target: int) -> bool:
        is_step = self.settings.needs_steps and abs(target - source) == 1
        return is_step or super()._is_needed(source, target)

    def _show(self, source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
        return self._shown[source], self._shown[target]

    def _read_stored(self, idx: int) -> np.ndarray:
        assert self.stored is not None
        shape, name = self._images[idx].shape, f"the flow in {self.stored.path}"
        return fit_flow(self.stored.read_frame(idx), shape, name=name)

    def _move(self, first: int, last: int) -> None:
        self.cache.keep(self._key, first, self.n_frames)
        n_kept = SLOW_SPAN if self.settings.suggests_gap else self.settings.frame_gap
        for frames in (self._images, self._shown):
            frames.pop(first - n_kept, None)


def _may_repeat(flow: FrameFlow) -> bool:
    """Return True if the flow to a neighbor is so slow that it may be a copy of the frame."""
    directions = zip(flow.neighbors, (flow.channels[..., 2:], flow.channels[..., :2]), strict=True)
    return any(neighbor is not None and is_still(each) for neighbor, each in directions)
