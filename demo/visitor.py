"""The state of each visitor of the demo page, and how long the server keeps it."""

import shutil
import tempfile
import threading
import time
import weakref
from bisect import bisect
from collections import deque
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from demo.annotated_video import AnnotatedVideo
from demo.clicks import Marks, Screen
from demo.downloads import CUTOUT, OVERLAY, SUPERPIXELS
from demo.notices import Notice
from demo.settings import Settings

Edit = Callable[[Marks], Marks]

# An open page reports every minute. A silent page has lost its connection, is asleep, or has crashed.
SILENT_AFTER = 600  # seconds
MAX_SILENCE = 7 * 24 * 3600  # seconds until the work of a silent page is deleted.
MAX_SILENT_PAGES = 20

_N_SCREENS = 20  # The browser may still show any of this many last visualizations.
_N_REORDERED = 100  # A late event can move ahead of at most this many others.
_N_CLOSED = 1000  # The server remembers this many closed pages, whose requests may still be waiting.


class _Event(NamedTuple):
    order: int
    file: str | None
    edit: Edit
    before: Marks


class Visitor:
    """The marks of a visitor, which edits change in the order in which they were made.

    The browser sends every click and button press as a separate request, and requests can overtake each
    other. Each one therefore carries its number from the browser, and a late one is inserted in its place.

    Attributes
    ----------
    marks : Marks
        The result of all edits.
    empty_labels : set of int
        The labels of the objects that had no pixel when the marks were last drawn.
    shown : Settings or None
        The settings of the superpixels on the screen.
    typed_paths : dict
        The path of each input in a command. An object may need an upload that has since been replaced.
    video : AnnotatedVideo or None
        The open video.
    next_video : AnnotatedVideo or None
        A new upload that has been checked, until the page shows it.
    opened : dict
        The values of `Widgets.files` when an image or a video was last accepted, by widget.
    problems : dict
        Why each checked upload cannot be opened, by its widget and path. The text is empty for a usable one.
    notice : Notice or None
        The outcome of the last task or upload, until the marks or the settings change.
    screens : dict
        What the last visualizations show, by their paths.
    lacks_superpixels : bool
        True if the last frame was drawn before it was segmented.
    uploads : set of str
        The open file, and all uploads that were used with it.
    download : Path or None
        The file that the page offers for an image.
    answers : dict
        The answers to the last requests; see `demo.connection`.
    last_seen : float
        The time of the last request.
    """

    def __init__(self) -> None:
        self.marks = Marks()
        self.empty_labels: set[int] = set()
        self.shown: Settings | None = None
        self.typed_paths: dict[str, str] = {}
        self.video: AnnotatedVideo | None = None
        self.next_video: AnnotatedVideo | None = None
        self.opened: dict[Any, Any] = {}
        self.problems: dict[tuple[Any, str], str] = {}
        self.checking = threading.Lock()  # Several requests name a new upload, which is checked once.
        self.notice: Notice | None = None
        self.screens: dict[str, Screen] = {}
        self.lacks_superpixels = False
        self.uploads: set[str] = set()
        self.download: Path | None = None
        self.answers: dict[str, Any] = {}
        self.last_seen = time.monotonic()
        self._folder: Path | None = None
        self._object_kind, self._superpixel_kind, self._shown_kind = CUTOUT, OVERLAY, ""
        self._events: list[_Event] = []

    @property
    def download_kind(self) -> str:
        """The format that was last chosen for objects, or for superpixels while there is no object."""
        return self._object_kind if self.list_objects(self.marks) else self._superpixel_kind

    @property
    def needed_files(self) -> set[str]:
        """The uploads and results that must not be deleted, however old they are."""
        video = self.video
        files = *self.uploads, *self.screens, self.download, *(video.served_files if video else ())
        return {str(file) for file in files if file}

    def note_objects(self, marks: Marks, shown: Container[int]) -> None:
        """Note the labels that have pixels. Deleted and merged objects are not listed anyway."""
        names, labeled = marks.names, enumerate(marks.all_names, 1)
        self.empty_labels = {label for label, name in labeled if name in names and label not in shown}

    def list_empty(self, marks: Marks) -> list[str]:
        """Return the names of the objects that have no pixels."""
        return [name for label, name in enumerate(marks.all_names, 1) if label in self.empty_labels]

    def list_objects(self, marks: Marks) -> list[str]:
        """Return the names of the objects that have pixels."""
        empty = self.list_empty(marks)
        return [name for name in marks.names if name not in empty]

    def folder_in(self, parent: Path) -> Path:
        """Return a folder for visualizations and downloads, which is deleted with this object."""
        if self._folder is None:
            self._folder = Path(tempfile.mkdtemp(dir=parent))
            weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        return self._folder

    def show(self, settings: Settings, kind: str = "") -> None:
        """Note the settings and the download on the screen. A change, or another frame, ends an error."""
        if (settings, kind) != (self.shown, self._shown_kind) and self.notice and self.notice.is_error:
            self.notice = None
        self.shown, self._shown_kind = settings, kind

    def add_screen(self, picture: Path, screen: Screen) -> None:
        """Remember what a visualization shows."""
        self.screens = dict([*self.screens.items(), (str(picture), screen)][-_N_SCREENS:])

    def close_video(self) -> None:
        """Stop the propagation, if one is running, and free the graph and the files of the video."""
        video, self.video = self.video, None
        self.lacks_superpixels = False
        if video is not None:
            video.is_cancelled = True

    def choose_download(self, kind: str) -> None:
        """Remember a kind of download for later clicks and images."""
        if kind in SUPERPIXELS:
            self._superpixel_kind = kind
        else:
            self._object_kind = kind

    def apply(self, edit: Edit, file: str | None, order: int | None = None) -> None:
        """Apply an edit that was made while `file` was open. Without an `order`, it comes last."""
        orders = [event.order for event in self._events]
        order = max(orders, default=0) if order is None else order
        position = bisect(orders, order)
        events, later = self._events[:position], self._events[position:]
        marks = later[0].before if later else self.marks
        for event in (_Event(order, file, edit, marks), *later):
            events.append(event._replace(before=marks))
            marks = event.edit(marks.of(event.file))
        self.marks, self._events = marks, events[-_N_REORDERED:]


class Visitors:
    """The visitors of all pages, by their Gradio sessions.

    `gradio.State` cannot hold them, because Gradio takes a dropped connection for a closed page.
    """

    def __init__(self) -> None:
        self._by_session: dict[str, Visitor] = {}
        self._closed: deque[str] = deque(maxlen=_N_CLOSED)
        self._lock = threading.RLock()

    def __contains__(self, session: str) -> bool:
        return session in self._by_session

    def __iter__(self) -> Iterator[Visitor]:
        with self._lock:
            return iter(list(self._by_session.values()))

    def visit(self, session: str) -> Visitor:
        """Return the visitor of a page that has just sent a request.

        A request can be handled after its page has closed. Its visitor is then deleted when the request ends.
        """
        with self._lock:
            if session in self._closed:
                return Visitor()
            visitor = self._by_session.setdefault(session, Visitor())
            visitor.last_seen = time.monotonic()
        return visitor

    def close(self, session: str) -> None:
        """Delete the work of a page that has been closed, and keep none from its late requests."""
        with self._lock:
            self._closed.append(session)
        self.remove(session)

    def remove(self, session: str) -> None:
        """Delete the work of a page."""
        with self._lock:
            visitor = self._by_session.pop(session, None)
        if visitor:
            visitor.close_video()

    def expire(self, now: float) -> None:
        """Free the graphs of silent pages, and remove pages beyond the limits, empty ones first."""
        with self._lock:
            silent = {
                key: each for key, each in self._by_session.items() if now - each.last_seen > SILENT_AFTER
            }
            ranked = sorted(silent, key=lambda key: (bool(silent[key].marks.names), silent[key].last_seen))
            for session, visitor in silent.items():
                if session not in ranked[-MAX_SILENT_PAGES:] or now - visitor.last_seen > MAX_SILENCE:
                    self.remove(session)
                elif video := visitor.video:
                    video.free_memory()
