"""The event handlers of the demo page for an image."""

from argparse import Namespace
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import lib
from demo.clicks import Click, Marks, View, add_click
from demo.commands import build_command
from demo.downloads import FORMATS, OVERLAY, SUPERPIXELS, Output, write_objects, write_superpixels
from demo.layout import DEPTH, FLOW, RGB, Widgets
from demo.notices import hide_uploads, reject_videos, reword_for_page
from demo.segmenting import RecentObjects, RecentSuperpixels, looks_like_a_frame
from demo.settings import SecondFile, Settings
from demo.visitor import Edit
from lib import cli
from lib.runtime.defaults import DEFAULT_COMPOSITE_WEIGHTS
from lib.runtime.errors import InputError

if TYPE_CHECKING:
    import numpy as np
    from PIL import Image

Values = dict[Any, Any]  # The values of widgets by widget, as Gradio passes them in and out.
EXPECTED_ERRORS = InputError, MemoryError, RuntimeError  # PyTorch reports a lack of memory as RuntimeError.


class Page:
    """The event handlers, which translate between the widgets and the state of a visitor.

    Handlers receive the raw values of the browser, because Gradio would otherwise decode images itself and
    give no reason if that fails.
    """

    def __init__(self, gr: Any, widgets: Widgets, args: Namespace, folder: Path, temporary: set[str]) -> None:
        self.gr, self.widgets, self.folder = gr, widgets, folder
        self.temporary = temporary  # Gradio deletes these files after their lifetime.
        self.device = lib.resolve_device(args.device)
        self.segment = RecentSuperpixels(self.device, folder)
        self.find_objects = RecentObjects(self.segment)
        base, composite = str(args.base_model_weights), str(args.comp_model_weights)
        lib.load_model(base)  # A wrong checkpoint is reported before the server starts.
        loaded = lib.load_model(composite)
        self.weights = {RGB: base, DEPTH: base, FLOW: str(DEFAULT_COMPOSITE_WEIGHTS)}
        self.weights[FLOW if lib.reads_flow(loaded.model, loaded.scales) else DEPTH] = composite

    def edit(self, values: Values, edit: Edit) -> Values:
        """Apply an edit to the marks of a visitor, and update the widgets whose state has changed."""
        widgets, visitor = self.widgets, values[self.widgets.visitor]
        before, upload = visitor.marks, values[widgets.video] or values[widgets.image]
        visitor.choose_download(values[widgets.kind])
        event = values[widgets.event]
        visitor.apply(edit, upload and upload["path"], event and event["order"])
        marks = visitor.marks
        changes = {widgets.visitor: visitor, widgets.revision: values[widgets.revision] + 1}
        if marks.mode != before.mode or marks.mode != values[widgets.mode]:
            changes[widgets.mode] = marks.mode
        if marks.name != before.name or marks.name != values[widgets.name]:
            changes[widgets.name] = marks.name
        if (marks.name, marks.names) != (before.name, before.names):
            names = list(dict.fromkeys([*marks.names, marks.name]))
            changes[widgets.current] = self.gr.update(choices=names, value=marks.name)
        if marks.clicks != before.clicks:
            kinds = list(FORMATS if marks.names else SUPERPIXELS)
            changes[widgets.kind] = self.gr.update(choices=kinds, value=visitor.download_kind)
        return changes

    def mark(self, values: Values) -> Values:
        """Add a click on the uploaded image or on the visualization."""
        widgets, click = self.widgets, values[self.widgets.event]
        upload, picture, settings = (
            values[widgets.image],
            values[widgets.picture],
            values[widgets.visitor].shown,
        )
        x, y, is_negative, is_on_result = (click[key] for key in ("x", "y", "is_negative", "is_on_result"))
        is_segmented = upload is not None and settings is not None and settings.image == upload["path"]
        if not is_segmented or (is_on_result and picture is None):
            return self.edit(values, lambda marks: marks)
        if is_on_result:  # The visualization on the screen may be older than the last zoom.
            view, _ = locate_picture(picture)
            x, y = view.from_shown(x, y)
        else:
            view = View(0, 0, *lib.read_image_shape(Path(upload["path"])))
        return self.edit(
            values, lambda marks: add_click(marks, x, y, view, settings, is_negative=is_negative)
        )

    def choose_input(self, second: dict | None) -> str:
        """Return the input that a new second file suggests."""
        if second is None:
            return RGB
        return FLOW if looks_like_a_frame(second["path"]) else DEPTH

    def update(self, values: Values) -> Iterator[Values]:
        """Show the result for the current marks and settings, or the reason why there is none."""
        widgets, visitor, upload = self.widgets, values[self.widgets.visitor], values[self.widgets.image]
        marks, shown = visitor.marks.of(upload and upload["path"]), visitor.shown
        try:
            settings = self._read_settings(values, marks)
            is_same_count = shown is not None and shown.n_spixels == settings.n_spixels
            output = self._read_output(values, marks, settings, keeps_level=is_same_count)
            if settings != shown:  # The old visualization of the same image stays, so that it takes clicks.
                is_same_image = shown is not None and shown.image == settings.image
                yield self._show_message("Segmenting", keeps_picture=is_same_image)
            regions, warnings = self.segment(settings)
            if not is_same_count:
                yield {widgets.level: self.gr.update(maximum=settings.n_spixels, value=settings.n_spixels)}
            visitor.shown = settings
            visitor.typed_paths |= self._typed_paths(values, settings.image, settings.weights)
            yield self._show(values, settings, marks, output, regions) | self._show_warnings(warnings)
        except EXPECTED_ERRORS as error:
            yield self._show_message(self._explain(error), keeps_picture=False)

    def _explain(self, error: Exception) -> str:
        return reword_for_page(hide_uploads(str(error), self.folder)) or "The server ran out of memory."

    def _show_download(self, file: Path) -> Values:
        button = self.gr.update(label=f"Download {file.name}", value=file, interactive=True)
        return {self.widgets.download: button}

    def _show_message(self, text: str, *, keeps_picture: bool) -> Values:
        """Return a message instead of a result, with the download disabled."""
        widgets, no_file = self.widgets, self.gr.update(label="Download", value=None, interactive=False)
        changes = {widgets.text: text, widgets.download: no_file, widgets.command: None}
        changes |= self._show_warnings([])
        return changes if keeps_picture else changes | {widgets.picture: None}

    def _show_warnings(self, warnings: Sequence[str]) -> Values:
        """Return the warnings about the inputs; their field is hidden if there are none."""
        text = "\n\n".join(map(reword_for_page, warnings))
        return {self.widgets.warning: self.gr.update(value=text, visible=bool(warnings))}

    def _show(self, values: Values, settings: Settings, marks: Marks, output: Output, regions: Any) -> Values:
        """Return the visualization, the download and the texts for the superpixels of an image."""
        widgets, typed = self.widgets, values[self.widgets.visitor].typed_paths
        objects = None
        if output.kind not in SUPERPIXELS:
            objects = self.find_objects(marks, regions.labels.shape)
        elif output.level < settings.n_spixels:
            regions = regions.at(output.level)
        picture, file = present(
            regions, objects, marks, output, Path(typed[settings.image]).name, self.folder
        )
        self.temporary.update((str(picture), str(file)))
        notes = [f"{regions.n_measured} superpixels"]
        if settings.second:
            notes.append(values[widgets.channels])
        if settings.focus:
            notes.append(f"{len(settings.focus)} in focus")
        return self._show_download(file) | {
            widgets.picture: picture,
            widgets.text: ", ".join([*notes, *marks.names]),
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
        reject_videos(*(Path(path).name for path in (marks.file, second and second.path) if path))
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
        """Return the path of each input for a command in the repository, where the user has the uploads."""
        typed = {weights: path_in_repository(weights)}
        for upload in filter(None, (values[widget] for widget in self.widgets.uploads)):
            path = Path(upload["path"])
            if not path.is_relative_to(self.folder):
                typed[upload["path"]] = path_in_repository(upload["path"])
                continue
            # Gradio stores an upload without characters such as "!", which its annotations need.
            name = Path(upload.get("orig_name") or "").name.replace("\0", "") or path.name
            name = f"./{name}" if name.startswith("-") else name
            if str(path) != opened and name == typed.get(opened):
                name = f"second/{Path(name).name}"
            typed[upload["path"]] = name
        return typed


def present(
    regions: Any, objects: "np.ndarray | None", marks: Marks, output: Output, image_name: str, folder: Path
) -> tuple[Path, Path]:
    """Write the visualization and the download. Both show the objects if there are any, else superpixels."""
    from demo.drawing import as_segmented, draw_objects, resize_view

    view = marks.zoom or View(0, 0, *regions.labels.shape)
    scaled = as_segmented(regions)
    if objects is None:
        file = write_superpixels(regions, image_name, output, folder=folder)
        shown = resize_view(output.style.draw(scaled), view)
    else:
        file = write_objects(regions, objects, marks.names, image_name, output.kind, folder=folder)
        shown = draw_objects(scaled.image_rgb, objects, marks, view)
    return save_picture(shown, marks.clicks, view, file.parent), file


def save_picture(
    shown: "Image.Image", clicks: Sequence[Click], view: View, folder: Path, frame: int | None = None
) -> Path:
    """Write a visualization with its clicks. Its name tells a later click what was on the screen."""
    from demo.drawing import draw_clicks

    draw_clicks(shown, clicks, view)
    numbers = view if frame is None else (*view, frame)
    picture = folder / f"{'_'.join(map(str, numbers))}.jpg"
    shown.save(picture, quality=95, subsampling=0)
    return picture


def locate_picture(picture: dict) -> tuple[View, int | None]:
    """Return the view of a file of `save_picture`, and its frame if it shows a video."""
    top, left, height, width, *frame = map(int, Path(picture["path"]).stem.split("_"))
    return View(top, left, height, width), frame[0] if frame else None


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


def path_in_repository(path: str) -> str:
    """Return a path relative to the root of the repository if it lies there, and otherwise unchanged."""
    return (
        Path(path).relative_to(cli.REPO_ROOT).as_posix() if Path(path).is_relative_to(cli.REPO_ROOT) else path
    )
