"""Connect the widgets of the demo page to their handlers, and serve the page."""

import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakValueDictionary

from demo.clicks import Marks
from demo.layout import LIFETIME, RGB, STYLE, Widgets, describe_training
from demo.page import Values
from demo.video_page import VideoPage
from demo.videos import MAX_FRAME_MEGAPIXELS, open_within_limits
from demo.visitor import Visitor
from lib.runtime.errors import InputError, need
from lib.runtime.notices import RESULT
from lib.runtime.signals import Stop, stop_flag

# Gradio reads these variables when it is imported. Without them, it contacts huggingface.co and its own
# servers at each start, and sends its requests to this page through a proxy if one is set.
OFFLINE = {"HF_HUB_OFFLINE": "1", "GRADIO_ANALYTICS_ENABLED": "False", "no_proxy": "*"}
OFFLINE["GRADIO_RUN_HISTORY"] = "False"  # The history offers to store results on huggingface.co.
# By default, Gradio computes statistics of all requests after each one. The page never shows them.
NO_STATISTICS = {"GRADIO_ANALYTICS_CACHE_FREQUENCY": "1000000000"}
# The content security policy: a visitor's browser may only load files of this page.
OWN_FILES = b"default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:"
EVENTS = Path(__file__).with_name("events.js")
# A depth map or a next frame belongs to one image, and either an image or a video is open. The browser
# removes the other files as soon as one is uploaded.
CLEAR_OTHER_FILES = f"() => [null, null, {RGB!r}]"


def build_app(args: Namespace, folder: Path) -> Any:
    """Return the page as a `gradio.Blocks`. Uploads and results stay in `folder` for an hour."""
    max_frame_megapixels = min(args.max_megapixels, MAX_FRAME_MEGAPIXELS)
    if args.video:  # An unusable video is reported before the server starts.
        open_within_limits(args.video, max_frame_megapixels)
    os.environ |= {**OFFLINE, **NO_STATISTICS, "GRADIO_TEMP_DIR": str(folder)}
    gr: Any = need("gradio", "the page needs Gradio: pip install gradio")
    with gr.Blocks(title="Superpixels", fill_width=True, delete_cache=(600, LIFETIME)) as app:
        widgets = Widgets(gr, args.video, max_frame_megapixels)
        page = VideoPage(gr, widgets, args, folder, app.upload_file_set)
        app.load(None, js=EVENTS.read_text(encoding="utf-8"))
        connect_edits(gr, widgets, page)
        connect_video(gr, app, widgets)
        # An example sets all files itself, and triggers neither of these events.
        for trigger, other in (widgets.image.input, widgets.video), (widgets.video.upload, widgets.image):
            trigger(None, None, [other, widgets.second, widgets.channels], js=CLEAR_OTHER_FILES)
        widgets.second.change(page.choose_input, widgets.second, widgets.channels, preprocess=False)
        widgets.channels.change(describe_training, widgets.channels, widgets.training, show_progress="hidden")
        settings = [*widgets.uploads, widgets.channels, widgets.has_holes, widgets.count]
        settings += [widgets.compactness, widgets.n_iter, widgets.frame]
        style = [widgets.kind, widgets.level, widgets.overlay, widgets.color, widgets.width]
        gr.on(
            [
                app.load,
                widgets.revision.change,
                *(each.change for each in settings),
                *(each.input for each in style),
            ],
            page.update,
            {widgets.visitor, *settings, *style},
            [
                widgets.picture,
                widgets.text,
                widgets.level,
                widgets.download,
                widgets.command,
                widgets.warning,
                widgets.frame,
                *widgets.for_videos,
            ],
            preprocess=False,
            trigger_mode="always_last",
            show_progress="hidden",  # The progress indicator would cover the visualization and take clicks.
        )
    return app


def connect_edits(gr: Any, widgets: Widgets, page: VideoPage) -> None:
    """Connect the clicks, buttons and fields that edit the marks of a visitor."""
    inputs = [widgets.event, widgets.visitor, widgets.revision, widgets.image, widgets.picture, widgets.kind]
    inputs += [widgets.mode, widgets.current, widgets.name, widgets.video]
    outputs = [widgets.visitor, widgets.revision, widgets.kind, widgets.mode, widgets.current, widgets.name]
    outputs += [widgets.frame, widgets.propagate, widgets.cancel, widgets.progress]
    # By default, Gradio drops an event while an earlier one is pending. Edits share one queue instead.
    options = {"trigger_mode": "multiple", "concurrency_id": "edits", "concurrency_limit": 1}
    options |= {"preprocess": False, "show_progress": "hidden"}

    def listen(name: str, trigger: Any, handler: Callable[[Values], Values]) -> Any:
        """Call a handler with the event that `events.js` has recorded for the widget with the ID `name`."""

        def handle(*given: Any) -> Values:
            return handler(dict(zip(inputs, given, strict=True)))

        fill_in_event = f"(_, ...values) => [window.takeEvent?.({name!r}), ...values]"
        return trigger(handle, inputs, outputs, api_name=name, js=fill_in_event, **options)

    def connect(name: str, trigger: Any, edit: Callable[[Marks, Values], Marks]) -> None:
        listen(name, trigger, lambda values: page.edit(values, lambda marks: edit(marks, values)))

    listen("mark", widgets.mark.click, page.mark)
    connect("open_image", widgets.image.change, lambda marks, _: marks)
    connect("open_video", widgets.video.change, lambda marks, _: marks)
    connect("new_object", widgets.new_object.click, lambda marks, _: marks.new_object())
    connect("undo", widgets.undo.click, lambda marks, _: marks.undo())
    connect("clear", widgets.clear.click, lambda marks, _: marks.clear())
    connect("zoom_out", widgets.zoom_out.click, lambda marks, _: marks._replace(zoom=None))
    connect("set_mode", widgets.mode.input, lambda marks, values: marks._replace(mode=values[widgets.mode]))
    connect(
        "choose", widgets.current.input, lambda marks, values: marks._replace(name=values[widgets.current])
    )
    connect("rename", widgets.name.blur, lambda marks, values: marks.rename(values[widgets.name]))

    def propagate(values: Values, progress: Any = gr.Progress()) -> None:  # noqa: B008, as Gradio requires
        page.propagate(values, lambda stage, *counts: progress(counts, stage, unit="frames"))

    # The propagation starts after the earlier edits. It has its own queue, so that clicks do not wait for it.
    started = listen("start_propagation", widgets.propagate.click, page.start_propagation)
    needed = {widgets.visitor, widgets.video, widgets.weights}
    ended = started.then(propagate, needed, widgets.progress, preprocess=False)
    listen("finish_propagation", ended.then, page.finish_propagation)
    widgets.cancel.click(page.cancel_propagation, needed, preprocess=False)


def connect_video(gr: Any, app: Any, widgets: Widgets) -> None:
    """Show the widgets for a video while one is open, and close the video when its visitor leaves."""
    changed = [widgets.title, *widgets.for_images, *widgets.for_videos]
    options = {"preprocess": False, "show_progress": "hidden", "trigger_mode": "always_last"}
    gr.on([app.load, widgets.video.change], widgets.choose_layout, widgets.video, changed, **options)
    widgets.keyframes.input(None, widgets.keyframes, widgets.frame, js="(frame) => frame")
    # Gradio keeps the state of a closed page for another hour, and does not pass it to `unload`.
    visitors: WeakValueDictionary[str, Visitor] = WeakValueDictionary()

    def arrive(visitor: Visitor, request: gr.Request) -> None:
        visitors[request.session_hash] = visitor

    def leave(request: gr.Request) -> None:
        if visitor := visitors.get(request.session_hash):
            visitor.close_video()

    gr.on([app.load, widgets.video.change], arrive, widgets.visitor, api_visibility="private")
    app.unload(leave)


def restrict_to_own_files(app: Any) -> Any:
    """Wrap an ASGI app so that a visitor's browser loads nothing from other hosts, not even fonts."""

    async def answer(scope: dict, receive: Any, send: Any) -> None:
        async def send_with_policy(message: dict) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], (b"content-security-policy", OWN_FILES)]
            await send(message)

        await app(scope, receive, send_with_policy)

    return answer


def serve(args: Namespace) -> NoReturn:
    """Serve the page until a signal stops the program."""
    from PIL import Image

    from lib.files import tiff

    logging.getLogger("httpx").setLevel(logging.WARNING)  # Gradio tests its own server with it.
    Image.MAX_IMAGE_PIXELS = int(args.max_megapixels * 5e5)  # Pillow rejects images of twice this size.
    tiff.max_pixels = args.max_megapixels * 1e6
    if args.host not in ("127.0.0.1", "localhost", "::1"):
        logging.warning("--host %s: anyone on the network can open this page and upload files", args.host)
    with tempfile.TemporaryDirectory(prefix="superpixels_page_", ignore_cleanup_errors=True) as folder:
        app = build_app(args, Path(folder).resolve())
        from starlette.middleware import Middleware  # It is installed with Gradio.

        serving = {"server_name": args.host, "server_port": args.port, "share": False, "css": STYLE}
        max_bytes = int(args.max_megapixels * 9e6)  # An uncompressed 16-bit RGBA image has 8 bytes per pixel.
        options = {"max_file_size": max_bytes, "prevent_thread_lock": True}
        guard = {"middleware": [Middleware(restrict_to_own_files)]}
        try:
            _, address, _ = app.launch(**serving, **options, app_kwargs=guard, quiet=True)
        except OSError as error:  # Gradio's message names Gradio's options.
            text = f"cannot listen on --host {args.host} --port {args.port}; choose another port"
            raise InputError(text) from error
        logging.log(RESULT, "page at %s, Ctrl-C stops it", address)
        try:
            while True:
                stop_flag.raise_if_set()
                time.sleep(0.1)
        except Stop as stop:
            exit_and_remove(folder, 128 + stop.number)


def exit_and_remove(folder: str, status: int) -> NoReturn:
    """End the program while Gradio's threads may still be computing, and remove the folder of their files.

    A regular exit aborts the process if a thread is inside PyTorch, and a running thread can write new files
    after the folder has been emptied. Replacing the program ends all threads before the removal starts.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # A second Ctrl-C must not interrupt the removal.
    if sys.platform == "win32":  # Windows cannot replace a running program.
        shutil.rmtree(folder, ignore_errors=True)
        os._exit(status)
    program = f"import shutil, sys; shutil.rmtree({folder!r}, ignore_errors=True); sys.exit({status})"
    os.execv(sys.executable, [sys.executable, "-I", "-c", program])
