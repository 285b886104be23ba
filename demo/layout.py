"""The widgets of the demo page."""

from pathlib import Path
from typing import Any

from demo.clicks import CUT_OUT, MODES, Marks
from demo.commands import COLORS
from demo.downloads import OVERLAY, SUPERPIXELS
from demo.videos import MAX_FRAMES
from lib.cli import REPO_ROOT
from lib.cli.entry_point import with_commands

RGB, DEPTH, FLOW = INPUTS = ("RGB", "RGB + depth", "RGB + flow")
HOLES_LABEL = "A depth of 0 is a missing measurement"  # of the checkbox that sets `extra_missing`
CAT, *CLIP = [str(REPO_ROOT / "demo" / name) for name in ("cat.jpg", "clip/00000.jpg", "clip/00001.jpg")]
HORSE = str(REPO_ROOT / "demo/horse.mp4")
EXAMPLES = {  # The image, the second file, the input and the video.
    "Cat": [CAT, None, RGB, None],
    "Moving gravel": [*CLIP, FLOW, None],
    "Camouflaged horse (video)": [None, None, RGB, HORSE],
}

# `events.js` only maps clicks correctly if the visualization is not enlarged beyond its 1000 pixels.
STYLE = """
.result img { max-width: 1000px; max-height: clamp(360px, 100vh - 245px, 1000px); }
.column:has(> .row #frame) .result img { max-height: clamp(300px, 100vh - 320px, 1000px); }
.result img { margin: auto; }
#objects { flex-wrap: nowrap; gap: 4px; align-items: stretch; }
#objects input { padding-right: 24px; text-overflow: ellipsis; }
.gradio-container { --block-info-text-color: var(--body-text-color); }
button.primary { color: black; }
.row:has(#frame) > button { min-width: min-content !important; }
#progress progress { width: 100%; }
.result img { touch-action: pinch-zoom; user-select: none; }
.trail { position: fixed; inset: 0; width: 100%; height: 100%; z-index: 1000; pointer-events: none; }
.trail { fill: none; stroke: white; stroke-width: 3; filter: drop-shadow(0 0 1px black); }
#notice { position: fixed; inset: 0 0 auto; z-index: 2000; padding: 14px; text-align: center; }
#notice { color: black; background: #ffd466; }
#banner { position: fixed; inset: 0 0 auto; z-index: 1999; padding: 0; pointer-events: none; }
#banner .html-container { padding: 0; }
#banner p { margin: 0; padding: 10px; text-align: center; overflow-wrap: anywhere; color: black; }
#banner .failure { background: #ffb3ad; }
#banner .success { background: #b5ecc0; animation: 1s 8s forwards vanish; }
@keyframes vanish { to { opacity: 0; } }
.gradio-container :is(.min_value, .max_value) { color: var(--body-text-color); }
.result img, .source img { cursor: crosshair; }
.upload .icon-wrap { display: none; }
.upload td.download { width: 5.5em; min-width: 0; }
.upload .wrap { font-size: 13px; }
.warning textarea { font-size: 13px; background: rgb(255 170 0 / 20%); }
.command textarea { font-family: monospace; font-size: 12px; }
"""

_OVERLAYS = [("Boundaries", "boundaries"), ("Mean colors", "mean_colors"), ("Label colors", "label_colors")]
_TITLE = """## Superpixels and interactive segmentation
Click an object to select it, or drag to paint superpixels. The right button or Shift removes an area. \
**N** starts a new object, **Z** undoes, and **Y** redoes. Zoom in on small objects. A focus click gives an \
area more superpixels. Changed settings apply to the next stroke, and to the clicks of the next object."""
_VIDEO_TITLE = """## Superpixels and interactive segmentation
Press **Find moving objects**, or click or paint an object, and press **Propagate**. Choose an object to \
correct it in any frame, to **Delete** it, or to **Merge** it. The right button or Shift removes an area. \
**N** starts a new object, **Z** undoes, **Y** redoes, and the **arrow keys** change the frame."""
_NAME_INFO = '"cat 1" and "cat 2" share a category.'
_COMMAND_INFO = "Run it in the unpacked download, with the video in that folder."
_TRAINING = """Label every object in an image, because training treats the rest as background. \
Save the images with their masks, labelme or COCO files in a folder `data`, and adapt the model:

`python train_base_model.py --data_root data --out_dir log_data`

To use the adapted model here, upload `log_data/best_model.pth` under *Model and settings*."""
_TRAINING_WITH_FLOW = """First write the frames of your video to `videos/images/clip`:

`python extract_frames.py clip.mp4`

Label every object in about ten frames, and save their masks in `videos/masks/clip`. Then fine-tune the model:

`python train_optflow_composite_model.py --data_root videos --flow --out_dir log_videos`

Masks that you click here follow the superpixels of the model, so they flatter its scores. \
To use the new model here, upload `log_videos/best_model.pth` under *Model and settings*."""


def describe_training(channels: str) -> str:
    """Return the text on how to train a model for one of the `INPUTS`."""
    return with_commands(_TRAINING_WITH_FLOW if channels == FLOW else _TRAINING)


class Widgets:
    """Create all widgets, inside a `gradio.Blocks`.

    `gr` is the Gradio module. The page starts with `video`, or else with the first example.
    """

    def __init__(self, gr: Any, video: Path | None, max_frame_megapixels: float) -> None:
        self.max_frame_megapixels, self._update = max_frame_megapixels, gr.update
        first_video = None if video is None else str(video.absolute())
        gr.set_static_paths([CAT, *CLIP, HORSE, *filter(None, [first_video])])  # These are not copied.
        self.revision = gr.Textbox(visible="hidden", container=False)  # A new value redraws the result.
        # `unsaved.js` compares the fingerprint of the current objects with those of the loaded work and of
        # the download, which `Page._show_download` describes.
        self.work = gr.Textbox(visible="hidden", container=False, max_lines=1, elem_id="work")
        self.loaded = gr.Textbox(visible="hidden", container=False, max_lines=1, elem_id="loaded")
        self.offered = gr.Textbox(visible="hidden", container=False, max_lines=1, elem_id="offered")
        self.timer = gr.Timer(1, active=False)  # It asks for the progress of a propagation.
        # `events.js` finds widgets by their IDs. It fills in `event`, and presses `mark` to send a click.
        self.event = gr.JSON(visible=False)
        self.mark = gr.Button(visible="hidden", elem_id="mark")
        self.reopened = gr.JSON(visible=False, elem_id="reopened")  # A new value restores the `files`.
        self.banner = gr.HTML(padding=False, elem_id="banner")  # It stays at the top of the window.
        self.title = gr.Markdown(_TITLE)
        with gr.Row():
            with gr.Column(scale=1, min_width=250):
                self._add_inputs(gr, first_video)
            with gr.Column(scale=3, min_width=300):
                self._add_canvas(gr)
            with gr.Column(scale=1, min_width=250):
                self._add_outputs(gr)
        self.files = [self.image, self.video, self.second, self.channels]
        self.uploads = self.image, self.video, self.second, self.weights
        # The download of an image depends on these, and on its format.
        self.numbers = [self.count, self.level, self.compactness, self.n_iter, self.width]
        self.choices = [*self.files, self.has_holes, self.weights, self.overlay, self.color]
        self.for_images = [self.second, self.channels, self.has_holes, self.kind, self.style, self.advice]
        self.for_videos = [self.timeline, self.keyframes, self.player]

    def choose_layout(self, video: dict | None) -> dict[Any, Any]:
        """Return the changes that show the widgets for a video, or those for an image."""
        changes = {widget: self._update(visible=video is None) for widget in self.for_images}
        changes[self.clear] = "Clear" if video is None else "Clear all frames"
        changes[self.command] = self._update(info="" if video is None else _COMMAND_INFO)
        if video is not None:  # Its widgets appear when there is something to show.
            return changes | {self.title: _VIDEO_TITLE}
        return (
            changes
            | {widget: self._update(visible=False) for widget in self.for_videos}
            | {self.title: _TITLE}
        )

    def _add_inputs(self, gr: Any, video: str | None) -> None:
        self.image = gr.Image(None if video else CAT, label="Image", height=190, elem_classes="source")
        label = f"Video (max. {MAX_FRAMES} frames, {self.max_frame_megapixels:g} MP)"
        self.video = gr.File(video, label=label, height=110, elem_classes="upload", elem_id="video")
        self.player = gr.Video(
            label="Overlay",
            interactive=False,
            autoplay=True,
            buttons=[],
            visible=False,
            height=140,
            elem_id="player",
        )
        self.count = gr.Slider(
            10, 2000, 200, step=10, label="Superpixels", info="Sets the brush size.", elem_id="count"
        )
        examples = gr.Column()  # They need the widgets that follow.
        self.second = gr.File(
            label="Depth map or next frame (optional)", height=110, elem_classes="upload", elem_id="second"
        )
        self.channels = gr.Radio(INPUTS, value=RGB, label="Input", info="Switch to compare with RGB alone.")
        self.has_holes = gr.Checkbox(False, label=HOLES_LABEL)
        with examples:
            fields = [self.image, self.second, self.channels, self.video]
            gr.Examples(list(EXAMPLES.values()), fields, example_labels=list(EXAMPLES), elem_id="examples")
        with gr.Accordion("Model and settings", open=False):
            self.compactness = gr.Slider(
                0.2, 5, 1, step=0.1, label="Compactness, 1 as trained", elem_id="compactness"
            )
            self.n_iter = gr.Slider(0, 20, 0, step=1, label="Iterations, 0 as trained", elem_id="n_iter")
            self.weights = gr.File(
                label="Your own checkpoint (.pth, .safetensors)",
                height=110,
                elem_classes="upload",
                elem_id="weights",
            )

    def _add_canvas(self, gr: Any) -> None:
        self.mode = gr.Radio(MODES, value=CUT_OUT, label="Click mode", container=False, elem_id="set_mode")
        with gr.Row():
            self.new_object = gr.Button("New object", size="md", min_width=120, elem_id="new_object")
            self.undo = gr.Button("Undo", size="md", scale=0, min_width=70, elem_id="undo")
            self.redo = gr.Button("Redo", size="md", scale=0, min_width=70, elem_id="redo")
            self.clear = gr.Button("Clear", size="md", min_width=120, elem_id="clear")
            self.zoom_out = gr.Button("Zoom out", size="md", min_width=120, elem_id="zoom_out")
        # Without buttons and a label, nothing lies over the image that could take a click.
        self.picture = gr.Image(show_label=False, interactive=False, buttons=[], elem_classes="result")
        with gr.Row(visible=False, equal_height=True) as self.timeline:
            self.frame = gr.Slider(0, 1, 0, step=1, label="Frame", buttons=[], scale=4, elem_id="frame")
            self.propagate = gr.Button("Propagate", variant="primary", min_width=120)
            self.find = gr.Button("Find moving objects", min_width=120)
            self.load = gr.UploadButton("Load saved work", file_types=[".zip"], min_width=120, elem_id="load")
            self.cancel = gr.Button("Cancel", variant="stop", min_width=120, visible=False)

    def _add_outputs(self, gr: Any) -> None:
        name = Marks().name
        self.current = gr.Dropdown([name], value=name, label="Object", filterable=False, elem_id="choose")
        self.name = gr.Textbox(name, label="Name", info=_NAME_INFO, max_lines=1, elem_id="rename")
        with gr.Row(elem_id="objects"):
            self.delete = gr.Button("Delete", size="sm", scale=0, min_width=56, elem_id="delete")
            self.merge = gr.Button("Merge into", size="sm", scale=0, min_width=64, elem_id="merge")
            self.target = gr.Dropdown(
                [], label="Object to merge into", container=False, filterable=False, min_width=110
            )
        self.kind = gr.Dropdown(
            list(SUPERPIXELS), value=OVERLAY, label="File to download", filterable=False, elem_id="kind"
        )
        self.keyframes = gr.Radio([], label="Annotated frames", visible=False, elem_id="keyframes")
        self.progress = gr.HTML(visible=False, elem_id="progress")
        self.download = gr.DownloadButton(
            "Download", variant="primary", size="md", interactive=False, elem_classes="download"
        )
        self.text = gr.Textbox(label="Result", interactive=False, elem_id="result")
        self.warning = gr.Textbox(label="Warning", interactive=False, visible=False, elem_classes="warning")
        self.command = gr.Textbox(
            label="Equivalent command",
            buttons=["copy"],
            max_lines=4,
            interactive=False,
            elem_classes="command",
        )
        with gr.Accordion("Superpixel overlay", open=False) as self.style:
            self.level = gr.Slider(1, 200, 200, step=1, label="Merge down to", elem_id="level")
            self.overlay = gr.Radio(_OVERLAYS, value="boundaries", label="Style")
            self.color = gr.Radio(COLORS, value=COLORS[0], label="Boundary color")
            self.width = gr.Slider(0, 10, 0, step=1, label="Boundary width, 0 for automatic", elem_id="width")
        with gr.Accordion("Train on your objects", open=False) as self.advice:
            self.training = gr.Markdown(describe_training(RGB))
