"""Build and serve the demo page."""

import logging
import os
import shutil
import signal
import sys
import tempfile
import time
import warnings
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from PIL import Image

from demo.connection import discard_partial_uploads, follow_pages
from demo.layout import STYLE, Widgets
from demo.listeners import connect_widgets
from demo.video_page import VideoPage
from demo.videos import MAX_FRAME_MEGAPIXELS, open_within_limits
from demo.visitor import Visitors
from lib.files import tiff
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
SCRIPTS = "connection.js", "events.js", "unsaved.js"
LIFETIME = 3600  # seconds until Gradio deletes an upload or a result, unless a visitor still needs it.


class _NeededFiles:
    """The files of all visitors, at the time when Gradio looks for files to delete."""

    def __init__(self, visitors: Visitors) -> None:
        self._visitors = visitors

    def __iter__(self) -> Iterator[str]:
        return (file for visitor in self._visitors for file in visitor.needed_files)


def build_app(args: Namespace, folder: Path, visitors: Visitors | None = None) -> Any:
    """Return the page as a `gradio.Blocks`. Uploads and results are stored in `folder`."""
    visitors = visitors or Visitors()
    max_frame_megapixels = min(args.max_megapixels, MAX_FRAME_MEGAPIXELS)
    if args.video:  # An unusable video is reported before the server starts.
        open_within_limits(args.video, max_frame_megapixels)
    os.environ |= {**OFFLINE, **NO_STATISTICS, "GRADIO_TEMP_DIR": str(folder)}
    gr: Any = need("gradio", "the page needs Gradio: pip install gradio")
    with gr.Blocks(title="Superpixels", fill_width=True, delete_cache=(600, LIFETIME)) as app:
        widgets = Widgets(gr, args.video, max_frame_megapixels)
        widgets.mark.keep_in_cache = _NeededFiles(visitors)  # Gradio spares these files of any widget.
        for name in SCRIPTS:
            app.load(None, js=Path(__file__).with_name(name).read_text(encoding="utf-8"))
        connect_widgets(app, VideoPage(gr, widgets, args, folder), visitors)
    return app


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
    logging.getLogger("httpx").setLevel(logging.WARNING)  # Gradio tests its own server with it.
    warnings.filterwarnings("ignore", "The `(docs|redoc)_url` parameter")  # Gradio passes these to FastAPI.
    Image.MAX_IMAGE_PIXELS = int(args.max_megapixels * 5e5)  # Pillow rejects images of twice this size.
    tiff.max_pixels = args.max_megapixels * 1e6
    if args.host not in ("127.0.0.1", "localhost", "::1", "[::1]"):
        logging.warning("--host %s: anyone on the network can open this page and upload files", args.host)
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.getsignal(signal.SIGTERM))  # Closing the terminal stops the page.
    with tempfile.TemporaryDirectory(prefix="superpixels_page_", ignore_cleanup_errors=True) as folder:
        visitors = Visitors()
        app = build_app(args, Path(folder).resolve(), visitors)
        from starlette.middleware import Middleware  # It is installed with Gradio.

        host = f"[{args.host}]" if ":" in args.host and "[" not in args.host else args.host  # IPv6
        serving = {"server_name": host, "server_port": args.port, "share": False, "css": STYLE}
        max_bytes = int(args.max_megapixels * 9e6)  # An uncompressed 16-bit RGBA image has 8 bytes per pixel.
        options = {"max_file_size": max_bytes, "prevent_thread_lock": True}
        options["state_session_capacity"] = 100  # Gradio keeps a copy of the widgets even for a closed page.
        guard = {"middleware": [Middleware(restrict_to_own_files), Middleware(follow_pages, visitors)]}
        guard["middleware"].append(Middleware(discard_partial_uploads))
        try:
            _, address, _ = app.launch(**serving, **options, app_kwargs=guard, quiet=True)
        except OSError as error:  # Gradio's message names Gradio's options.
            text = f"cannot listen on --host {args.host} --port {args.port}; choose another port"
            raise InputError(text) from error
        logging.log(RESULT, "page at %s, Ctrl-C stops it", address)
        try:
            while True:
                stop_flag.raise_if_set()
                visitors.expire(time.monotonic())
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
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The terminal and its shell each send one.
    program = f"import shutil, sys; shutil.rmtree({folder!r}, ignore_errors=True); sys.exit({status})"
    os.execv(sys.executable, [sys.executable, "-I", "-c", program])
