"""Connect the widgets of the demo page to their handlers.

No event uses Gradio's queue, because Gradio reloads the page if the stream of that queue breaks. Each event
is a single request instead, which `connection.js` can repeat. Locks replace the queue's limits.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from threading import Lock
from typing import Any

from demo.clicks import Marks
from demo.layout import RGB, describe_training
from demo.page import Values
from demo.video_page import VideoPage
from demo.visitor import Visitor, Visitors

Handler = Callable[[Visitor, Values], Any]

# A depth map or a next frame belongs to one image, and either an image or a video is open. The browser
# removes the other files as soon as one is uploaded, and puts them back if the server rejects that one.
# An input that the visitor has chosen stays, whereas a guessed one ends with its second file.
_KEPT_INPUT = f"(channels === window.chosenInput ? channels : {RGB!r})"
_CLEAR_OTHER_FILES = f"(channels) => [null, null, {_KEPT_INPUT}]"
# Switching to RGB and back is only a comparison, after which the input is as chosen or guessed as before.
_NOTE_SECOND_INPUT = f"(channels) => {{ if (channels !== {RGB!r}) window.secondInput = channels; }}"
_NOTE_CHOSEN_INPUT = f"""(channels) => {{
    const {{ compared, secondInput, chosenInput }} = window;
    window.chosenInput = channels === compared?.secondInput ? compared.chosenInput : channels;
    window.compared = channels === {RGB!r} ? {{ secondInput, chosenInput }} : null;
}}"""
# `unsaved.js` compares these with `Page._describe_request`, so that no download lags behind the widgets.
_NOTE_CHOICES = "(...values) => { window.choices = values.map((value) => value?.path ?? value ?? null); }"
_EMPTY = "empty"  # Under this key, an edit gets the names of the objects without pixels.
# The progress indicator would cover the visualization and take clicks.
_OPTIONS = {"queue": False, "preprocess": False, "show_progress": "hidden", "trigger_mode": "always_last"}


def connect_widgets(app: Any, page: VideoPage, visitors: Visitors) -> None:
    """Add all event listeners, inside the `gradio.Blocks` `app`."""
    gr = page.gr

    def listen(
        trigger: Any,
        handler: Handler,
        inputs: list,
        outputs: list,
        lock: AbstractContextManager | None = None,
        **options: Any,
    ) -> Any:
        """Call a handler with the visitor of the request and the values of the `inputs`."""

        def handle(request: Any, *given: Any) -> Any:
            visitor = visitors.visit(request.session_hash)
            values = page.replace_rejected(visitor, dict(zip(inputs, given, strict=True)))
            with lock or nullcontext():
                return handler(visitor, values)

        handle.__annotations__["request"] = (
            gr.Request
        )  # Gradio passes the request to a parameter of this type.
        return trigger(handle, inputs, outputs, **{"api_name": handler.__name__, **_OPTIONS, **options})

    _connect_inputs(app, page, listen)
    _connect_edits(page, listen)
    _connect_drawing(app, page, listen)


def _connect_inputs(app: Any, page: VideoPage, listen: Callable[..., Any]) -> None:
    """Connect the widgets that only change other widgets."""
    widgets = page.widgets
    # An example sets all files itself, and triggers neither of these events.
    for trigger, other in (widgets.image.input, widgets.video), (widgets.video.upload, widgets.image):
        trigger(None, widgets.channels, [other, widgets.second, widgets.channels], js=_CLEAR_OTHER_FILES)
    widgets.video.upload(None, None, widgets.text, js="() => 'Opening the video'")
    widgets.reopened.change(None, widgets.reopened, widgets.files, js="(reopened) => reopened.files")
    widgets.channels.input(None, widgets.channels, js=_NOTE_CHOSEN_INPUT)
    widgets.channels.change(None, widgets.channels, js=_NOTE_SECOND_INPUT)
    widgets.second.change(None, js="() => { window.compared = null; }")
    files = [widgets.image, widgets.second, widgets.channels]
    widgets.second.upload(page.choose_input, files, widgets.channels, **_OPTIONS)
    widgets.second.clear(None, widgets.channels, widgets.channels, js=f"(channels) => {_KEPT_INPUT}")
    widgets.channels.change(describe_training, widgets.channels, widgets.training, **_OPTIONS)
    changed = [widgets.title, widgets.clear, widgets.command, *widgets.for_images, *widgets.for_videos]
    trigger = partial(page.gr.on, [app.load, widgets.video.change])
    listen(trigger, page.choose_layout, [widgets.image, widgets.video], changed)
    widgets.keyframes.input(None, widgets.keyframes, widgets.frame, js="(frame) => frame")


def _connect_edits(page: VideoPage, listen: Callable[..., Any]) -> None:
    """Connect the clicks, buttons and fields that edit or propagate the marks of a visitor."""
    widgets, lock = page.widgets, Lock()
    fields = [widgets.kind, widgets.mode, widgets.current, widgets.name, widgets.target]
    inputs = [widgets.event, widgets.image, widgets.video, widgets.picture, *fields]
    edited = [widgets.work, widgets.loaded, widgets.frame, *fields, widgets.revision]

    def in_order(name: str, trigger: Any, handler: Handler, outputs: list) -> Any:
        """Call a handler with the event that `events.js` has recorded for the widget with the ID `name`."""
        script = f"(_, ...values) => [window.takeEvent?.({name!r}), ...values]"
        # By default, Gradio drops an event while an earlier one is pending.
        return listen(
            trigger, handler, inputs, outputs, lock, api_name=name, js=script, trigger_mode="multiple"
        )

    def connect(name: str, trigger: Any, edit: Callable[[Marks, Values], Marks]) -> None:
        def apply(visitor: Visitor, values: Values) -> Values:
            return page.edit(
                visitor, values, lambda marks: edit(marks, values | {_EMPTY: visitor.list_empty(marks)})
            )

        in_order(name, trigger, apply, edited)

    in_order("mark", widgets.mark.click, page.mark, edited)
    connect("open_image", widgets.image.change, lambda marks, _: marks)
    connect("open_video", widgets.video.change, lambda marks, _: marks)
    connect("new_object", widgets.new_object.click, lambda marks, _: marks.new_object())
    connect("delete", widgets.delete.click, lambda marks, values: marks.delete(values[_EMPTY]))
    connect("merge", widgets.merge.click, lambda marks, values: marks.merge(values[widgets.target]))
    connect("undo", widgets.undo.click, lambda marks, _: marks.step_back())
    connect("redo", widgets.redo.click, lambda marks, _: marks.redo())
    connect("clear", widgets.clear.click, lambda marks, _: marks.clear())
    connect("zoom_out", widgets.zoom_out.click, lambda marks, _: marks._replace(zoom=None))
    connect("set_mode", widgets.mode.input, lambda marks, values: marks._replace(mode=values[widgets.mode]))
    connect(
        "choose", widgets.current.input, lambda marks, values: marks._replace(name=values[widgets.current])
    )
    connect(
        "rename", widgets.name.blur, lambda marks, values: marks.rename(values[widgets.name], values[_EMPTY])
    )

    # The propagation starts after the earlier edits. It has its own lock, so that clicks do not wait for it.
    running = [widgets.propagate, widgets.find, widgets.load, widgets.cancel, widgets.progress, widgets.timer]
    sources, video_lock = [widgets.video, widgets.weights], Lock()
    starts = {"": in_order("start_propagation", widgets.propagate.click, page.start_propagation, running)}
    searching = in_order("start_search", widgets.find.click, page.start_propagation, running)
    searched = listen(searching.then, page.find_moving_objects, sources, [], video_lock)
    starts["_after_search"] = in_order("add_moving_objects", searched.then, page.add_objects, edited)
    loading = in_order("start_loading", widgets.load.upload, page.start_propagation, running)
    loaded = listen(loading.then, page.load_work, [widgets.video, widgets.load], [], video_lock)
    starts["_after_loading"] = in_order("add_saved_objects", loaded.then, page.add_objects, edited)
    for suffix, before in starts.items():
        ended = listen(before.then, page.propagate, sources, [], video_lock, api_name=f"propagate{suffix}")
        in_order(f"finish_propagation{suffix}", ended.then, page.finish_propagation, [*running, *edited])
    listen(widgets.timer.tick, page.show_progress, [widgets.video], [widgets.progress])
    listen(widgets.cancel.click, page.cancel_propagation, [widgets.video], [])


def _connect_drawing(app: Any, page: VideoPage, listen: Callable[..., Any]) -> None:
    """Show the result again after each edit, and after each change of a file, a setting or the style."""
    widgets = page.widgets
    settings = [widgets.image, widgets.video, widgets.second, widgets.channels, widgets.count]
    settings += [widgets.has_holes, widgets.compactness, widgets.n_iter, widgets.weights]
    style = [widgets.kind, widgets.level, widgets.overlay, widgets.color, widgets.width]
    result = [
        widgets.picture,
        widgets.text,
        widgets.level,
        widgets.download,
        widgets.command,
        widgets.warning,
    ]

    triggers = [app.load, *(each.change for each in settings)]
    listen(partial(page.gr.on, triggers), page.announce, settings, [*result, widgets.revision])
    triggers = [widgets.revision.change, widgets.frame.change, *(each.input for each in style)]
    inputs = [*settings, widgets.frame, *style]
    outputs = [*result, widgets.offered, widgets.frame, *widgets.for_videos, widgets.banner, widgets.reopened]
    outputs += [widgets.current, widgets.target, widgets.kind, widgets.revision]
    drawn = listen(partial(page.gr.on, triggers), page.update, inputs, outputs, Lock())
    listen(drawn.then, page.segment_frame, [], [widgets.warning, widgets.banner, widgets.revision])
    page.gr.on(
        [app.load, *(each.change for each in widgets.choices)], None, widgets.choices, js=_NOTE_CHOICES
    )
