"""The video of one visitor of the demo page: its frames, its graph, and the masks that the clicks give."""

import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from demo.clicks import CUT_OUT, Click, FoundObjects, Marks, View
from demo.downloads import MAX_MASK_OBJECTS, read_archive, write_archive
from demo.drawing import mask_palette
from demo.notices import collect_warnings
from demo.objects import edit_video
from demo.segmenting import RecentSuperpixels
from demo.settings import Settings
from demo.videos import open_within_limits, write_frames
from lib.apps.video_masks.annotation.corrections import propagate_edits, search_objects
from lib.apps.video_masks.annotation.mask_folder import MaskFolder, choose_format
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.annotation.state import State
from lib.apps.video_masks.annotation.storage import read_state, write_state
from lib.apps.video_masks.annotation.video_annotation import watch_progress
from lib.apps.video_masks.discovery.motion import check_motion_channels
from lib.apps.video_masks.regions import StageProgress
from lib.files.images import read_image_shape
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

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

    The events of a page can arrive out of order, and do not wait for a propagation. The state after each
    sequence of clicks is therefore kept. These states share their masks.

    Attributes
    ----------
    frames : list of Path
        The frames as image files.
    is_cancelled : bool
        Setting it stops `propagate` and `find_objects` at the next frame.
    pending : callable or None
        The edit that adds found or loaded objects, until the page has applied it to the marks.
    has_failed : bool
        True if the search or the loading before a propagation has failed.
    progress : (str, int, int) or None
        The last report of a running propagation.
    played : Path or None
        The overlay that the page is playing.
    """

    def __init__(self, upload: str, folder: Path, max_megapixels: float, segment: RecentSuperpixels) -> None:

        self.upload, self.is_cancelled = upload, False
        self.pending: Callable[[Marks], Marks] | None = None
        self.has_failed = False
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
        self._states: dict[Clicks, State] = {(): State((len(self.frames), *self.shape))}
        self._seen: dict[Clicks, State] = {}  # those that a propagation has overtaken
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
        result, state = self.find_result(marks), self.state(marks)
        return result is not None and result.weights == weights and result.state.objects is state.objects

    def labels(self, marks: Marks, frame: int) -> np.ndarray:
        """Return the mask (H, W) of a frame, in which `marks.all_names` are numbered from 1."""
        return self.state(marks).labels(frame)

    def state(self, marks: Marks) -> State:
        """Return the state after all clicks. Only the new ones are applied."""
        if len(marks.all_names) > MAX_MASK_OBJECTS:
            raise InputError(f"A video holds at most {MAX_MASK_OBJECTS} objects. Undo the last click.")
        clicks = marks.numbered_clicks
        with self._lock:
            n_applied = next(n for n in range(len(clicks), -1, -1) if clicks[:n] in self._states)
            state = self._states[clicks[:n_applied]]
            for end in range(n_applied + 1, len(clicks) + 1):
                if end < len(clicks) and clicks[end].found and clicks[end].found is clicks[end - 1].found:
                    continue  # The objects of one search are added together.
                state = edit_video(state, clicks[:end], self._segment.in_view, self._seen.get(clicks[:end]))
                self._states[clicks[:end]] = state
        return state

    def archive(self, result: Result, names: list[str]) -> Path:
        """Return the download of a propagation, whose objects may have been renamed since."""
        if self._archive is None or self._archive[:2] != (result.folder, names):
            self._archive = result.folder, names, write_archive(result.folder, self.upload, names)
        return self._archive[2]

    def propagate(self, marks: Marks, weights: str, device: Any, report: Report) -> None:
        """Propagate the edits, and save the results. The first call with a checkpoint builds the graph."""
        clicks, progress = marks.numbered_clicks, self._watch(report)
        state, result = self.state(marks), self.find_result(marks)
        if not state.objects:
            raise InputError("Click an object first.")
        with self._lock:  # Later clicks have been undone.
            _take_later(self._states, marks)
            _take_later(self._seen, marks)
        if result is not None and result.weights != weights:
            state = state.outdate()
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        with collect_warnings() as warnings:
            state = propagate_edits(state, self._load_model(weights, device), progress)
            stored = choose_format(state.highest_label)._replace(colors=mask_palette(np.arange(255)))
            write_state(state.remove_empty(), MaskFolder(folder, self._video), stored, {}, progress)
        with self._lock:
            self._seen |= _take_later(self._states, marks)
            self._states[clicks] = state
            earlier = [each for each in self._results if each.clicks[: len(clicks)] != clicks]
            self._results = [*earlier, Result(clicks, state, weights, folder, warnings)]

    def find_objects(self, marks: Marks, settings: Settings, device: Any, report: Report) -> list[Click]:
        """Return an automatic click for each moving object that the objects of the marks do not cover."""
        source = self._load_model(settings.weights, device)
        check_motion_channels(source.segmenter.model.n_motion_features)
        if self.state(marks).objects and not self.is_propagated(marks, settings.weights):
            self.propagate(marks, settings.weights, device, report)
        tracks = search_objects(self.state(marks), source, None, self._watch(report))
        if not tracks:
            raise InputError(f"No {'further ' if marks.names else ''}moving object was found.")
        click = Click(0, 0, CUT_OUT, "object", View(0, 0, *self.shape), settings, found=FoundObjects(tracks))
        return min(len(tracks), MAX_MASK_OBJECTS - len(marks.all_names)) * [click]

    def load(self, archive: Path, settings: Settings) -> tuple[Click, list[str]]:
        """Return the arguments of `Marks.load` for a download of this video."""
        with tempfile.TemporaryDirectory(dir=self._folder) as temporary:
            folder, names = read_archive(archive, Path(temporary, archive.name))
            try:
                state = read_state(folder, self._video)
            except InputError as error:
                raise InputError(str(error).replace(str(folder), archive.name)) from error
        state = state.remove_empty()
        if not state.objects or max(state.objects) > MAX_MASK_OBJECTS:
            raise InputError(f"{archive.name} must hold objects with labels from 1 to {MAX_MASK_OBJECTS}.")
        click = Click(0, 0, CUT_OUT, "", View(0, 0, *self.shape), settings, found=FoundObjects(loaded=state))
        labels = range(1, max(state.objects) + 1)
        return click, [names.get(k) or f"object {k}" if k in state.objects else "" for k in labels]

    def _load_model(self, weights: str, device: Any) -> VideoSource:
        """Return the video with the model of a checkpoint. The graph of the last one is kept."""
        source = self._source  # Another thread may call `free_memory`.
        if source is None or source[0] != weights:
            segmenter = Segmenter.from_checkpoint(weights, device=device)
            source = self._source = weights, VideoSource(segmenter, self._video)
        return source[1]

    def _watch(self, report: Report) -> StageProgress:
        """Return a wrapper of loops that reports the progress of a task, and ends it if it is cancelled."""

        def watch(stage: str, n_finished: int, n_items: int) -> None:
            if self.is_cancelled:
                raise CancelledError
            report(stage.capitalize(), n_finished, n_items)

        return watch_progress(watch)


def _take_later(states: dict[Clicks, State], marks: Marks) -> dict[Clicks, State]:
    """Remove and return the states that have further clicks, unless Undo can bring them back after Clear."""
    clicks, cleared = marks.numbered_clicks, marks.cleared
    later = [key for key in states if len(key) > len(clicks) and key[: len(clicks)] == clicks]
    while cleared is not None:
        kept, cleared = cleared.numbered_clicks, cleared.cleared
        later = [key for key in later if key != kept[: len(key)]]
    return {key: states.pop(key) for key in later}
