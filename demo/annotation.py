"""The `VideoAnnotation` behind the demo page, whose clicks have their own views and settings."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from demo.clicks import DELETE, MERGE, Click, FoundObjects
from demo.objects import Segment, apply_last_click
from lib.video.annotation.source import VideoSource
from lib.video.annotation.state import State, pack
from lib.video.annotation.video_annotation import Progress, VideoAnnotation


class PageAnnotation(VideoAnnotation):
    """An annotation at the end of a stack of edits. It gets its model only for a propagation or a search."""

    def __init__(self, stack: tuple[State, ...]) -> None:
        self._stack = stack

    @property
    def state(self) -> State:
        """The objects and the masks."""
        return self._state

    def after(
        self, clicks: Sequence[Click], segment: Segment, seen: "PageAnnotation | None"
    ) -> "PageAnnotation":
        """Return a copy with the last of `Marks.numbered_clicks`, which for found objects is their last one.

        `seen` is the result of that click on older masks, if it was made while a propagation ran.
        """
        result, click, label = PageAnnotation(self._stack), clicks[-1], int(clicks[-1].name)
        if click.found:
            n_objects = sum(each.found is click.found for each in clicks)
            masks = [pack((mask := each.unpack()) * (mask <= n_objects)) for each in click.found.masks]
            result._stack += (self._state.add_found(masks, n_objects, label - n_objects + 1),)
        elif click.kind == MERGE and {label, click.into} <= self._state.objects:
            result.merge(label, click.into)
        elif click.kind in (DELETE, MERGE):
            if label in self._state.objects:  # A click on a pixel without data selects nothing.
                result.remove(label)
        elif seen and label in seen.state.manual and np.any(mask := seen.labels(click.frame) == label):
            result.add_mask(click.frame, mask, label)  # The object stays as the visitor saw it.
        else:
            result._edit(click.frame, apply_last_click(self._open(click.frame), clicks, segment))
        return result

    def with_model(self, source: VideoSource, *, is_outdated: bool) -> "PageAnnotation":
        """Return a copy that can propagate and search."""
        state = replace(self._state, is_propagated=False) if is_outdated else self._state
        result = PageAnnotation((*self._stack[:-1], state))
        result._source = source
        return result

    def without_model(self) -> "PageAnnotation":
        """Return a copy that does not keep the graph alive."""
        return PageAnnotation(self._stack)

    def search(self, progress: Progress) -> FoundObjects:
        """Return what `add_moving_objects` would add. The page adds it later, in the order of its events."""
        return FoundObjects(*self._search(None, progress))
