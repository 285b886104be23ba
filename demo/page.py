"""The event handlers of the demo page for an image."""

import json
import re
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
from PIL import Image

from demo.clicks import MERGE, Click, Marks, Screen, Stroke, View, add_click
from demo.commands import COLORS, build_command, locate_for_command
from demo.downloads import (
    CUTOUT,
    FORMATS,
    OVERLAY,
    SUPERPIXELS,
    Output,
    saves_work,
    write_objects,
    write_superpixels,
)
from demo.drawing import as_segmented, draw_clicks, draw_objects, resize_view
from demo.layout import DEPTH, FLOW, RGB, Widgets
from demo.notices import Notice, hide_uploads, reject_videos, reword_for_page
from demo.segmenting import SHOT_CHANGE, RecentObjects, RecentSuperpixels, looks_like_a_frame
from demo.settings import SecondFile, Settings
from demo.visitor import Edit, Visitor
from lib.checkpoints.weights import load_model
from lib.files.images import ImageReader, read_image_shape
from lib.runtime.defaults import DEFAULT_COMPOSITE_WEIGHTS, OVERLAYS
from lib.runtime.device import resolve_device
from lib.runtime.errors import InputError

Values = dict[Any, Any]  # The values of widgets by widget, as Gradio passes them in and out.
REJECTION = "rejection"  # Under this key, `Values` says why an upload was replaced with the earlier files.
EXPECTED_ERRORS = InputError, MemoryError, RuntimeError  # PyTorch reports a lack of memory as RuntimeError.


class Page:
    """The event handlers, which translate between the widgets and the state of a visitor.

    Handlers receive the raw values of the browser, because Gradio would otherwise decode images itself and
    give no reason if that fails.
    """

    def __init__(self, gr: Any, widgets: Widgets, args: Namespace, folder: Path) -> None:
        self.gr, self.widgets, self.folder = gr, widgets, folder
        self.device = resolve_device(args.device)
        self.segment = RecentSuperpixels(self.device, folder)
        self.find_objects = RecentObjects(self.segment)
        base, composite = str(args.base_model_weights), str(args.comp_model_weights)
        load_model(base)  # A wrong checkpoint is reported before the server starts.
        loaded = load_model(composite)
        self.weights = {RGB: base, DEPTH: base, FLOW: str(DEFAULT_COMPOSITE_WEIGHTS)}
        self.weights[FLOW if loaded.model.inputs.is_flow else DEPTH] = composite

    def replace_rejected(self, visitor: Visitor, values: Values) -> Values:
        """Return the values with the earlier files instead of an image or a video that cannot be opened."""
        for widget in (self.widgets.image, self.widgets.video):
            if not (upload := values.get(widget)):
                continue
            path = upload["path"]
            with visitor.checking:
                if (widget, path) not in visitor.problems:
                    visitor.problems[widget, path] = self._find_problem(visitor, widget, path)
            if problem := visitor.problems[widget, path]:
                nothing = dict.fromkeys(self.widgets.files) | {self.widgets.channels: RGB}
                return values | nothing | visitor.opened | {REJECTION: problem}
        return values

    def choose_layout(self, visitor: Visitor, values: Values) -> Values:
        """Show the widgets for a video, or those for an image."""
        return self.widgets.choose_layout(values[self.widgets.video])

    def edit(self, visitor: Visitor, values: Values, edit: Edit) -> Values:
        """Apply an edit to the marks of a visitor, and update the widgets whose state has changed."""
        widgets = self.widgets
        before, upload = visitor.marks, values[widgets.video] or values[widgets.image]
        visitor.choose_download(values[widgets.kind])
        event = values[widgets.event]
        visitor.apply(edit, upload and upload["path"], event and event["order"])
        marks = visitor.marks
        if marks != before:
            visitor.notice = None
        changes: dict[Any, Any] = self._redraw() | {widgets.work: marks.fingerprint}
        if marks.mode != before.mode or marks.mode != values[widgets.mode]:
            changes[widgets.mode] = marks.mode
        if marks.name != before.name or marks.name != values[widgets.name]:
            changes[widgets.name] = marks.name
        if (marks.name, marks.names) != (before.name, before.names):
            changes |= self._list_objects(visitor, values)
            if before.clicks and before.clicks[-1].kind == MERGE and marks.clicks == before.clicks[:-1]:
                # The merge was undone.
                changes[widgets.target]["value"] = before.all_names[before.clicks[-1].into - 1]
        if marks.numbered_clicks != before.numbered_clicks:
            changes |= self._list_downloads(visitor)
        return changes

    def mark(self, visitor: Visitor, values: Values) -> Values:
        """Add a click or a stroke on the visualization, or a click on the uploaded image."""
        event, screen = values[self.widgets.event], self._find_screen(visitor, values)
        if screen is None:
            return self.edit(visitor, values, lambda marks: marks)
        view, settings, level, frame = screen
        points = [(event["x"], event["y"]), *event.get("path", ())]
        if event["is_on_result"]:
            points = [view.from_shown(*point) for point in points]
        x, y = points[0]
        stroke = Stroke(tuple(points), level) if len(points) > 1 else None
        options = {"is_negative": event["is_negative"], "frame": frame, "stroke": stroke}
        return self.edit(visitor, values, lambda marks: add_click(marks, x, y, view, settings, **options))

    def choose_input(self, image: dict | None, second: dict, channels: str) -> Any:
        """Return the input that a new second file suggests, unless the visitor has chosen its kind."""
        if channels != RGB:
            return self.gr.skip()
        return FLOW if looks_like_a_frame(second["path"], image["path"] if image else None) else DEPTH

    def announce(self, visitor: Visitor, values: Values) -> Values:
        """Say that the result for new files or settings will take a while, and request it."""
        upload, shown = values[self.widgets.image], visitor.shown
        with suppress(InputError):  # `update` reports it.
            settings = self._read_settings(values, visitor.marks.of(upload and upload["path"]))
            if settings != shown:  # The old visualization of the same image stays, so that it takes clicks.
                is_same_image = shown is not None and shown.image == settings.image
                return self._show_message("Segmenting", keeps_picture=is_same_image) | self._redraw()
        return self._redraw()

    def update(self, visitor: Visitor, values: Values) -> Values:
        """Show the result for the current marks and settings, and any error at the top of the window."""
        widgets, empty_labels, kind = self.widgets, visitor.empty_labels, visitor.download_kind
        changes = self._show_result(visitor, values)
        if visitor.empty_labels != empty_labels:
            changes |= self._list_objects(visitor, values)
            if visitor.download_kind != kind:  # The only object has lost or regained its pixels.
                changes |= self._list_downloads(visitor) | self._redraw()
        visitor.opened = {widget: values[widget] for widget in widgets.files}
        if REJECTION in values:
            visitor.notice = Notice(values[REJECTION])
            changes.pop(widgets.banner, None)  # It outranks an error of the earlier files.
            changes[widgets.reopened] = {"files": list(visitor.opened.values()), "id": uuid4().hex}
        if visitor.notice and widgets.banner not in changes:
            changes[widgets.banner] = visitor.notice.to_html()
            if visitor.notice.text in visitor.problems.values():
                changes[widgets.text] = visitor.notice.text
        return {widgets.banner: ""} | changes

    def _list_objects(self, visitor: Visitor, values: Values) -> Values:
        """Return the objects to choose and to merge into. The current one needs no pixels yet."""
        widgets, marks = self.widgets, visitor.marks
        names = visitor.list_objects(marks)
        others = [name for name in names if name != marks.name]
        chosen = {} if values.get(widgets.target) in others else {"value": next(iter(others), None)}
        return {
            widgets.current: self.gr.update(choices=[*dict.fromkeys([*names, marks.name])], value=marks.name),
            widgets.target: self.gr.update(choices=others, **chosen),
        }

    def _list_downloads(self, visitor: Visitor) -> Values:
        kinds = list(FORMATS if visitor.list_objects(visitor.marks) else SUPERPIXELS)
        return {self.widgets.kind: self.gr.update(choices=kinds, value=visitor.download_kind)}

    def _show_result(self, visitor: Visitor, values: Values) -> Values:
        """Show an image. If a setting or another file cannot be used, its objects are shown without it."""
        upload, level = values[self.widgets.image], self.widgets.level
        marks = visitor.marks.of(upload and upload["path"])
        changes: Values = {}
        self._keep_uploads(visitor, values, marks.file)
        if marks.file is None:
            return self._show_message("Upload an image or a video.", keeps_picture=False)
        try:
            settings, shown = self._read_settings(values, marks), visitor.shown
            count = settings.n_spixels
            keeps_level = shown is not None and (shown.image, shown.n_spixels) == (marks.file, count)
            output = self._read_output(values, marks, settings, keeps_level=keeps_level)
            regions, warnings = self.segment(settings)
            if not keeps_level:
                changes[level] = self.gr.update(maximum=count, value=count)
                values[level] = count
            visitor.show(settings, output.kind)
            visitor.typed_paths |= self._typed_paths(values, settings.image, settings.weights)
            changes |= self._show(visitor, values, settings, marks, output, regions, warnings)
            return changes | self._show_warnings(warnings)
        except EXPECTED_ERRORS as error:
            return changes | self._show_error(error) | self._show_fallback(visitor, marks)

    def _show_fallback(self, visitor: Visitor, marks: Marks) -> Values:
        """Return the visualization with the last usable settings of an image, or else with plain ones."""
        assert marks.file is not None
        settings = visitor.shown
        if settings is None or settings.image != marks.file:
            settings = Settings(marks.file, None, self.weights[RGB], self.widgets.count.value, 1, None, ())
        output = Output(CUTOUT, settings.n_spixels, OVERLAYS[0], COLORS[0], None, "")
        try:
            regions, _ = self.segment(settings)
            picture, _ = self._draw(visitor, settings, marks, output, regions)
        except EXPECTED_ERRORS:  # The image itself is the problem, for example because it is tiny.
            return {} if settings is visitor.shown else {self.widgets.picture: None}
        return {self.widgets.picture: picture}

    def _find_problem(self, visitor: Visitor, widget: Any, path: str) -> str:
        """Return why an uploaded image or video cannot be opened, or an empty text."""
        try:
            self._check_upload(visitor, widget, path)
        except (*EXPECTED_ERRORS, OSError) as error:
            return self._explain(error)
        return ""

    def _check_upload(self, visitor: Visitor, widget: Any, path: str) -> None:
        reject_videos(Path(path).name)
        ImageReader().read(Path(path))

    def _redraw(self) -> Values:
        return {self.widgets.revision: uuid4().hex}

    def _keep_uploads(self, visitor: Visitor, values: Values, opened: str | None) -> None:
        """Keep all uploads until another file is opened, because objects may need those that are replaced."""
        uploads = {values[widget]["path"] for widget in self.widgets.uploads if values[widget]}
        visitor.uploads = uploads | visitor.uploads if opened in visitor.uploads else uploads

    def _find_screen(self, visitor: Visitor, values: Values) -> Screen | None:
        """Return what was under the pointer, which may be older than the last zoom, frame and settings."""
        picture, shown = values[self.widgets.picture], visitor.shown
        if values[self.widgets.event]["is_on_result"]:
            screen = visitor.screens.get(picture["path"]) if picture else None
            return screen if screen and self._is_open(visitor, values, screen.settings.image) else None
        if shown is None or not self._is_open(visitor, values, shown.image):
            return None
        return Screen(View(0, 0, *read_image_shape(Path(shown.image))), shown, shown.n_spixels)

    def _is_open(self, visitor: Visitor, values: Values, image: str) -> bool:
        """Return False for an image that another file has replaced."""
        upload = values[self.widgets.image]
        return upload is not None and upload["path"] == image

    def _explain(self, error: Exception) -> str:
        return reword_for_page(hide_uploads(str(error), self.folder)) or "The server ran out of memory."

    def _show_download(self, file: Path, fingerprint: str, **details: Any) -> Values:
        """Offer a file. `unsaved.js` gets the fingerprint of its objects, and the `details`."""
        button = self.gr.update(label=f"Download {file.name}", value=file, interactive=True)
        offered = json.dumps({"work": fingerprint, **details})
        return {self.widgets.download: button, self.widgets.offered: offered}

    def _describe_request(self, values: Values) -> dict[str, Any]:
        """Return the values on which the download of an image depends, as the browser can read them."""
        widgets = self.widgets
        numbers = {widget.elem_id: values[widget] for widget in widgets.numbers}
        numbers["level"] = min(numbers["level"], numbers["count"])
        chosen = map(values.get, widgets.choices)
        choices = [each["path"] if isinstance(each, dict) else each for each in chosen]
        return {"kind": values[widgets.kind], "numbers": numbers, "choices": choices}

    def _show_error(self, error: Exception) -> Values:
        """Return an error instead of the download. The visualization stays."""
        text = self._explain(error)
        return self._show_message(text, keeps_picture=True) | {self.widgets.banner: Notice(text).to_html()}

    def _show_message(self, text: str, *, keeps_picture: bool) -> Values:
        """Return a message instead of a result, with the download disabled."""
        widgets, no_file = self.widgets, self.gr.update(label="Download", value=None, interactive=False)
        changes = {widgets.text: text, widgets.download: no_file, widgets.command: None}
        changes |= self._show_warnings([])
        return changes if keeps_picture else changes | {widgets.picture: None}

    def _show_warnings(self, warnings: Sequence[str], names: Sequence[str] = ()) -> Values:
        """Return the warnings, with the `names` of the labels; their field is hidden if there are none."""
        text = "\n\n".join(map(reword_for_page, warnings))
        by_label = {f"object {label}": name for label, name in enumerate(names, 1)}
        text = re.sub(r"object \d+", lambda match: by_label.get(match[0], match[0]), text)
        return {self.widgets.warning: self.gr.update(value=text, visible=bool(warnings))}

    def _draw(
        self, visitor: Visitor, settings: Settings, marks: Marks, output: Output, regions: Any
    ) -> tuple[Path, Path]:
        """Write the visualization and the download of an image, and remember what the former shows."""
        objects, shown = None, []
        if marks.names:
            objects = self.find_objects(marks, regions.labels.shape)
            shown = np.flatnonzero(np.bincount(objects.ravel() + 1)).tolist()
        visitor.note_objects(marks, shown)
        if output.kind not in SUPERPIXELS and not visitor.list_objects(marks):
            output = output._replace(kind=OVERLAY)
        objects = None if output.kind in SUPERPIXELS else objects
        name = Path(visitor.typed_paths.get(settings.image, settings.image)).name
        picture, file = present(regions, objects, marks, output, name, visitor.folder_in(self.folder))
        view = marks.zoom or View(0, 0, *regions.labels.shape)
        visitor.add_screen(picture, Screen(view, settings, output.level))
        return picture, file

    def _show(
        self,
        visitor: Visitor,
        values: Values,
        settings: Settings,
        marks: Marks,
        output: Output,
        regions: Any,
        warnings: Sequence[str],
    ) -> Values:
        """Return the visualization, the download and the texts for the superpixels of an image."""
        widgets, typed = self.widgets, visitor.typed_paths
        if output.level < settings.n_spixels:
            regions = regions.at(output.level)
        picture, file = self._draw(visitor, settings, marks, output, regions)
        visitor.download = file
        notes = [f"{regions.n_measured} superpixels"]
        if settings.second and SHOT_CHANGE not in warnings:
            notes.append(values[widgets.channels])
        if settings.focus:
            notes.append(f"{len(settings.focus)} in focus")
        fingerprint = "" if output.kind in SUPERPIXELS else marks.fingerprint
        listed = visitor.list_objects(marks)
        details = self._describe_request(values) | {"saves": saves_work(output.kind, listed)}
        return self._show_download(file, fingerprint, **details) | {
            widgets.picture: picture,
            widgets.text: ", ".join([*notes, *listed]),
            widgets.command: build_command(settings, marks, output, file.name, typed),
        }

    def _read_settings(self, values: Values, marks: Marks) -> Settings:
        """Validate the widgets that determine the superpixels."""
        widgets = self.widgets
        if marks.file is None:
            raise InputError("Upload an image or a video.")
        channels, second = read_field(widgets.channels, values), None
        if channels != RGB:
            if values[widgets.second] is None:
                needed = "the next frame" if channels == FLOW else "a depth map"
                raise InputError(f"Upload {needed} as the second file, or choose the input {RGB}.")
            missing = 0 if channels == DEPTH and values[widgets.has_holes] else None
            second = SecondFile(values[widgets.second]["path"], channels == FLOW, missing)
            reject_videos(Path(second.path).name)
        return self._read_model_settings(values, marks.file, channels)._replace(
            second=second, focus=marks.focus
        )

    def _read_model_settings(self, values: Values, image: str, channels: str) -> Settings:
        """Validate the settings that images and frames have in common."""
        widgets, weights = self.widgets, self._read_weights(values, channels)
        count, compactness = read_field(widgets.count, values), read_field(widgets.compactness, values)
        n_iter = read_field(widgets.n_iter, values) or None
        return Settings(image, None, weights, count, compactness, n_iter, focus=())

    def _read_weights(self, values: Values, channels: str) -> str:
        upload = values[self.widgets.weights]
        return upload["path"] if upload else self.weights[channels]

    def _read_output(self, values: Values, marks: Marks, settings: Settings, *, keeps_level: bool) -> Output:
        """Validate the widgets that choose the visualization and the download."""
        widgets, kind, count = self.widgets, values[self.widgets.kind], settings.n_spixels
        if kind not in (FORMATS if marks.names else SUPERPIXELS):
            kind = OVERLAY
        level = min(read_field(widgets.level, values, widgets.count.maximum), count) if keeps_level else count
        overlay, color = read_field(widgets.overlay, values), read_field(widgets.color, values)
        width = read_field(widgets.width, values) or None
        return Output(kind, level, overlay, color, width, Path(settings.weights).name)

    def _typed_paths(self, values: Values, opened: str, weights: str) -> dict[str, str]:
        """Return the path of each input for a command in the folder where the user has the uploads."""
        typed = {weights: locate_for_command(weights)}
        for upload in filter(None, (values[widget] for widget in self.widgets.uploads)):
            path = Path(upload["path"])
            if not path.is_relative_to(self.folder):
                typed[upload["path"]] = locate_for_command(upload["path"])
                continue
            # Gradio stores an upload without characters such as "!", which its annotations need.
            name = Path(upload.get("orig_name") or "").name.replace("\0", "") or path.name
            name = f"./{name}" if name.startswith("-") else name
            if str(path) != opened and name == typed.get(opened):
                name = f"second/{Path(name).name}"
            typed[upload["path"]] = name
        return typed


def present(
    regions: Any, objects: np.ndarray | None, marks: Marks, output: Output, image_name: str, folder: Path
) -> tuple[Path, Path]:
    """Write the visualization and the download. Both show the objects if there are any, else superpixels."""
    view = marks.zoom or View(0, 0, *regions.labels.shape)
    scaled = as_segmented(regions)
    if objects is None:
        file = write_superpixels(regions, image_name, output, folder=folder)
        shown = resize_view(output.style.draw(scaled), view)
    else:
        file = write_objects(regions, objects, marks.all_names, image_name, output.kind, folder=folder)
        shown = draw_objects(scaled.image_rgb, objects, marks, view, regions.labels)
    return save_picture(shown, marks.shown_clicks, view, file.parent), file


def save_picture(
    shown: Image.Image, clicks: Sequence[Click], view: View, folder: Path, frame: int | None = None
) -> Path:
    """Write a visualization with its clicks. It is named after its view and its frame."""
    draw_clicks(shown, clicks, view)
    numbers = view if frame is None else (*view, frame)
    picture = folder / f"{'_'.join(map(str, numbers))}.jpg"
    shown.save(picture, quality=95, subsampling=0)
    return picture


def read_field(field: Any, values: Values, highest: float | None = None) -> Any:
    """Return the validated value of a slider or a choice; `highest` replaces the end of a slider."""
    value = values[field]
    if not hasattr(field, "maximum"):
        return field.preprocess(value)
    highest = highest or field.maximum
    if value is None or not field.minimum <= value <= highest:
        given = "nothing" if value is None else f"{value:g}"
        raise InputError(f"{field.label}: expected {field.minimum:g} to {highest:g}, got {given}")
    return round(value) if field.step >= 1 else value
