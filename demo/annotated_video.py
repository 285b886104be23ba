"""The video of one visitor of the demo page: its frames, its graph, and the masks that the clicks give."""

from __future__ import annotations

import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from demo.clicks import CUT_OUT, Click, Marks, View
from demo.downloads import MAX_MASK_OBJECTS, write_archive
from demo.notices import collect_warnings
from demo.segmenting import RecentSuperpixels
from demo.videos import open_within_limits, write_frames
from lib.checkpoints.weights import load_model
from lib.files.images import read_image_shape
from lib.runtime.errors import InputError
from lib.segmenter import Segmenter

if TYPE_CHECKING:
    import numpy as np

    from demo.annotation import PageAnnotation
    from demo.settings import Settings
    from lib.video.annotation.source import VideoSource
    from lib.video.annotation.state import State

Clicks = tuple[Click, ...]  # as `Marks.numbered_clicks`
Report = Callable[[str, int, int], None]  # It takes a stage, and the numbers of finished and of all frames.


class CancelledError(Exception):
    """The visitor has cancelled the propagation, or has closed the video."""


class Result(NamedTuple):
    """The result of one propagation."""

    clicks: Clicks
    state: State
    weights: str
    folder: Path
    warnings: list[str]

    @property
    def overlay(self) -> Path:
        """The video that shows the masks."""
        return self.folder / "overlay.mp4"


class AnnotatedVideo:
    """An open video. Its files lie in a subfolder of `folder`, which is deleted with this object.

    The events of a page can arrive out of order, and do not wait for a propagation. The `VideoAnnotation`
    after each sequence of clicks is therefore kept. These copies share their masks.

    Attributes
    ----------
    frames : list of Path
        The frames as image files.
    is_cancelled : bool
        Setting it stops `propagate` and `find_objects` at the next frame.
    found : list of Click
        The result of `find_objects` that the page has yet to add to the marks.
    failure : str or None
        The reason why the last propagation has no result.
    progress : (str, int, int) or None
        The last report of a running propagation.
    played : Path or None
        The overlay that the page is playing.
    """

    def __init__(self, upload: str, folder: Path, max_megapixels: float, segment: RecentSuperpixels) -> None:
        from demo.annotation import PageAnnotation
        from lib.video.annotation.state import State

        self.upload, self.is_cancelled = upload, False
        self.found: list[Click] = []
        self.failure: str | None = None
        self.progress: tuple[str, int, int] | None = None
        self.played: Path | None = None
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        # The copy stays the same if the file of `--video` is moved or overwritten.
        self._video = open_within_limits(Path(shutil.copy(upload, self._folder)), max_megapixels)
        self.frames = write_frames(self._video, self._folder / "frames")
        self.shape = read_image_shape(self.frames[0])
        self._segment = segment
        self._source: tuple[str, VideoSource] | None = None  # with its checkpoint
        self._results: list[Result] = []
        blank = PageAnnotation((State.blank(len(self.frames), self.shape),))
        self._annotations: dict[Clicks, PageAnnotation] = {(): blank}
        self._seen: dict[Clicks, PageAnnotation] = {}  # those that a propagation has overtaken
        self._archive: tuple[Path, list[str], Path] | None = (
            None  # with the folder and the names that it holds
        )
        self._lock = threading.Lock()  # Clicks and propagation run in different threads.

    @property
    def served_files(self) -> list[Path]:
        """The files that the page may offer again."""
        overlays = [result.overlay for result in self._results]
        return [*overlays, self._archive[2]] if self._archive else overlays

    def free_memory(self) -> None:
        """Free the graph, which can be computed again."""
        self._source = None

    def find_result(self, marks: Marks) -> Result | None:
        """Return the last propagation whose clicks have not been undone."""
        clicks = marks.numbered_clicks
        return next((each for each in self._results[::-1] if clicks[: len(each.clicks)] == each.clicks), None)

    def is_propagated(self, marks: Marks, weights: str) -> bool:
        """Return True if the last propagation has used a checkpoint, and all clicks that have an effect."""
        result, state = self.find_result(marks), self.annotation(marks).state
        return result is not None and result.weights == weights and result.state.shown is state.shown

    def labels(self, marks: Marks, frame: int) -> np.ndarray:
        """Return the mask (H, W) of a frame, in which `marks.all_names` are numbered from 1."""
        return self.annotation(marks).labels(frame)

    def annotation(self, marks: Marks) -> PageAnnotation:
        """Return the annotation after all clicks. Only the new ones are applied."""
        if len(marks.all_names) > MAX_MASK_OBJECTS:
            raise InputError(f"A video holds at most {MAX_MASK_OBJECTS} objects. Undo the last click.")
        clicks = marks.numbered_clicks
        with self._lock:
            n_applied = next(n for n in range(len(clicks), -1, -1) if clicks[:n] in self._annotations)
            annotation = self._annotations[clicks[:n_applied]]
            for end in range(n_applied + 1, len(clicks) + 1):
                if end < len(clicks) and clicks[end].found and clicks[end].found is clicks[end - 1].found:
                    continue  # The objects of one search are added together.
                annotation = annotation.after(
                    clicks[:end], self._segment.in_view, self._seen.get(clicks[:end])
                )
                self._annotations[clicks[:end]] = annotation
        return annotation

    def archive(self, result: Result, names: list[str]) -> Path:
        """Return the download of a propagation, whose objects may have been renamed since."""
        if self._archive is None or self._archive[:2] != (result.folder, names):
            self._archive = result.folder, names, write_archive(result.folder, self.upload, names)
        return self._archive[2]

    def propagate(self, marks: Marks, weights: str, device: Any, report: Report) -> None:
        """Propagate the edits, and save the results. The first call with a checkpoint builds the graph."""
        clicks, progress = marks.numbered_clicks, self._watch(report)
        with self._lock:  # Later clicks have been undone.
            self._take_later(self._annotations, clicks)
            self._take_later(self._seen, clicks)
        progress("reading the keyframes", 0, len(self.frames))
        annotation = self._load_model(marks, weights, device)
        if not annotation.objects:
            raise InputError("Click an object first.")
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        with collect_warnings() as warnings:
            annotation.save(folder, progress=progress)
        with self._lock:
            self._seen |= self._take_later(self._annotations, clicks)
            self._annotations[clicks] = annotation.without_model()
            earlier = [each for each in self._results if each.clicks[: len(clicks)] != clicks]
            self._results = [*earlier, Result(clicks, annotation.state, weights, folder, warnings)]

    def find_objects(self, marks: Marks, settings: Settings, device: Any, report: Report) -> list[Click]:
        """Return an automatic click for each moving object that the objects of the marks do not cover."""
        from lib.video.discovery.motion import check_motion_channels

        check_motion_channels(load_model(settings.weights).model.n_motion_features)
        if self.annotation(marks).objects and not self.is_propagated(marks, settings.weights):
            self.propagate(marks, settings.weights, device, report)
        found = self._load_model(marks, settings.weights, device).search(self._watch(report))
        if not found.n_objects:
            raise InputError(f"No {'further ' if marks.names else ''}moving object was found.")
        click = Click(0, 0, CUT_OUT, "object", View(0, 0, *self.shape), settings, found=found)
        return min(found.n_objects, MAX_MASK_OBJECTS - len(marks.all_names)) * [click]

    def _load_model(self, marks: Marks, weights: str, device: Any) -> PageAnnotation:
        """Return the annotation with the model of a checkpoint. The graph of the last one is kept."""
        from lib.video.annotation.source import VideoSource

        source, result = self._source, self.find_result(marks)  # Another thread may call `free_memory`.
        if source is None or source[0] != weights:
            segmenter = Segmenter.from_checkpoint(weights, device=device)
            source = self._source = weights, VideoSource(segmenter, self._video)
        is_outdated = result is not None and result.weights != weights
        return self.annotation(marks).with_model(source[1], is_outdated=is_outdated)

    def _watch(self, report: Report) -> Report:
        """Return a function that reports the progress of a task, and ends the task if it is cancelled."""

        def watch(stage: str, n_finished: int, n_items: int) -> None:
            if self.is_cancelled:
                raise CancelledError
            report(stage.capitalize(), n_finished, n_items)

        return watch

    @staticmethod
    def _take_later(
        annotations: dict[Clicks, PageAnnotation], clicks: Clicks
    ) -> dict[Clicks, PageAnnotation]:
        """Remove and return the annotations that have further clicks after some."""
        later = [key for key in annotations if len(key) > len(clicks) and key[: len(clicks)] == clicks]
        return {key: annotations.pop(key) for key in later}
