"""The state of one visitor of the demo page."""

from bisect import bisect
from collections.abc import Callable
from typing import NamedTuple

from demo.annotated_video import AnnotatedVideo
from demo.clicks import FOCUS, Marks
from demo.downloads import CUTOUT, OVERLAY, SUPERPIXELS
from demo.settings import Settings

Edit = Callable[[Marks], Marks]

_N_REORDERED = 100  # A late event can move ahead of at most this many others.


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
    shown : Settings or None
        The settings of the superpixels on the screen.
    typed_paths : dict
        The path of each input in a command. An object may need an upload that has since been replaced.
    video : AnnotatedVideo or None
        The open video.
    """

    def __init__(self) -> None:
        self.marks = Marks()
        self.shown: Settings | None = None
        self.typed_paths: dict[str, str] = {}
        self.video: AnnotatedVideo | None = None
        self._object_kind, self._superpixel_kind = CUTOUT, OVERLAY
        self._events: list[_Event] = []

    @property
    def download_kind(self) -> str:
        """The kind of download that shows the effect of the last click, in the format last chosen for it."""
        shows_objects = bool(self.marks.names) and self.marks.clicks[-1].kind != FOCUS
        return self._object_kind if shows_objects else self._superpixel_kind

    def close_video(self) -> None:
        """Stop the propagation, if one is running, and free the graph and the files of the video."""
        video, self.video = self.video, None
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
