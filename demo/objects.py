"""Translate the clicks and strokes on the demo page into edits of a label map or of a video."""

from collections.abc import Callable, Sequence

import numpy as np

from demo.clicks import CUT_OUT, DELETE, MERGE, Click, Marks, View
from demo.settings import Settings
from lib.apps.clicks.objects import EditedLabels, find_touched, trace_stroke
from lib.apps.clicks.selector import prepare_clicks
from lib.apps.video_masks.annotation.state import State
from lib.segmentation.result import Superpixels

Segment = Callable[[Settings, View], "Superpixels"]


def apply_last_click(edited: EditedLabels, clicks: Sequence[Click], segment: Segment) -> EditedLabels:
    """Return the labels of an image after the last of `Marks.numbered_clicks`.

    An object is segmented in the largest view of its positive clicks that contains the new one. A small
    object thus gets the fine regions of a zoomed view, and a large one stays whole when a detail is
    corrected. A negative click or stroke changes only the object that is being edited.
    """
    click, is_own = clicks[-1], edited.labels == int(clicks[-1].name)
    label = int(click.name) if click.kind == CUT_OUT else click.into
    if click.kind in (DELETE, MERGE):
        return edited.paint(is_own, label)
    if click.stroke:
        is_touched = _find_spixels(click, is_own.shape, segment)
        return edited.paint(is_touched if label else is_touched & is_own, label)
    point = click.y, click.x
    if not label and edited.labels[point] and not is_own[point]:
        return edited
    own = [each for each in clicks if (each.name, each.frame) == (click.name, click.frame) and each.is_plain]
    views = [each.view for each in own if each.kind == CUT_OUT and each.view.has(click.x, click.y)]
    view = max(views, key=lambda each: each.height * each.width, default=click.view)
    image = prepare_clicks(segment(click.settings, view).hierarchy)
    if edited.splits(point, label):
        spixels = segment(click.settings, View(0, 0, *is_own.shape)).labels
        return edited.split(image, point, label, spixels, (view.top, view.left))
    return edited.click(image, point, label, (view.top, view.left))


def edit_video(state: State, clicks: Sequence[Click], segment: Segment, seen: State | None) -> State:
    """Return the state after the last of `Marks.numbered_clicks`, which for found objects is their last one.

    `seen` is the result of that click on older masks, if it was made while a propagation ran.
    """
    click, label = clicks[-1], int(clicks[-1].name)
    if click.found:
        labels = [int(each.name) for each in clicks if each.found is click.found]
        return click.found.loaded or state.add_found(dict(zip(labels, click.found.tracks, strict=False)))
    if click.kind == MERGE and {label, click.into} <= state.objects.keys():
        return state.merge(label, click.into)
    if click.kind in (DELETE, MERGE):  # A click on a pixel without data has made no object.
        return state.remove(label)
    if seen and label in seen.objects and seen.objects[label].is_manual:
        mask = seen.labels(click.frame) == label
        if mask.any():  # The object stays as the visitor saw it.
            return state.set_mask(click.frame, label, mask)
    before = state.open_frame(click.frame)
    state = state.edit_frame(click.frame, apply_last_click(before, clicks, segment))
    agrees = before.labels == (label if click.kind == CUT_OUT else 0)
    if click.stroke or agrees[click.y, click.x]:
        return state.confirm(click.frame, label, agrees & _find_spixels(click, agrees.shape, segment))
    return state


def cut_out(marks: Marks, shape: Sequence[int], segment: Segment) -> np.ndarray:
    """Return the index in `marks.all_names` of the object at each pixel, (H, W); -1 is the background."""
    return replay(marks.numbered_clicks, shape, segment).labels - 1


def replay(
    clicks: Sequence[Click],
    shape: Sequence[int],
    segment: Segment,
    start: tuple[int, EditedLabels] | None = None,
) -> EditedLabels:
    """Return the labels of an image after some clicks. `start` holds those after a number of them."""
    n_applied, edited = start or (0, EditedLabels(*np.zeros((2, *shape), np.int16)))
    for idx in range(n_applied, len(clicks)):
        edited = apply_last_click(edited, clicks[: idx + 1], segment)
    return edited


def _find_spixels(click: Click, shape: Sequence[int], segment: Segment) -> np.ndarray:
    """Return the mask (H, W) of the superpixels on the screen that a click or a stroke touches."""
    regions = segment(click.settings, View(0, 0, *shape))
    if click.stroke and click.stroke.level < click.settings.n_spixels:
        regions = regions.at(click.stroke.level)
    points = click.stroke.points if click.stroke else [(click.x, click.y)]
    path = trace_stroke([(y, x) for x, y in points])
    return find_touched(regions.labels, path[:, [click.view.has(x, y) for y, x in path.T]])
