"""Warnings and errors of the library, as the demo page shows them."""

import html
import logging
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import lib
from lib.files.reading import VIDEO_SUFFIXES
from lib.runtime.errors import InputError
from lib.runtime.notices import logged


class Notice(NamedTuple):
    """An error or a confirmation, which the page shows at the top of the window."""

    text: str
    is_error: bool = True

    def to_html(self) -> str:
        """Return the content of the banner. Names of files and objects stay text."""
        kind = "failure" if self.is_error else "success"
        return f'<p role="alert" class="{kind}">{html.escape(self.text)}</p>'


class _Collector(logging.Handler):
    """Keep the warnings of the thread that creates it. Other threads serve other requests."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []
        self._thread = threading.get_ident()

    def emit(self, record: logging.LogRecord) -> None:
        if record.thread == self._thread:
            self.messages.append(record.getMessage())


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Collect the warnings that are logged in a block, including those that it logs only once."""
    collector, loggers = _Collector(), [logging.getLogger(name) for name in (lib.__name__, __package__)]
    logged.clear()  # Each upload needs its own warnings.
    for logger in loggers:
        logger.addHandler(collector)
    try:
        yield collector.messages
    finally:
        for logger in loggers:
            logger.removeHandler(collector)


def reject_videos(*paths: str | None) -> None:
    """Raise `InputError` if a video file is given instead of an image."""
    for path in map(Path, filter(None, paths)):
        if path.suffix.lower() in VIDEO_SUFFIXES:
            command = shlex.join(["python", "demo_app.py", "--video", str(path)])
            raise InputError(f"{path.name} is a video; upload it in the field Video, or run {command}")


def hide_uploads(message: str, folder: Path) -> str:
    """Return a message that names uploads without their location in the server's `folder`."""
    return re.sub(rf"{re.escape(str(folder))}[/\\]\w+[/\\]", "", message)


def reword_for_page(message: str) -> str:
    """Return a message of the library without backquotes, and with the names of the page."""
    message = message.replace("set `value_range`", "use ssn-superpixels --value_range")  # The page lacks it.
    message = message.replace("`n_spixels`", "`Superpixels`")
    message = re.sub(r"use --single_shot.*", "add --single_shot to the equivalent command", message)
    return re.sub(r"^`(\w+)` ", r"\1: ", message).replace("`", "")
