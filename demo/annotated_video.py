"""The video of one visitor of the demo page: its frames, its graph, and the masks that the clicks give."""

from __future__ import annotations

import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import lib
from demo.clicks import CUT_OUT, FOCUS, Click, Marks
from demo.downloads import MAX_MASK_OBJECTS, write_archive
from demo.notices import collect_warnings
from demo.segmenting import RecentObjects, RecentSuperpixels
from demo.videos import open_within_limits, write_frames
from lib.runtime.errors import InputError

if TYPE_CHECKING:
    import numpy as np

    from lib.inference.corrections import Keyframe
    from lib.video.linking import LinkedVideo

Report = Callable[[str, int, int], None]  # It takes a stage, and the numbers of finished and of all frames.


class CancelledError(Exception):
    """The visitor has cancelled the propagation, or has closed the video."""


class Result(NamedTuple):
    """The result of one propagation."""

    clicks: tuple[Click, ...]  # of `_number_clicks`
    keyframes: dict[int, Keyframe]
    weights: str
    is_partial: bool  # See `propagate_keyframes`.
    masks: list[Path]
    overlay: Path
    archive: Path
    warnings: list[str]


class _Correction(NamedTuple):
    """A frame with clicks that are newer than the last propagation."""

    clicks: tuple[Click, ...]
    result: Result | None
    labels: np.ndarray  # (H, W), uint8
    keyframe: Keyframe | None


class AnnotatedVideo:
    """An open video. Its files lie in a subfolder of `folder`, which is deleted with this object.

    The masks depend only on the marks. They come from the last propagation whose clicks the marks still have,
    and later clicks correct them. Undoing a click thus also undoes the propagations that have used it.

    Attributes
    ----------
    frames : list of Path
        The frames as image files.
    is_cancelled : bool
        Setting it stops `propagate` at the next frame.
    failure : str or None
        The reason why the last propagation has no result.
    played : Path or None
        The overlay that the page is playing.
    """

    def __init__(self, upload: str, folder: Path, max_megapixels: float, segment: RecentSuperpixels) -> None:
        self.upload, self.is_cancelled = upload, False
        self.failure: str | None = None
        self.played: Path | None = None
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        # Gradio deletes an upload after an hour, even if it is still in use.
        self._video = open_within_limits(Path(shutil.copy(upload, self._folder)), max_megapixels)
        self.frames = write_frames(self._video, self._folder / "frames")
        self.shape = lib.read_image_shape(self.frames[0])
        self._objects = RecentObjects(segment)
        self._graph: tuple[str, LinkedVideo] | None = None  # with the checkpoint that it was built with
        self._results: list[Result] = []
        self._corrections: dict[int, _Correction] = {}  # A cache, by frame.
        self._lock = threading.Lock()  # Clicks and propagation run in different threads.

    def find_result(self, marks: Marks) -> Result | None:
        """Return the last propagation whose clicks have not been undone."""
        clicks = _number_clicks(marks)
        return next((each for each in self._results[::-1] if clicks[: len(each.clicks)] == each.clicks), None)

    def is_propagated(self, marks: Marks) -> bool:
        """Return True if the last propagation has used all clicks."""
        result = self.find_result(marks)
        return result is not None and result.clicks == _number_clicks(marks)

    def labels(self, marks: Marks, frame: int) -> np.ndarray:
        """Return the mask (H, W) of a frame, in which the objects of `marks.names` are numbered from 1."""
        result = self.find_result(marks)
        clicks = _new_clicks(marks, result).get(frame)
        return self._correct(clicks, result).labels if clicks else self._read_mask(result, frame)

    def keyframes(self, marks: Marks) -> dict[int, Keyframe]:
        """Return the annotated frames, in order."""
        result = self.find_result(marks)
        keyframes = dict(result.keyframes) if result else {}
        for frame, clicks in _new_clicks(marks, result).items():
            if keyframe := self._correct(clicks, result).keyframe:
                keyframes[frame] = keyframe
        return dict(sorted(keyframes.items()))

    def propagate(self, marks: Marks, weights: str, device: Any, report: Report) -> None:
        """Propagate the keyframes. The first call with a checkpoint builds the graph."""
        from lib.inference.corrections import propagate_keyframes
        from lib.video.frames import FrameFiles
        from lib.video.linking import LinkedVideo, default_flow

        def watch(stage: str, frames: Iterable, n_frames: int) -> Iterator:
            for n_finished, frame in enumerate(frames, start=1):
                if self.is_cancelled:
                    raise CancelledError
                report(stage, n_finished, n_frames)
                yield frame

        report("Reading the keyframes", 0, len(self.frames))
        keyframes = self.keyframes(marks)
        if not any(keyframe.shown for keyframe in keyframes.values()):
            raise InputError("Click an object first.")
        with collect_warnings() as warnings:
            if self._graph is None or self._graph[0] != weights:
                self._graph = None  # Two graphs might not fit into memory.
                segmenter = lib.Segmenter.from_checkpoint(weights, device=device)
                inputs = segmenter, self._video, FrameFiles(), default_flow(segmenter)
                self._graph = weights, LinkedVideo(*inputs, progress=partial(watch, "Building the graph"))
            folder = Path(tempfile.mkdtemp(dir=self._folder))
            progress = partial(watch, "Propagating")
            is_partial = propagate_keyframes(self._graph[1], self._video, keyframes, folder, progress)
        files = sorted(folder.glob("masks/*.png")), folder / "overlay.mp4", write_archive(folder, self.upload)
        self._results.append(Result(_number_clicks(marks), keyframes, weights, is_partial, *files, warnings))

    def _correct(self, clicks: tuple[Click, ...], result: Result | None) -> _Correction:
        """Apply the new clicks of one frame to its propagated mask."""
        import numpy as np

        from lib.inference.corrections import correct_keyframe

        frame = clicks[0].frame
        with self._lock:
            known = self._corrections.get(frame)
            if known is None or known.clicks != clicks or known.result is not result:
                propagated = self._read_mask(result, frame)
                objects = self._objects.replay(clicks, self.shape, propagated)
                labels = objects.labels([*map(str, range(MAX_MASK_OBJECTS + 1))]).clip(0).astype(np.uint8)
                earlier = result.keyframes.get(frame) if result else None
                keyframe = correct_keyframe(earlier, propagated, labels, {int(each.name) for each in clicks})
                known = self._corrections[frame] = _Correction(clicks, result, labels, keyframe)
        return known

    def _read_mask(self, result: Result | None, frame: int) -> np.ndarray:
        import numpy as np
        from PIL import Image

        return np.asarray(Image.open(result.masks[frame])) if result else np.zeros(self.shape, np.uint8)


def _number_clicks(marks: Marks) -> tuple[Click, ...]:
    """Return the clicks on objects with their labels as names, so that renaming an object changes nothing."""
    numbers: dict[str, int] = {}
    clicks = []
    for click in marks.clicks:
        if click.kind == CUT_OUT:
            numbers.setdefault(click.name, len(numbers) + 1)
        if click.kind != FOCUS and click.name in numbers:
            clicks.append(click._replace(name=str(numbers[click.name])))
    if len(numbers) > MAX_MASK_OBJECTS:
        raise InputError(f"A video holds at most {MAX_MASK_OBJECTS} objects. Undo the last click.")
    return tuple(clicks)


def _new_clicks(marks: Marks, result: Result | None) -> dict[int, tuple[Click, ...]]:
    """Return the numbered clicks that a propagation has not used, by frame."""
    by_frame: dict[int, tuple[Click, ...]] = {}
    for click in _number_clicks(marks)[len(result.clicks) if result else 0 :]:
        by_frame[click.frame] = (*by_frame.get(click.frame, ()), click)
    return by_frame
