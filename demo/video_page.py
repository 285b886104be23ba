"""The event handlers that the demo page needs for a video, in addition to those for an image."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

from demo.annotated_video import AnnotatedVideo, CancelledError, Report
from demo.clicks import Marks, View, add_click
from demo.commands import build_video_command
from demo.layout import FLOW
from demo.page import EXPECTED_ERRORS, Page, Values, locate_picture, read_field, save_picture
from demo.visitor import Edit
from lib.runtime.errors import count_text


class VideoPage(Page):
    """The handlers of the whole page. Without a video, they are those of `Page`."""

    def edit(self, values: Values, edit: Edit) -> Values:
        """Apply an edit. If it undoes a click in a video, go to the frame of that click."""
        visitor = values[self.widgets.visitor]
        before = visitor.marks.clicks
        changes = super().edit(values, edit)
        if values[self.widgets.video] and before and visitor.marks.clicks == before[:-1]:
            changes[self.widgets.frame] = before[-1].frame
        return changes

    def mark(self, values: Values) -> Values:
        """Add a click in the frame that was on the screen, which may be older than the slider."""
        widgets, visitor = self.widgets, values[self.widgets.visitor]
        if not values[widgets.video]:
            return super().mark(values)
        video, shown, click = self._find_video(values), visitor.shown, values[widgets.event]
        if video is None or shown is None or values[widgets.picture] is None:
            return self.edit(values, lambda marks: marks)
        view, frame = locate_picture(values[widgets.picture])
        if frame is None or frame >= len(video.frames):  # The browser still showed the previous file.
            return self.edit(values, lambda marks: marks)
        x, y = view.from_shown(click["x"], click["y"])
        image = str(video.frames[frame])

        def add(marks: Marks) -> Marks:
            settings = shown._replace(image=image, focus=marks.in_frame(frame).focus)
            return add_click(marks, x, y, view, settings, is_negative=click["is_negative"], frame=frame)

        return self.edit(values, add)

    def start_propagation(self, values: Values) -> Values:
        """Replace the button that starts a propagation with the one that cancels it."""
        if video := self._find_video(values):
            video.is_cancelled, video.failure = False, None
        return self._show_running(True)

    def propagate(self, values: Values, report: Report) -> None:
        """Propagate the keyframes of a visitor."""
        video = self._find_video(values)
        if video is None:
            return
        marks = values[self.widgets.visitor].marks.of(video.upload)
        try:
            video.propagate(marks, self._read_weights(values, FLOW), self.device, report)
        except CancelledError:
            video.failure = "The propagation was cancelled."
        except (*EXPECTED_ERRORS, OSError) as error:
            video.failure = self._explain(error)

    def cancel_propagation(self, values: Values) -> None:
        """Stop the propagation of a visitor at the next frame."""
        if video := self._find_video(values):
            video.is_cancelled = True

    def finish_propagation(self, values: Values) -> Values:
        """Show the result of a propagation."""
        return self.edit(values, lambda marks: marks) | self._show_running(False)

    def update(self, values: Values) -> Iterator[Values]:
        """Show the current frame with its objects, or the reason why the video cannot be used."""
        widgets, visitor, upload = self.widgets, values[self.widgets.visitor], values[self.widgets.video]
        video = self._find_video(values)
        if video is None:
            visitor.close_video()
        if not upload:
            yield from super().update(values)
            return
        try:
            if video is None:
                visitor.shown = None
                message = self._show_message("Opening the video", keeps_picture=False)
                yield message | self._show_no_video()
                video = AnnotatedVideo(
                    upload["path"], self.folder, widgets.max_frame_megapixels, self.segment
                )
                visitor.video, values[widgets.frame] = video, 0
                yield {
                    widgets.timeline: self.gr.update(visible=True),
                    widgets.frame: self.gr.update(maximum=len(video.frames) - 1, value=0),
                }
            yield self._show_frame(values, video)
        except EXPECTED_ERRORS as error:
            yield self._show_message(self._explain(error), keeps_picture=False)

    def _find_video(self, values: Values) -> AnnotatedVideo | None:
        """Return the video of a visitor, if it is open and has not been replaced."""
        video, upload = values[self.widgets.visitor].video, values[self.widgets.video]
        return video if video and upload and video.upload == upload["path"] else None

    def _show_running(self, is_running: bool) -> Values:
        widgets = self.widgets
        return {
            widgets.propagate: self.gr.update(visible=not is_running),
            widgets.cancel: self.gr.update(visible=is_running),
            widgets.progress: self.gr.update(visible=is_running),
        }

    def _show_no_video(self) -> Values:
        widgets, hidden = self.widgets, self.gr.update(value=None, visible=False)
        return {
            widgets.timeline: self.gr.update(visible=False),
            widgets.keyframes: hidden,
            widgets.player: hidden,
        }

    def _show_frame(self, values: Values, video: AnnotatedVideo) -> Values:
        """Return the visualization of the chosen frame, and the state of the propagation."""
        widgets, visitor = self.widgets, values[self.widgets.visitor]
        marks, frame = (
            visitor.marks.of(video.upload),
            read_field(widgets.frame, values, len(video.frames) - 1),
        )
        settings = self._read_model_settings(values, str(video.frames[frame]), FLOW)._replace(is_frame=True)
        visitor.shown = settings
        visitor.typed_paths |= self._typed_paths(values, video.upload, settings.weights)
        keyframes, result = list(video.keyframes(marks)), video.find_result(marks)
        if result is not None and video.is_propagated(marks):
            text = f"{count_text(len(video.frames), 'mask')} of {', '.join(marks.names)}."
            changes = self._show_download(result.archive)
            command = build_video_command(video.upload, result, visitor.typed_paths)
            changes |= {widgets.text: text, widgets.command: command}
        else:
            text = f"{', '.join(marks.names)}. Press Propagate." if marks.names else "Click an object."
            changes = self._show_message(text, keeps_picture=True)
        # The keyframes are complete only if an object was erased, and such an object is meant to end.
        warnings = [each for each in result.warnings if "partial_masks" not in each] if result else []
        changes |= self._show_warnings([video.failure] if video.failure else warnings)
        overlay = result.overlay if result else None
        if overlay != video.played:  # The player would otherwise start again with each click.
            changes[widgets.player] = self.gr.update(value=overlay, visible=overlay is not None)
            video.played = overlay
        chosen = frame if frame in keyframes else None
        return changes | {
            widgets.picture: self._draw_frame(video, marks, frame),
            widgets.keyframes: self.gr.update(choices=keyframes, value=chosen, visible=bool(keyframes)),
        }

    def _draw_frame(self, video: AnnotatedVideo, marks: Marks, frame: int) -> Path:
        from demo.drawing import draw_objects
        from lib.files.images import read_image

        view = marks.zoom or View(0, 0, *video.shape)
        objects = video.labels(marks, frame).astype("int32") - 1
        shown = draw_objects(read_image(video.frames[frame]), objects, marks, view)
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        picture = save_picture(shown, marks.in_frame(frame).clicks, view, folder, frame)
        self.temporary.add(str(picture))
        return picture
