"""Serve a page that cuts photos into superpixels, and objects out of them by a few clicks."""

import logging
import os
import re
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from pathlib import Path
from shlex import quote
from typing import Any

import lib
from demo_clicks import (
    CLICKS,
    CUT_OUT,
    FOCUS,
    OBJECTS,
    Click,
    cut_out,
    draw_objects,
    scale,
    show,
    write_objects,
)
from lib import cli
from lib.cli.types import port_int, positive_float
from lib.runtime.errors import InputError, need
from lib.runtime.notices import RESULT
from lib.runtime.signals import stop_flag

CAT, *CLIP = [str(cli.REPO_ROOT / "demo" / name) for name in ("cat.jpg", "clip/00000.jpg", "clip/00001.jpg")]
EXAMPLES = [[CAT, None, "Base"], [*CLIP, "Composite, two frames"]]  # image, second file, model
STYLES = [("Borders", "boundaries"), ("Mean colours", "mean_colors"), ("Label colours", "label_colors")]
COLORS = ["yellow", "red", "lime", "cyan", "magenta", "white", "black"]
ANNOTATIONS = {"coco.json": "coco", "labelme.json": "labelme", "cvat.zip": "cvat"}  # files and their formats
DOWNLOADS = ["overlay.png", "labels.npy", "outlines.geojson", "outlines.svg", *ANNOTATIONS]
TRAINING = "python train_base_model.py --data_root photos --recipe finetune --out_dir log_photos"

# Gradio reads these when it is imported. Without them, it asks huggingface.co and its makers at each
# start, and sends its requests to this page through a proxy if one is set.
OFFLINE = {"HF_HUB_OFFLINE": "1", "GRADIO_ANALYTICS_ENABLED": "False", "no_proxy": "*"}
# The result is as wide as the page allows, but not higher than a screen.
STYLE = ".result img { max-height: 700px; }"
KEPT_PIXELS = 25_000_000  # of the photos whose superpixels stay in memory, for all visitors together
# What the browser of a visitor may load: files of this page, and what these contain.
OWN_FILES = b"default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:"


def segment(
    first: str | None,
    second: str | None,
    weights: str,
    n_spixels: int,
    compactness: float,
    n_iter: int,
    points: Sequence[tuple[int, int]],
    *,
    device: Any,
    folder: Path,
) -> tuple[Any, str]:
    """Return the superpixels of an image in `folder`, and the start of the command that makes them.

    More lie on the objects at `points`, (x, y).
    """

    def typed(file: str) -> str:
        """Return a path as typed in the root of the repository, where visitors have their uploads."""
        if str(folder) not in file:
            return quote(os.path.relpath(file, cli.REPO_ROOT))
        is_taken = file == second and Path(file).name == Path(str(first)).name
        name = f"second/{Path(file).name}" if is_taken else Path(file).name
        return quote(f"./{name}" if name.startswith("-") else name)

    if first is None:
        raise InputError("Drop an image above.")
    segmenter = lib.Segmenter.from_checkpoint(
        weights, device=device, pos_scale_dist=compactness, n_iter=n_iter
    )
    image_rgb, extra = lib.ImageReader().read_masked(Path(first)), None  # masked where it has no data
    name = segmenter.scales.extra_name
    line = f"python inference_base_model.py --base_model_weights {typed(weights)} --image {typed(first)}"
    if segmenter.model.n_extra_channels > 0:
        if second is None:
            needed = f"extra channels, {name}: drop their file" if name else "motion: drop the next frame"
            raise InputError(f"This model reads {needed} too.")
        line = f"python inference_optflow_composite_model.py --comp_model_weights {typed(weights)} "
        if name:
            missing = segmenter.scales.extra_missing
            extra = lib.ChannelFiles(Path(first), [Path(second)], missing=missing).read(image_rgb.shape[:2])
            line += f"--image {typed(first)} --extra {typed(second)}"
        else:
            extra = lib.flow_between_files([Path(first), Path(second)], 0).read(image_rgb.shape[:2])
            frames = [f"frames/{number}{Path(first).suffix}" for number in range(2)]
            copies = f"mkdir -p frames && cp {typed(first)} {frames[0]} && cp {typed(second)} {frames[1]}\n"
            line = f"{copies}{line}--image {frames[0]} --optflow_data auto"
    line += f" --pos_scale_dist {compactness:g} --niter {n_iter}"
    if points:
        line += " --focus " + " ".join(f"{x},{y}" for x, y in points)
    focus = [(y, x) for x, y in points] or None
    return segmenter(image_rgb, n_spixels, extra=extra, focus=focus), line


def write(
    regions: Any, name: str, overlay: str, color: str, width: int, ending: str, *, folder: Path
) -> tuple[Any, Path]:
    """Return the overlay, a PIL image, and a file to download, which is written."""
    from PIL import Image, ImageColor

    result = Path(tempfile.mkdtemp(dir=folder))
    field = "annotations" if ending in ANNOTATIONS else ending.partition(".")[0]
    files = {"overlay": result / "overlay.png", field: result / f"{Path(name).stem}_{ending}"}
    rgb: Any = ImageColor.getrgb(color)
    style = lib.OutputStyle(overlay, rgb, width or None, 0, ANNOTATIONS.get(ending))
    lib.write_outputs(regions, lib.OutputFiles(**files), style=style, image=result / name)
    with Image.open(files["overlay"]) as picture:
        picture.load()
    if field != "overlay":
        files["overlay"].unlink()
    return picture, files[field]


def load_own_files_alone(app: Any) -> Any:
    """Wrap an ASGI app so that the browser of a visitor loads nothing from elsewhere, such as fonts."""

    async def answer(scope: dict, receive: Any, send: Any) -> None:
        async def send_with_policy(message: dict) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], (b"content-security-policy", OWN_FILES)]
            await send(message)

        await app(scope, receive, send_with_policy)

    return answer


def read_field(field: Any, value: Any, highest: float | None = None) -> Any:
    """Return the value of a field if it allows that; `highest` replaces the end of a slider."""
    if not hasattr(field, "maximum"):
        return field.preprocess(value)
    highest = highest or field.maximum
    if value is None or not field.minimum <= value <= highest:
        given = "nothing" if value is None else f"{value:g}"
        raise InputError(f"{field.label}: expected {field.minimum:g} to {highest:g}, got {given}")
    return round(value) if field.step >= 1 else value


def lay_out(gr: Any, models: Sequence[str], n_trained_iter: int) -> tuple[list[Any], ...]:
    """Put the fields on the page; return uploads, settings, choices of what is drawn, and results."""
    gr.Markdown("# Superpixels\nDrop a photo, or click an example. A click on an object cuts it out.")
    with gr.Row():
        with gr.Column(scale=2, min_width=300):
            image = gr.Image(CAT, label="Image", height=260)
            count = gr.Slider(10, 2000, 200, step=10, label="Superpixels")
            with gr.Accordion("Model and settings", open=False):
                model = gr.Radio(models, value="Base", label="Model")
                second_file = gr.File(
                    label="For a composite model: the next frame, or extra channels such as depth"
                )
                own_weights = gr.File(label="Own weight file, in place of the model: .pth, .safetensors")
                compactness = gr.Slider(0.2, 5, 1, step=0.1, label="Compactness, 1 as trained")
                n_iter = gr.Slider(1, 20, n_trained_iter, step=1, label="Iterations")
            gr.Examples(EXAMPLES, [image, second_file, model], example_labels=["Cat", "Moving gravel"])
        with gr.Column(scale=5, min_width=300):
            with gr.Row():
                action = gr.Radio(CLICKS, value=CUT_OUT, label="A click means")
                name = gr.Dropdown(
                    ["object"],
                    value="object",
                    label="Object: type a name for each, such as cat 1, cat 2",
                    allow_custom_value=True,
                )
                undo = gr.Button("Take back the last click", size="sm")
            options = {"interactive": False, "buttons": ["fullscreen"], "elem_classes": "result"}
            picture = gr.Image(label="Superpixels", **options)
            text = gr.Textbox(label="Result")
            level = gr.Slider(1, 200, 200, step=1, label="Level: merge down to")
            with gr.Accordion("Overlay", open=False):
                overlay = gr.Radio(STYLES, value="boundaries", label="Style")
                color = gr.Radio(COLORS, value="yellow", label="Border colour")
                width = gr.Slider(0, 10, 0, step=1, label="Border width, 0 for automatic")
            kind = gr.Dropdown([*DOWNLOADS, *OBJECTS], label="File to download")
            download = gr.DownloadButton("Download", interactive=False)
            command = gr.Textbox(label="The same as a command", buttons=["copy"])
    uploads, settings = [image, second_file, own_weights], [model, count, compactness, n_iter]
    results = [picture, text, level, download, command]
    return uploads, settings, [overlay, color, width, kind], results, [action, name, undo]


def build_app(args: Namespace, folder: Path) -> Any:
    """Return the page, a `gradio.Blocks`; uploads and results stay in `folder` for an hour."""
    os.environ |= {**OFFLINE, "GRADIO_TEMP_DIR": str(folder)}
    gr: Any = need("gradio", "the page needs Gradio: pip install -r requirements-demo.txt")
    device = lib.resolve_device(args.device)
    weights = {"Base": args.base_model_weights, "Composite, two frames": args.comp_model_weights}
    n_trained_iter = [lib.Segmenter.from_checkpoint(path).n_iter for path in weights.values()]

    recent: dict[str, tuple[Any, str]] = {}  # superpixels that were made last, and their commands

    def segment_once(*wanted: Any) -> tuple[Any, str]:
        """Return the result of `segment`, from memory where it is among the last ones."""
        key = repr(wanted)
        known = recent.pop(key) if key in recent else None
        recent[key] = known or segment(*wanted, device=device, folder=folder)
        while len(recent) > 1 and sum(each.labels.size for each, _ in recent.values()) > KEPT_PIXELS:
            del recent[next(iter(recent))]
        return recent[key]

    def mark(upload: dict, marks: tuple, action: str, name: str, kind: str, place: gr.SelectData) -> tuple:
        """Add a click on a photo; `marks` has the file of the photo, and the clicks on it."""
        file, clicks = marks
        if file != upload["path"]:
            clicks = []
        factor, step = 1, 1
        if "result" in place.target.elem_classes:
            factor, step = scale(lib.read_image_shape(Path(upload["path"])))
        x, y = (each * step // factor for each in place.index)
        name = (name or "").strip() or "object"
        clicks = [*clicks, Click(x, y, action, name)]
        if action != FOCUS and kind not in OBJECTS:
            kind = next(iter(OBJECTS))
        names = dict.fromkeys([click.name for click in clicks if click.kind == CUT_OUT] + [name])
        return (upload["path"], clicks), gr.Dropdown(list(names), value=name), kind

    def take_back(marks: tuple) -> tuple:
        return marks[0], marks[1][:-1]

    def update(values: dict) -> Iterator[dict]:
        """Show a result, or why there is none; a change of `settings` needs a new segmentation."""
        no_file = gr.DownloadButton("Download", value=None, interactive=False)
        try:
            first, second, own = (values[each] and values[each]["path"] for each in uploads)
            model, count, compactness, n_iter = (read_field(each, values[each]) for each in settings)
            style, color, width, kind = (read_field(each, values[each]) for each in drawing)
            file, clicks = values[marks]
            clicks = clicks if file == first else []
            focus = [(click.x, click.y) for click in clicks if click.kind == FOCUS]
            wanted = [first, second, str(own or weights[model]), count, compactness, n_iter, focus]
            if wanted == values[shown]:
                # The slider may still have its place from before its end moved.
                n_spixels = read_field(level, values[level] and min(values[level], count), count)
            else:  # the old result goes first
                yield {shown: None, picture: None, download: no_file, command: None, text: "Segmenting"}
                n_spixels = count
            regions, line = segment_once(*wanted)
            if wanted != values[shown]:
                yield {shown: wanted, level: gr.Slider(maximum=count, value=count)}
            objects, names = cut_out(regions, clicks)
            photo, shows_objects = Path(first).name, bool(names) and clicks[-1].kind != FOCUS
            counts = f"--nspix {count}"
            if n_spixels < count:
                regions, counts = regions.at(n_spixels), f"--levels {n_spixels} {count}"
            line += f" {counts} --overlay {style} --out overlay.png --save_labels labels.h5"
            if not shows_objects or kind not in OBJECTS:
                drawn = "overlay.png" if kind in OBJECTS else kind
                overlay, file = write(regions, photo, style, color, width, drawn, folder=folder)
            if names and kind in OBJECTS:
                file = write_objects(regions, objects, names, photo, kind, folder=folder)
                line = f"# with {photo} and {file.name} in a folder named photos\n{TRAINING}"
            if shows_objects:
                overlay = draw_objects(regions, objects)
            notes = [
                f"{regions.n_measured} superpixels",
                *([f"{len(focus)} in focus"] if focus else []),
                *names,
            ]
            result = show(overlay, objects.shape, clicks, folder=folder)
            app.upload_file_set.add(str(result))  # of files that Gradio deletes in time
            yield {
                picture: result,
                text: ", ".join(notes),
                download: gr.DownloadButton(f"Download {file.name}", value=file, interactive=True),
                command: line,
            }
        except (InputError, MemoryError, RuntimeError) as error:  # PyTorch lacks memory with a RuntimeError
            reason = re.sub(r"^`(\w+)` ", r"\1: ", str(error))  # a setting, and what is wrong with it
            yield {text: re.sub(rf"{re.escape(str(folder))}/\w+/|`", "", reason), download: no_file}

    gr.set_static_paths([CAT, *CLIP])  # served without copies
    with gr.Blocks(title="Superpixels", delete_cache=(600, 3600)) as app:
        uploads, settings, drawing, results, clicking = lay_out(gr, list(weights), n_trained_iter[0])
        picture, text, level, download, command = results
        action, name, undo = clicking
        shown = gr.State(time_to_live=3600)  # the settings of the superpixels on the page
        marks = gr.State((None, []), time_to_live=3600)
        clicks = [each.select for each in (uploads[0], picture)]
        options = {"preprocess": False, "show_progress": "hidden"}
        gr.on(
            clicks,
            mark,
            [uploads[0], marks, action, name, drawing[-1]],
            [marks, name, drawing[-1]],
            **options,
        )
        changes = [each.change for each in [*uploads, *settings, marks]]
        changes += [each.input for each in [level, *drawing]]
        inputs = {shown, marks, level, *uploads, *settings, *drawing}
        # Gradio would open images itself, and show no reason if that fails.
        options = {"preprocess": False, "trigger_mode": "always_last"}
        gr.on([app.load, *changes], update, inputs, [shown, *results], **options)
        undo.click(take_back, marks, marks, show_progress="hidden")
    return app


def build_parser() -> cli.Parser:
    parser = cli.Parser(__doc__)
    cli.add_shared(parser, "base_model_weights", "comp_model_weights", "device")
    parser.add_argument("--host", default="127.0.0.1", help="address; 0.0.0.0 opens the page to the network")
    parser.add_argument("--port", type=port_int, default=7860, help="port of the page on this machine")
    parser.add_argument("--max_megapixels", type=positive_float, default=50.0, help="largest image to accept")
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    args = build_parser().parse_args(argv)
    from PIL import Image

    from lib.files import tiff

    logging.getLogger("httpx").setLevel(logging.WARNING)  # Gradio tests its own server with it
    Image.MAX_IMAGE_PIXELS = int(args.max_megapixels * 5e5)  # Pillow refuses twice as many
    tiff.max_pixels = args.max_megapixels * 1e6
    if args.host not in ("127.0.0.1", "localhost", "::1"):
        logging.warning("--host %s: anyone on the network can open this page and upload images", args.host)
    with tempfile.TemporaryDirectory(prefix="superpixels_page_", ignore_cleanup_errors=True) as folder:
        app = build_app(args, Path(folder).resolve())
        from starlette.middleware import Middleware  # comes with Gradio

        serving = {"server_name": args.host, "server_port": args.port, "share": False, "css": STYLE}
        options = {"max_file_size": int(args.max_megapixels * 9e6), "prevent_thread_lock": True}
        guard = {"middleware": [Middleware(load_own_files_alone)]}
        try:
            _, address, _ = app.launch(**serving, **options, app_kwargs=guard, quiet=True)
        except OSError as error:  # Gradio's message names Gradio's options
            raise InputError(f"--host {args.host} --port {args.port} is taken or may not be used") from error
        logging.log(RESULT, "page at %s, Ctrl-C stops it", address)
        while True:
            stop_flag.raise_if_set()
            time.sleep(0.1)


if __name__ == "__main__":
    cli.run(main)
