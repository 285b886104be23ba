"""Make the figures of the README and of docs/. The images are credited in benchmarks/README.md.

python -m docs.make_pictures --davis_root DAVIS2016
"""

import argparse
import csv
import re
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from matplotlib import colormaps
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator
from PIL import Image
from scipy.ndimage import gaussian_filter
from skimage.color import gray2rgb
from skimage.data import astronaut, coffee, gravel, rocket, stereo_motorcycle
from skimage.draw import ellipse
from skimage.transform import resize

import classify_superpixels
import inference_base_model
import propagate_masks
import segment
import train_base_model
from benchmarks.baselines import VIDEO_SLIC
from benchmarks.benchmark_extra_channels import Sample, read_frame, read_gray
from benchmarks.control import Control
from demo import make_cells
from lib.cli.options import REPO_ROOT
from lib.cli.types import existing_dir
from lib.datasets.base import SegmentedImage
from lib.datasets.davis import find_davis
from lib.evaluation.methods import Setting
from lib.files.images import read_image, resize_image
from lib.files.videos import open_video
from lib.metrics import score_label_maps
from lib.outputs.drawing import draw_boundaries, draw_flow, draw_names
from lib.outputs.plots import save_figure
from lib.runtime.defaults import (
    DEFAULT_BASE_WEIGHTS,
    DEFAULT_COMPOSITE_WEIGHTS,
    DEFAULT_MODEL,
    SHIPPED_WEIGHTS,
)
from lib.segmentation.segmenter import Segmenter
from lib.training.curves import draw_training
from lib.training.motion_targets import N_MOTION_FEATURES
from lib.training.run_folder import read_log

DOCS_DIR = Path(__file__).parent
DEMO_DIR = REPO_ROOT / "demo"
HORSE_VIDEO = DEMO_DIR / "horse.mp4"
DAVIS_SCORES = REPO_ROOT / "benchmarks/results/davis.csv"
TRAINING_LOGS = REPO_ROOT / "benchmarks/results/training"
CONTROL_WEIGHTS = REPO_ROOT / "benchmarks/control.pth"

GAP = 6  # pixels between two panels
PANEL_SHAPE = 264, 440
MAX_BYTES = 290_000  # of a JPEG file
ANIMATED_SHAPE, MAX_ANIMATION_BYTES = (198, 352), 2_000_000
FRAME_MS = 83  # DAVIS then plays at half of its 24 frames per second.
OBJECT_COLOR, ERROR_COLOR = (40, 140, 255), (255, 45, 30)
OUR_COLOR = "#d55e00"  # in plots

N_SPIXELS = 50  # in comparisons; with few superpixels, every leak is visible
N_FEW_SPIXELS = 10
FLOW_QUANTILE = 0.9  # The teaser shows a frame that gains much from flow, as its caption says.
# Each center has a motion (dy, dx), in pixels per frame.
MOVING_ELLIPSES = {(95, 165): (0, 2), (105, 270): (2, 0), (165, 255): (0, -2), (170, 160): (-2, 0)}
ELLIPSE_RADII = 48, 72
DETAIL_SIZE = 1.3  # relative to the bounding box of the object
TRACKED_FRAMES, TRACKING_OPTIONS = (0, 14, 28), "--flow --temporal --nspix 20 --overlay label_colors"
# One of the two middle videos of DAVIS 2016 val, by the J of all moving objects in
# benchmarks/results/propagation.csv.
MEDIAN_VIDEO, N_SUPERVOXELS = "libby", 20
HANDLEBAR = slice(65, 245), slice(315, 615)  # rows and columns of the motorcycle image
MIN_MOTORCYCLE_DISPARITY = 40  # pixels; separates the motorcycle from the shelves within HANDLEBAR
COMPACTNESS_OPTIONS = {"pos_scale": (2, 30), "pos_scale_dist": (0.25, 4), "merge_pos_scale": (0, 4)}
FACE = slice(20, 240), slice(100, 340)  # rows and columns of the demo image


def make_comparisons(davis_root: Path) -> None:
    """Make `teaser.jpg`, with a row each for RGB, flow and depth."""
    _save(_joined([draw_rgb_row(), draw_flow_row(davis_root), draw_depth_row()], axis=0), "teaser.jpg")


def make_rims() -> None:
    """Make `rims.jpg`: the superpixels of blurred ellipses, without and with dissolving rims."""
    rng, image = np.random.default_rng(0), np.full((*PANEL_SHAPE, 3), 35.0)
    for row, col in np.ndindex(3, 5):
        radii = rng.uniform(22, 36, 2)
        image[ellipse(44 + 88 * row, 44 + 88 * col, *radii)] = rng.uniform(110, 240, 3)
    image = gaussian_filter(image, (1.5, 1.5, 0)) + rng.normal(0, 1.5, image.shape)
    image_rgb = image.astype(np.uint8)
    segmenter, n_spixels, panels = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS), 250, {}
    with mock.patch("lib.pipeline.oversegmentation.clustering.dissolve_rims", lambda graph, *_: graph):
        panels["With rims"] = _with_boundaries(image_rgb, segmenter(image_rgb, n_spixels).labels)
    panels["Rims dissolved"] = _with_boundaries(image_rgb, segmenter(image_rgb, n_spixels).labels)
    _save(_named_row(panels), "rims.jpg")


def make_adaptation() -> None:
    """Make `adaptation.jpg`: a generated image before and after adapting, which takes three minutes."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        make_cells.main(Path("cells"))
        train_base_model.main(["--data_root=cells/annotated", "--recipe=adapt"])
        classify_superpixels.main(
            ["cells/others", "--data_root=cells/annotated", "--weights=log/best_model.pth"]
        )
        image_rgb, panels = read_image(Path("cells/others/00.jpg")), {}
        for name, weights in {"Default model": DEFAULT_MODEL, "Adapted model": "log/best_model.pth"}.items():
            labels = Segmenter.from_checkpoint(weights)(image_rgb, N_SPIXELS).labels
            panels[name] = draw_boundaries(image_rgb, labels, color=(40, 20, 90), width=1)
        panels["Predicted mask"] = read_image(Path("classes/overlays/00.png"))
    _save(_named_row(panels), "adaptation.jpg")


def draw_rgb_row() -> np.ndarray:
    """Draw an image, and the superpixels of SLIC and of the default model in their mean colors."""
    image_rgb = coffee()[10:370]
    ours = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS)(image_rgb, N_SPIXELS).labels
    panels = {"Image": image_rgb}
    for name, labels in (("SLIC", _slic(image_rgb, N_SPIXELS)), ("Ours", ours)):
        colors = np.stack([_mean_per_pixel(labels, image_rgb[..., idx]) for idx in range(3)], axis=-1)
        panels[name] = _with_boundaries(colors.astype(np.uint8), labels)
    return _named_row(panels)


def find_frame(baseline: str, n_spixels: int, quantile: float) -> tuple[str, str]:
    """Return the video and the frame of the DAVIS results at a quantile of the gain of `fast_flow`."""
    with DAVIS_SCORES.open(encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if int(row["requested"]) == n_spixels]
    before, after = (
        {
            (row["scene"], row["frame"]): float(row["mean_iou_foreground"])
            for row in rows
            if row["method"] == name
        }
        for name in (baseline, DEFAULT_COMPOSITE_WEIGHTS.name)
    )
    frames = sorted(before, key=lambda frame: after[frame] - before[frame])
    return frames[int(quantile * (len(frames) - 1))]


def read_davis_frame(davis_root: Path, video: str, name: str) -> Sample:
    """Read a frame of DAVIS 2016 with its flow, its neighbors and its binary mask."""
    files = sorted(find_davis(davis_root).glob(f"JPEGImages/480p/{video}/*.jpg"))
    is_object = read_gray(find_davis(davis_root) / f"Annotations/480p/{video}/{name}.png") > 0
    return read_frame(video, files, int(name), is_object)


def make_embedding() -> None:
    """Make `embedding.jpg`: overlapping, camouflaged ellipses, their embedding and their superpixels."""
    texture, (height, width) = gray2rgb(gravel()), PANEL_SHAPE
    frames = np.stack(3 * [texture[:height, :width]])
    for time, frame in enumerate(frames, start=-1):
        for idx, (center, (dy, dx)) in enumerate(MOVING_ELLIPSES.items()):
            rows, cols = ellipse(*center, *ELLIPSE_RADII, rotation=idx)
            frame[rows + time * dy, cols + time * dx] = np.rot90(texture[::-1], idx)[rows, cols]
    previous, frame, following = frames
    segmenter, neighbors = Segmenter.from_checkpoint(DEFAULT_COMPOSITE_WEIGHTS), (previous, following)
    labels = segmenter(frame, N_FEW_SPIXELS, neighbors=neighbors).labels
    embedding = segmenter.encode(segmenter.prepare(frame, neighbors=neighbors), N_FEW_SPIXELS).embedding
    embedding = resize(embedding[0].movedim(0, -1).numpy(), PANEL_SHAPE)
    affinity, motion = np.split(embedding, [-N_MOTION_FEATURES], axis=2)
    distance = np.linalg.norm(affinity - np.median(affinity, axis=(0, 1)), axis=2)
    panels = {
        "Channels 1 and 2: distance from the background": colormaps["gray_r"](distance, bytes=True)[..., :3],
        "Channels 3 and 4: direction of motion": draw_flow(np.dstack([motion, -motion]))[:height, :width],
        f"{N_FEW_SPIXELS} superpixels": draw_boundaries(frame, labels, width=2),
    }
    _save(_named_row(panels), "embedding.jpg")


def draw_flow_row(davis_root: Path) -> np.ndarray:
    """Draw a chosen frame of DAVIS 2016, and the errors of the control and of the flow model."""
    sample = read_davis_frame(davis_root, *find_frame("control", N_FEW_SPIXELS, FLOW_QUANTILE))
    frame, flow, is_object = sample.image_rgb, sample.flow, sample.gt_labels
    control = Control.from_checkpoint(CONTROL_WEIGHTS)(frame, N_FEW_SPIXELS)
    guided = Segmenter.from_checkpoint(DEFAULT_COMPOSITE_WEIGHTS)(frame, N_FEW_SPIXELS, flow=flow)
    box = _frame_object(is_object)
    panels = {
        "DAVIS frame and optical flow (detail)": _with_inset(frame[box], draw_flow(flow.channels)[box]),
        "Control, RGB only (errors in red)": draw_errors(frame[box], control.labels[box], is_object[box]),
        "Ours, RGB + flow": draw_errors(frame[box], guided.labels[box], is_object[box]),
    }
    return _named_row(panels)


def draw_depth_row() -> np.ndarray:
    """Draw a detail of a Middlebury scene, and the errors on the motorcycle without and with depth."""
    image_rgb, _, disparity = stereo_motorcycle()
    disparity = np.ma.masked_invalid(disparity)
    segmenter = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS)
    rgb = segmenter(image_rgb, N_SPIXELS)
    guided = segmenter(image_rgb, N_SPIXELS, extra=disparity.filled(np.nan))
    detail, motorcycle = image_rgb[HANDLEBAR], disparity[HANDLEBAR] > MIN_MOTORCYCLE_DISPARITY
    depth_colors = colormaps["viridis"](disparity[HANDLEBAR] / disparity.max(), bytes=True)[..., :3]
    panels = {
        "Image and depth (detail)": _with_inset(detail, depth_colors),
        "Ours, RGB only (errors in red)": draw_errors(detail, rgb.labels[HANDLEBAR], motorcycle),
        "Ours, RGB + depth": draw_errors(detail, guided.labels[HANDLEBAR], motorcycle),
    }
    return _named_row(panels)


def draw_errors(image_rgb: np.ndarray, labels: np.ndarray, mask: np.ndarray) -> np.ndarray:
    """Draw the best segmentation of an object that the superpixels allow.

    Each superpixel takes the class of most of its pixels, as in ASA. Correct object pixels are blue, and all
    wrong pixels are red. Where `mask` is a masked array, pixels without ground truth stay gray.
    """
    is_known, is_object = ~np.ma.getmaskarray(mask), np.ma.filled(mask, False)
    is_selected = _mean_per_pixel(labels, is_object) > _mean_per_pixel(labels, is_known) / 2
    panel = np.repeat(0.5 * image_rgb.mean(axis=2, keepdims=True), 3, axis=2)
    is_wrong = is_known & (is_selected != is_object)
    for where, color in ((is_selected & is_object, OBJECT_COLOR), (is_wrong, ERROR_COLOR)):
        panel[where] = 0.6 * panel[where] + 0.7 * np.array(color)
    return _with_boundaries(panel.astype(np.uint8), labels)


def make_video() -> None:
    """Make `video.jpg`: frames of the overlay that the tracking command of videos.md writes."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        segment.main([str(HORSE_VIDEO), *TRACKING_OPTIONS.split(), "--out=overlay.mp4"])
        frames = list(open_video(Path("overlay.mp4")).read())
    _save(_named_row({f"Frame {idx}": frames[idx] for idx in TRACKED_FRAMES}), "video.jpg")


def make_animation(davis_root: Path) -> None:
    """Make `video.webp`: a DAVIS video next to the overlays of its supervoxels and its moving objects."""
    video = find_davis(davis_root.resolve()) / "JPEGImages/480p" / MEDIAN_VIDEO
    sources = {
        "Input": video,
        f"{N_SUPERVOXELS} supervoxels": Path("supervoxels.mp4"),
        "Moving objects, without annotation": Path("moving/overlay.mp4"),
    }
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        options = ["--flow", f"--supervoxels={N_SUPERVOXELS}", "--overlay=label_colors"]
        segment.main([str(video), *options, "--out=supervoxels.mp4"])
        propagate_masks.main([str(video), "--moving_objects", "--out_dir=moving"])
        rows = []
        for frames in zip(*(open_video(path).read() for path in sources.values()), strict=True):
            rows.append(_named_row(dict(zip(sources, frames, strict=True)), ANIMATED_SHAPE))
    save_animation(rows, DOCS_DIR / "video.webp")


def save_animation(frames: Sequence[np.ndarray], path: Path) -> None:
    """Save a looping WebP file, with the highest quality that fits into `MAX_ANIMATION_BYTES`."""
    first, *others = map(Image.fromarray, frames)
    for quality in range(80, 0, -10):
        first.save(path, save_all=True, append_images=others, duration=FRAME_MS, loop=0, quality=quality)
        if path.stat().st_size <= MAX_ANIMATION_BYTES:
            break


def make_curves() -> None:
    """Make `curves_scratch.png` and `curves_flow.png` from the stored logs of these training runs."""
    draw_training(read_log(TRAINING_LOGS / "scratch.jsonl"), DOCS_DIR / "curves_scratch.png", "asa")
    # The flow run is validated only once, so each panel of a score would show a single point.
    losses = [line for line in read_log(TRAINING_LOGS / "flow.jsonl") if "score" not in line]
    draw_training(losses, DOCS_DIR / "curves_flow.png", "mean_iou")


def make_accuracy_time() -> None:
    """Make `accuracy_time.png` from the table of `benchmarks.benchmark_methods` in results.md."""
    rows = read_table((DOCS_DIR / "results.md").read_text(encoding="utf-8"), "## Accuracy and time")
    n_spixels = next(int(row["superpixels"]) for row in rows if row["method"] == DEFAULT_MODEL)
    points = {}
    for row in rows:
        name = row["method"]
        if "--precision" in name:  # Its label would cover that of the same model in float32.
            continue
        if name in SHIPPED_WEIGHTS:
            name += " (ours)"
        elif abs(int(row["superpixels"]) / n_spixels - 1) > 0.05:  # ASA depends on the number
            name += f" ({row['superpixels']} superpixels)"
        points[name] = float(row["time / SLIC"]), float(row["ASA"])
    y_label = f"ASA on BSDS500, {n_spixels} superpixels"
    curve = [name for name in points if name.split()[0] == DEFAULT_MODEL]
    figure = plot_accuracy_time(points, highlighted=f"{DEFAULT_MODEL} (ours)", y_label=y_label, curve=curve)
    save_figure(figure, DOCS_DIR / "accuracy_time.png")


def plot_accuracy_time(
    points: Mapping[str, tuple[float, float]], *, highlighted: str, y_label: str, curve: Sequence[str] = ()
) -> Figure:
    """Plot a labeled point (time, accuracy) for each method on a logarithmic time axis.

    A line connects the points that `curve` names, which are settings of the `highlighted` method.
    """
    figure = Figure(figsize=(7.5, 4), layout="constrained")
    axes: Any = figure.add_subplot(xscale="log")
    if curve:
        axes.plot(*zip(*sorted(points[name] for name in curve), strict=True), color=OUR_COLOR, linewidth=2)
    for name, point in points.items():
        is_ours = name == highlighted or name in curve
        color = OUR_COLOR if is_ours else "0.25"
        size, weight = (13, "bold") if name == highlighted else (8, "normal")
        axes.plot(*point, "o", color=color, markersize=size)
        # Labels to the upper left avoid the rising curve, and the labels of close competitors.
        offset, alignment = ((8, 15), "right") if is_ours else ((0, -15), "center")
        if is_ours and point == max(points[each] for each in (highlighted, *curve)):
            offset, alignment = (-8, 15), "left"  # The curve is flat at its end.
        if not is_ours and point == min(points.values()):
            offset = 0, 15  # The two fastest methods are close.
        style = {"color": color, "weight": weight, "size": 12, "ha": alignment, "va": "center"}
        axes.annotate(name, point, offset, textcoords="offset points", **style)
    axes.margins(0.15)
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter("")
    axes.set_xlabel("CPU time relative to the untuned SLIC (log scale)", fontsize=12)
    axes.set_ylabel(y_label, fontsize=12)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(color="0.9")
    return figure


def read_table(page: str, heading: str) -> list[dict[str, str]]:
    """Return the rows of the first table below a heading of a Markdown page, without backticks."""
    table = re.search(r"(?:^\|.*\n)+", page.partition(f"{heading}\n")[2], re.MULTILINE)
    if table is None:
        raise ValueError(f"found no table below the heading {heading!r}")
    lines = table[0].replace("`", "").splitlines()
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(header, row, strict=True)) for row in rows]


def make_clicks() -> None:
    """Make `clicks.jpg`: objects selected with one or two clicks, which are shown as dots."""
    segmenter, panels = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS), []
    examples = (  # in the public domain or CC0
        (astronaut, [(342, 135), (410, 385)]),
        (coffee, [(320, 190)]),
        (rocket, [(200, 320), (350, 322)]),
    )
    for read, points in examples:
        image_rgb = read()
        mask = segmenter(image_rgb, 200).select(points)
        panel = np.where(mask[..., None], image_rgb, image_rgb // 4)
        panel = draw_boundaries(panel, mask.astype(int), color=(255, 255, 255), width=2)
        rows, cols = np.indices(mask.shape)
        for row, col in points:
            for radius, color in ((9, (255, 255, 255)), (6, (40, 170, 40))):
                panel[np.hypot(rows - row, cols - col) < radius] = color
        height, width = mask.shape
        panels.append(resize_image(panel, (360, round(360 * width / height))))
    _save(_joined(panels, axis=1), "clicks.jpg")


def make_known_objects() -> None:
    """Make `known_objects.jpg`: superpixels without constraints, within a disk, and with a focus."""
    image_rgb = astronaut()
    row, col = np.indices(image_rgb.shape[:2])
    disk = (np.hypot(row - 110, col - 210) < 90).astype(int)
    segmenter = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS)
    variants = {
        "60 superpixels": {},
        "--within a disk": {"within": disk},
        "--focus 215,130": {"focus": [(130, 215)]},
    }
    panels = []
    for name, options in variants.items():
        regions = segmenter(image_rgb, 60, **options)
        panels.append(draw_names(draw_boundaries(image_rgb, regions.labels), [name]))
    _save(_joined(panels, axis=1), "known_objects.jpg")


def make_compactness() -> None:
    """Make `compactness.jpg`: a column for each option, with its low value above its high one."""
    image_rgb = read_image(DEMO_DIR / "cat.jpg")
    columns = []
    with tempfile.TemporaryDirectory() as folder:
        overlay, labels = (str(Path(folder) / name) for name in ("overlay.png", "labels.npy"))
        for option, values in COMPACTNESS_OPTIONS.items():
            panels = []
            for value in values:
                options = [f"--{option}={value}", "--boundary_width=1"]
                inference_base_model.main([*options, "--out", overlay, "--save_labels", labels])
                (scores,) = score_label_maps([np.load(labels)], image_rgb, [], ["compactness"])
                name = f"--{option} {value}: CO {scores.spixels['compactness']:.2f}"
                panels.append(draw_names(read_image(Path(overlay))[FACE], [name]))
            columns.append(_joined(panels, axis=0))
    _save(_joined(columns, axis=1), "compactness.jpg")


def _slic(image_rgb: np.ndarray, n_spixels: int) -> np.ndarray:
    """Return the labels of SLIC, with its best settings."""
    return VIDEO_SLIC[n_spixels].segment(SegmentedImage("image", image_rgb, []), [Setting(n_spixels)])[0]


def _frame_object(mask: np.ndarray) -> tuple[slice, ...]:
    """Return a window around an object, which has the aspect ratio of a panel."""
    first, last = np.quantile(np.argwhere(mask), [0, 1], axis=0)
    zoom = min(DETAIL_SIZE * max((last - first) / PANEL_SHAPE), *np.divide(mask.shape, PANEL_SHAPE))
    size = np.multiply(zoom, PANEL_SHAPE).astype(int)
    corner = ((first + last - size) / 2).astype(int).clip(0, mask.shape - size)
    return tuple(map(slice, corner, corner + size, strict=True))


def _mean_per_pixel(labels: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Replace values (H, W) by their mean within each superpixel."""
    return np.bincount(labels.ravel(), values.ravel())[labels] / np.bincount(labels.ravel())[labels]


def _with_boundaries(image_rgb: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Resize an image to a panel, and then draw the boundaries, so that all panels have equal lines."""
    labels = resize(labels, PANEL_SHAPE, order=0, preserve_range=True, anti_aliasing=False)
    panel = resize_image(image_rgb, PANEL_SHAPE)
    return draw_boundaries(panel, labels, color=(255, 255, 255), width=1, opacity=0.7)


def _with_inset(image_rgb: np.ndarray, inset_rgb: np.ndarray) -> np.ndarray:
    """Resize an image to a panel, and put a small second image into its lower left corner."""
    panel = resize_image(image_rgb, PANEL_SHAPE).copy()
    height, width = (round(0.4 * side) for side in PANEL_SHAPE)
    panel[-height - 2 :, : width + 2] = 255
    panel[-height:, :width] = resize_image(inset_rgb, (height, width))
    return panel


def _named_row(panels: Mapping[str, np.ndarray], shape: tuple[int, int] = PANEL_SHAPE) -> np.ndarray:
    """Put panels side by side, each above its name."""
    named = [draw_names(resize_image(panel, shape), [name]) for name, panel in panels.items()]
    return _joined(named, axis=1)


def _joined(panels: Sequence[np.ndarray], *, axis: int) -> np.ndarray:
    """Join panels along an axis, with white gaps."""
    shape = list(panels[0].shape)
    shape[axis] = GAP
    gap = np.full(shape, 255, dtype=np.uint8)
    return np.concatenate([part for panel in panels for part in (gap, panel)][1:], axis=axis)


def _save(figure: np.ndarray, name: str) -> None:
    """Save a figure as a JPEG file, with the highest quality that fits into `MAX_BYTES`."""
    path = DOCS_DIR / name
    for quality in range(90, 0, -5):
        Image.fromarray(figure).save(path, quality=quality, optimize=True)
        if path.stat().st_size <= MAX_BYTES:
            break


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--davis_root", type=existing_dir, required=True, help="folder of DAVIS 2016")
    args = parser.parse_args()
    make_comparisons(args.davis_root)
    make_animation(args.davis_root)
    make_embedding()
    make_rims()
    make_adaptation()
    make_video()
    make_clicks()
    make_known_objects()
    make_compactness()
    make_accuracy_time()
    make_curves()
