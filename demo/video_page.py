"""The event handlers that the demo page needs for a video, in addition to those for an image."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from demo.annotated_video import AnnotatedVideo, CancelledError, Report
from demo.clicks import MODES, Marks, Screen, View
from demo.commands import build_video_command
from demo.drawing import draw_objects
from demo.layout import FLOW
from demo.notices import Notice
from demo.page import EXPECTED_ERRORS, Page, Values, read_field, save_picture
from demo.settings import Settings
from demo.visitor import Edit, Visitor
from lib.files.images import read_image
from lib.runtime.errors import count_text

_WAITING = "Waiting to start <progress></progress>"


class VideoPage(Page):
    """The handlers of the whole page. Without a video, they are those of `Page`."""

    def edit(self, visitor: Visitor, values: Values, edit: Edit) -> Values:
        """Apply an edit. If it undoes or redoes a click in a video, go to the frame of that click."""
        before = visitor.marks
        changes = super().edit(visitor, values, edit)
        after = visitor.marks
        is_redone = before.undone is not None and before.undone[1].clicks is after.clicks
        shorter, longer = (before.clicks, after.clicks) if is_redone else (after.clicks, before.clicks)
        is_step = before.file == after.file and longer and shorter == longer[:-1]
        is_own_click = is_step and longer[-1].kind in MODES and not longer[-1].found
        if is_own_click and self._find_video(visitor, values):
            changes[self.widgets.frame] = longer[-1].frame
        return changes

    def start_propagation(self, visitor: Visitor, values: Values) -> Values:
        """Replace the buttons that start a propagation with the one that cancels it."""
        if video := self._find_video(visitor, values):
            video.is_cancelled, video.has_failed, video.progress = False, False, None
        visitor.notice = None
        return self._show_running(True)

    def propagate(self, visitor: Visitor, values: Values) -> None:
        """Propagate the keyframes of a visitor. This goes on if the connection drops."""
        video = self._find_video(visitor, values)
        if video is None or video.has_failed:
            return
        marks, weights = visitor.marks.of(video.upload), self._read_weights(values, FLOW)
        with self._running(visitor, video, "propagation") as report:
            if not video.is_propagated(marks, weights):
                video.propagate(marks, weights, self.device, report)

    def find_moving_objects(self, visitor: Visitor, values: Values) -> None:
        """Search the video of a visitor. Clicks do not wait for this, so another handler adds the objects."""
        video, shown = self._find_video(visitor, values), visitor.shown
        if video is None or shown is None:
            return
        settings = shown._replace(weights=self._read_weights(values, FLOW))
        with self._running(visitor, video, "search") as report:
            found = video.find_objects(visitor.marks.of(video.upload), settings, self.device, report)
            video.pending = lambda marks: marks.add_objects(found)

    def load_work(self, visitor: Visitor, values: Values) -> None:
        """Read an earlier download of the video of a visitor. Another handler adds its objects."""
        video, upload = self._find_video(visitor, values), values[self.widgets.load]
        if video is None or visitor.shown is None or upload is None:
            return
        with self._running(visitor, video, "loading"):
            click, names = video.load(Path(upload["path"]), visitor.shown)
            video.pending = lambda marks: marks.load(click, names)

    def add_objects(self, visitor: Visitor, values: Values) -> Values:
        """Add the found or loaded objects to the marks, and go to a frame that shows the chosen one."""
        video = self._find_video(visitor, values)
        if video is None or video.pending is None:
            return self.gr.skip()
        edit, video.pending = video.pending, None
        changes, marks = self.edit(visitor, values, edit), visitor.marks
        if (found := marks.clicks[-1].found) and found.loaded:
            visitor.notice = Notice(f"Loaded {count_text(len(marks.names), 'object')}.", is_error=False)
            changes[self.widgets.loaded] = marks.fingerprint
        if marks.name in marks.names and visitor.shown:
            chosen = video.state(marks).objects.get(marks.all_names.index(marks.name) + 1)
            areas = [each.area for each in chosen.layer] if chosen else []
            if areas and not areas[int(Path(visitor.shown.image).stem)]:
                changes[self.widgets.frame] = areas.index(max(areas))
        return changes

    def show_progress(self, visitor: Visitor, values: Values) -> str:
        """Return the progress of a propagation as HTML."""
        video = self._find_video(visitor, values)
        if video is None or video.progress is None:
            return _WAITING
        stage, n_finished, n_frames = video.progress
        return f'{stage}: {n_finished}/{n_frames} <progress value="{n_finished}" max="{n_frames}"></progress>'

    def cancel_propagation(self, visitor: Visitor, values: Values) -> None:
        """Stop the propagation of a visitor at the next frame."""
        if video := self._find_video(visitor, values):
            video.is_cancelled = True

    def finish_propagation(self, visitor: Visitor, values: Values) -> Values:
        """Show the result of a propagation, and leave the current object if it has no pixels any more."""
        video, marks, changes = self._find_video(visitor, values), visitor.marks, self._redraw()
        if video and not video.has_failed and marks.file == video.upload:
            shown = video.state(marks).shown_objects
            empty = [name for label, name in enumerate(marks.all_names, 1) if label not in shown]
            if marks.name in empty:
                changes = self.edit(visitor, values, lambda marks: marks.leave(empty))
        return changes | self._show_running(False)

    def announce(self, visitor: Visitor, values: Values) -> Values:
        """Say that a new video will take a while to open, and request the result."""
        if not values[self.widgets.video]:
            return super().announce(visitor, values)
        if self._find_video(visitor, values):
            return self._redraw()
        return self._show_message("Opening the video", keeps_picture=False) | self._redraw()

    def _show_result(self, visitor: Visitor, values: Values) -> Values:
        """Show the current frame with its objects, or the reason why the video cannot be used."""
        widgets, upload, changes = self.widgets, values[self.widgets.video], {}
        video = self._find_video(visitor, values)
        if video is None and visitor.video:
            visitor.close_video()
            changes = self._show_no_video()
        if not upload:
            return changes | super()._show_result(visitor, values)
        self._keep_uploads(visitor, values, upload["path"])
        try:
            if video is None:
                video, visitor.next_video = visitor.next_video, None
                if video is None or video.upload != upload["path"]:
                    video = self._open_video(upload["path"])
                visitor.video, values[widgets.frame] = video, 0
                changes[widgets.timeline] = self.gr.update(visible=True)
                changes[widgets.frame] = self.gr.update(maximum=len(video.frames) - 1, value=0)
            return changes | self._show_frame(visitor, values, video)
        except (*EXPECTED_ERRORS, OSError) as error:
            visitor.lacks_superpixels = False  # No frame is shown.
            return changes | self._show_error(error)

    def segment_frame(self, visitor: Visitor, values: Values) -> Values:
        """Segment the frame on the screen, and draw it again. Browsing thus does not wait for superpixels."""
        if not visitor.lacks_superpixels or visitor.shown is None:
            return self.gr.skip()
        try:
            self.segment(visitor.shown)
        except (*EXPECTED_ERRORS, OSError) as error:  # Closing the video also deletes the frame.
            notice = Notice(self._explain(error))
            changes = self._show_warnings([notice.text]) | {self.widgets.banner: notice.to_html()}
            return changes if visitor.video else self.gr.skip()
        return self._redraw() if visitor.lacks_superpixels else self.gr.skip()

    def _check_upload(self, visitor: Visitor, widget: Any, path: str) -> None:
        if widget is self.widgets.video:
            visitor.next_video = self._open_video(path)
        else:
            super()._check_upload(visitor, widget, path)

    def _open_video(self, path: str) -> AnnotatedVideo:
        return AnnotatedVideo(path, self.folder, self.widgets.max_frame_megapixels, self.segment)

    @contextmanager
    def _running(self, visitor: Visitor, video: AnnotatedVideo, task: str) -> Iterator[Report]:
        """Keep the progress of a long task, and the reason if it fails, for the page to show."""

        def report(stage: str, n_finished: int, n_frames: int) -> None:
            video.progress = stage, n_finished, n_frames

        try:
            yield report
        except CancelledError:
            video.has_failed, visitor.notice = True, Notice(f"The {task} was cancelled.")
        except (*EXPECTED_ERRORS, OSError) as error:
            video.has_failed, visitor.notice = True, Notice(self._explain(error))

    def _find_video(self, visitor: Visitor, values: Values) -> AnnotatedVideo | None:
        """Return the video of a visitor, if it is open and has not been replaced."""
        video, upload = visitor.video, values[self.widgets.video]
        return video if video and upload and video.upload == upload["path"] else None

    def _is_open(self, visitor: Visitor, values: Values, image: str) -> bool:
        if not values[self.widgets.video]:
            return super()._is_open(visitor, values, image)
        video = self._find_video(visitor, values)
        return video is not None and Path(image) in video.frames

    def _show_running(self, is_running: bool) -> Values:
        widgets = self.widgets
        return {
            widgets.propagate: self.gr.update(visible=not is_running),
            widgets.find: self.gr.update(visible=not is_running),
            widgets.load: self.gr.update(visible=not is_running),
            widgets.cancel: self.gr.update(visible=is_running),
            widgets.progress: self.gr.update(value=_WAITING, visible=is_running),
            widgets.timer: self.gr.update(active=is_running),
        }

    def _show_no_video(self) -> Values:
        widgets, hidden = self.widgets, self.gr.update(value=None, visible=False)
        return {
            widgets.timeline: self.gr.update(visible=False),
            widgets.keyframes: hidden,
            widgets.player: hidden,
        }

    def _show_frame(self, visitor: Visitor, values: Values, video: AnnotatedVideo) -> Values:
        """Return the visualization of the chosen frame, and the state of the propagation."""
        widgets, marks = self.widgets, visitor.marks.of(video.upload)
        frame = read_field(widgets.frame, values, len(video.frames) - 1)
        settings = self._read_model_settings(values, str(video.frames[frame]), FLOW)
        settings = settings._replace(is_frame=True, focus=marks.in_frame(frame).focus)
        visitor.show(settings)
        visitor.typed_paths |= self._typed_paths(values, video.upload, settings.weights)
        state, result = video.state(marks), video.find_result(marks) if marks.names else None
        visitor.note_objects(marks, state.shown_objects)
        shown = visitor.list_objects(marks)
        keyframes, listed = state.keyframes, ", ".join(shown)
        if result is not None and video.is_propagated(marks, settings.weights):
            text = f"{count_text(len(video.frames), 'mask')} of {listed or 'no object'}."
            names = [name if name in shown else "" for name in marks.all_names]
            changes = self._show_download(video.archive(result, names), marks.fingerprint, saves=True)
            command = build_video_command(video.upload, result, visitor.typed_paths)
            changes |= {widgets.text: text, widgets.command: command}
        elif result is not None and result.weights != settings.weights:
            text = "The masks are outdated, because the checkpoint has changed. Press Propagate."
            changes = self._show_message(text, keeps_picture=True)
        else:
            text = f"{listed}. Press Propagate." if listed else "Click an object."
            changes = self._show_message(text, keeps_picture=True)
        changes |= self._show_warnings(result.warnings if result else [], marks.all_names)
        if visitor.notice and visitor.notice.is_error:
            changes |= self._show_warnings([visitor.notice.text])
        overlay = result.overlay if result else None
        if overlay != video.played:  # The player would otherwise start again with each click.
            changes[widgets.player] = self.gr.update(value=overlay, visible=overlay is not None)
            video.played = overlay
        chosen = frame if frame in keyframes else None
        return changes | {
            widgets.picture: self._draw_frame(visitor, video, marks, frame, settings),
            widgets.keyframes: self.gr.update(choices=keyframes, value=chosen, visible=bool(keyframes)),
        }

    def _draw_frame(
        self, visitor: Visitor, video: AnnotatedVideo, marks: Marks, frame: int, settings: Settings
    ) -> Path:
        view = marks.zoom or View(0, 0, *video.shape)
        objects = video.labels(marks, frame) - 1
        regions = self.segment.find(settings)
        visitor.lacks_superpixels = regions is None
        spixels = None if regions is None else regions.labels
        shown = draw_objects(read_image(video.frames[frame]), objects, marks, view, spixels)
        folder = Path(tempfile.mkdtemp(dir=visitor.folder_in(self.folder)))
        picture = save_picture(
            shown, [each for each in marks.shown_clicks if each.frame == frame], view, folder, frame
        )
        visitor.add_screen(picture, Screen(view, settings, settings.n_spixels, frame))
        return picture
