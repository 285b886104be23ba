"""The video of one visitor of the demo page: its frames, its graph, and the masks that the clicks give."""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

import lib
from demo.clicks import CUT_OUT, FOCUS, Click, Marks, View
from demo.downloads import MAX_MASK_OBJECTS, write_archive
from demo.notices import collect_warnings
from demo.segmenting import RecentObjects, RecentSuperpixels
from demo.videos import open_within_limits, write_frames
from lib.runtime.errors import InputError

if TYPE_CHECKING:
    import numpy as np

    from demo.settings import Settings
    from lib.video_objects.corrections import Keyframe
    from lib.video_objects.linking import LinkedVideo

Report = Callable[[str, int, int], None]  # It takes a stage, and the numbers of finished and of all frames.


class CancelledError(Exception):
    """The visitor has cancelled the propagation, or has closed the video."""


class Result(NamedTuple):
    """The result of one propagation."""

    clicks: tuple[Click, ...]  # of `_number_clicks`
    keyframes: dict[int, Keyframe]
    weights: str
    is_partial: bool  # See `propagate_keyframes`.
    folder: Path
    masks: list[Path]
    warnings: list[str]
    start_time: float

    @property
    def overlay(self) -> Path:
        """The video that shows the masks."""
        return self.folder / "overlay.mp4"


class _Correction(NamedTuple):
    """The stored mask of a frame after a click or a stroke."""

    mask: Path
    edited: frozenset[int]  # The labels of the objects whose clicks have had an effect.
    result: Result | None  # The propagation that was on the screen.
    # The selector for the next click needs the earlier clicks, and the mask that they started from.
    clicks: tuple[Click, ...]
    initial: Path
    time: float


class AnnotatedVideo:
    """An open video. Its files lie in a subfolder of `folder`, which is deleted with this object.

    The masks come from the last propagation whose clicks the marks still have, and later clicks correct them.
    Undoing a click thus also undoes the propagations that have used it. The mask after each click is stored.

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
        self.shape = lib.read_image_shape(self.frames[0])
        self._objects = RecentObjects(segment)
        self._graph: tuple[str, LinkedVideo] | None = None  # with the checkpoint that it was built with
        self._results: list[Result] = []
        self._corrections: dict[int, _Correction] = {}  # by the hash of all clicks up to theirs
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
        """Free the graph and the selector, which can be computed again."""
        self._graph = None
        self._objects.clear()

    def find_result(self, marks: Marks) -> Result | None:
        """Return the last propagation whose clicks have not been undone."""
        clicks = _number_clicks(marks)
        return next((each for each in self._results[::-1] if clicks[: len(each.clicks)] == each.clicks), None)

    def is_propagated(self, marks: Marks, weights: str) -> bool:
        """Return True if the last propagation has used a checkpoint, and all clicks that have an effect."""
        result = self.find_result(marks)
        return result is not None and result.weights == weights and not self._find_corrections(marks, result)

    def labels(self, marks: Marks, frame: int) -> np.ndarray:
        """Return the mask (H, W) of a frame, in which the objects of `marks.names` are numbered from 1."""
        result = self.find_result(marks)
        return self._read_mask(result, frame, self._find_corrections(marks, result).get(frame))

    def annotated_frames(self, marks: Marks) -> list[int]:
        """Return the indices of the keyframes, in order."""
        result = self.find_result(marks)
        return sorted({*(result.keyframes if result else ()), *self._find_corrections(marks, result)})

    def keyframes(self, marks: Marks) -> dict[int, Keyframe]:
        """Return the annotated frames, in order."""
        from lib.video_objects.corrections import correct_keyframe

        result = self.find_result(marks)
        keyframes = dict(result.keyframes) if result else {}
        for frame, correction in self._find_corrections(marks, result).items():
            masks = self._read_mask(result, frame), self._read_mask(result, frame, correction)
            if keyframe := correct_keyframe(keyframes.get(frame), *masks, correction.edited):
                keyframes[frame] = keyframe
        return dict(sorted(keyframes.items()))

    def archive(self, result: Result, names: list[str]) -> Path:
        """Return the download of a propagation, whose objects may have been renamed since."""
        if self._archive is None or self._archive[:2] != (result.folder, names):
            self._archive = result.folder, names, write_archive(result.folder, self.upload, names)
        return self._archive[2]

    def propagate(self, marks: Marks, weights: str, device: Any, report: Report) -> None:
        """Propagate the keyframes. The first call with a checkpoint builds the graph."""
        from lib.video_objects.corrections import propagate_keyframes

        start_time = time.perf_counter()
        report("Reading the keyframes", 0, len(self.frames))
        keyframes = self.keyframes(marks)
        if not any(keyframe.shown for keyframe in keyframes.values()):
            raise InputError("Click an object first.")
        with collect_warnings() as warnings:
            graph = self._build_graph(weights, device, report)
            folder = Path(tempfile.mkdtemp(dir=self._folder))
            progress = partial(self._watch, report, "propagating")
            is_partial = propagate_keyframes(graph, self._video, keyframes, folder, progress)
        clicks, masks = _number_clicks(marks), sorted(folder.glob("masks/*.png"))
        self._results.append(
            Result(clicks, keyframes, weights, is_partial, folder, masks, warnings, start_time)
        )

    def find_objects(self, marks: Marks, settings: Settings, device: Any, report: Report) -> list[Click]:
        """Return an automatic click for each moving object that the objects of the marks do not cover."""
        import numpy as np
        from scipy.ndimage import distance_transform_edt

        from lib.discovery.motion import check_motion_channels

        check_motion_channels(lib.load_model(settings.weights).model.n_motion_features)
        is_annotated = any(keyframe.shown for keyframe in self.keyframes(marks).values())
        if is_annotated and not self.is_propagated(marks, settings.weights):
            self.propagate(marks, settings.weights, device, report)
        graph, watch = self._build_graph(settings.weights, device, report), partial(self._watch, report)
        objects, clicks = graph.find_objects(None, watch), {}
        results = watch("adding the objects", graph.iter_objects(objects), len(self.frames))
        for frame, (_, labels) in enumerate(results):
            for label in (label for label, each in enumerate(objects, 1) if each.key_idx == frame):
                mask = (labels == label) & (self.labels(marks, frame) == 0)
                if mask.sum() > np.sum(labels == label) / 2:
                    y, x = divmod(int(distance_transform_edt(mask).argmax()), self.shape[1])
                    view, file = View(0, 0, *self.shape), self._store(mask)
                    clicks[label] = Click(x, y, CUT_OUT, "object", view, settings, frame, found=file)
        if not clicks:
            raise InputError(f"No {'further ' if objects else ''}moving object was found.")
        return [clicks[label] for label in sorted(clicks)][: MAX_MASK_OBJECTS - len(marks.names)]

    def _build_graph(self, weights: str, device: Any, report: Report) -> LinkedVideo:
        """Return the graph for a checkpoint. The last one is kept."""
        from lib.video.frames import FrameFiles
        from lib.video_objects.linking import LinkedVideo, default_flow

        graph = self._graph  # Another thread may call `free_memory`.
        if graph is None or graph[0] != weights:
            graph = self._graph = None  # Two graphs might not fit into memory.
            segmenter = lib.Segmenter.from_checkpoint(weights, device=device)
            inputs = segmenter, self._video, FrameFiles(), default_flow(segmenter, "auto")
            progress = partial(self._watch, report, "building the graph")
            graph = self._graph = weights, LinkedVideo(*inputs, progress=progress)
        return graph[1]

    def _watch(self, report: Report, stage: str, items: Iterable, n_items: int) -> Iterator:
        """Report the progress of a loop, and end it if it is cancelled."""
        for n_finished, item in enumerate(items, start=1):
            if self.is_cancelled:
                raise CancelledError
            report(stage.capitalize(), n_finished, n_items)
            yield item

    def _find_corrections(self, marks: Marks, result: Result | None) -> dict[int, _Correction]:
        """Return the last correction of each frame that has changed since a propagation."""
        clicks, latest = _number_clicks(marks), dict[int, _Correction]()
        with self._lock:
            for idx in range(len(result.clicks) if result else 0, len(clicks)):
                click, key = clicks[idx], hash(clicks[: idx + 1])
                stored = self._corrections.get(key)
                # An older correction belongs to an equal click that was undone before the propagation.
                if stored is None or (result and stored.time < result.start_time):
                    stored = self._corrections[key] = self._correct(click, result, latest.get(click.frame))
                latest[click.frame] = stored
        return {frame: correction for frame, correction in latest.items() if correction.edited}

    def _correct(self, click: Click, result: Result | None, last: _Correction | None) -> _Correction:
        """Apply a click to the stored mask of its frame, and store the new mask."""
        import numpy as np

        mask = self._read_mask(result, click.frame, last)
        edited, label = last.edited if last else frozenset(), int(click.name)
        if click.found:  # Later clicks correct this mask, as they correct a propagated one.
            file = self._store(np.where(_load(click.found) & (mask == 0), np.uint8(label), mask))
            return _Correction(file, edited | {label}, result, (), file, time.perf_counter())
        if last and last.result is result:
            earlier, initial = last.clicks, last.initial
        else:
            earlier, initial = (), self._store(mask)
        clicks, names = (*earlier, click), [*map(str, range(MAX_MASK_OBJECTS + 1))]
        initial_mask = _load(initial)
        before = self._objects.replay(earlier, self.shape, initial_mask).labels(names)
        after = self._objects.replay(clicks, self.shape, initial_mask).labels(names)
        corrected = np.where(after != before, after.clip(0), mask).astype(np.uint8)
        if (corrected != mask).any():
            edited |= {label}
        if label not in corrected and label not in self._read_mask(result, click.frame):
            edited -= {label}  # The object was added to this frame, and then removed again.
        return _Correction(self._store(corrected), edited, result, clicks, initial, time.perf_counter())

    def _read_mask(
        self, result: Result | None, frame: int, correction: _Correction | None = None
    ) -> np.ndarray:
        """Return the propagated mask of a frame, with its correction if one is given."""
        import numpy as np

        if correction and correction.result is result:
            return _load(correction.mask)
        propagated = _load(result.masks[frame]) if result else np.zeros(self.shape, np.uint8)
        if correction is None:
            return propagated
        # The correction was made while the propagation ran. Its objects stay as the visitor saw them.
        corrected, edited = _load(correction.mask), list(correction.edited)
        return np.where(np.isin(corrected, edited), corrected, propagated * ~np.isin(propagated, edited))

    def _store(self, mask: np.ndarray) -> Path:
        from PIL import Image

        file = self._folder / f"{uuid4()}.png"
        Image.fromarray(mask).save(file, compress_level=1)
        return file


def _load(mask_file: Path) -> np.ndarray:
    import numpy as np
    from PIL import Image

    return np.asarray(Image.open(mask_file))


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
