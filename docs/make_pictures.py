"""Make the pictures of the README and of docs/, and print the numbers quoted with them.

python -m docs.make_pictures
"""

import tempfile
from pathlib import Path

import numpy as np
from PIL import Image
from skimage.data import astronaut, chelsea, coffee, rocket

import inference_base_model
import inference_optflow_composite_model
import train_optflow_composite_model
from demo.make_depth import main as make_scenes
from lib.cli.options import REPO_ROOT
from lib.datasets.base import SegmentedImage
from lib.evaluation.methods import SLIC, Setting
from lib.files.images import read_image, resize_image
from lib.files.videos import FRAME_SUFFIXES, list_in_order, open_video
from lib.metrics import score_label_maps
from lib.optflow.archive import FlowArchive
from lib.outputs.drawing import draw_boundaries, draw_flow, draw_names
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from lib.segmenter import Segmenter

DOCS_DIR = Path(__file__).parent
DEMO_DIR = REPO_ROOT / "demo"
CLIP_DIR = DEMO_DIR / "clip"
MIDDLE = 1  # index of the frame that has a mask
GAP = 6  # pixels between two pictures
TINT = np.array([255, 60, 60])
COMPACTNESS_OPTIONS = {"pos_scale": (2, 30), "pos_scale_dist": (0.25, 4), "merge_pos_scale": (0, 4)}
FACE = slice(20, 240), slice(100, 340)  # rows and columns of the demo image


def make_superpixels() -> None:
    """Make `superpixels.jpg`: photos cut by SLIC, above, and by the default model."""
    segmenter = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS)
    columns = []
    for read, n_spixels in ((rocket, 150), (astronaut, 200), (chelsea, 100)):  # all in the public domain
        image_rgb = resize_image(read(), (400, 560))
        slic = SLIC.segment(SegmentedImage("photo", image_rgb, []), [Setting(n_spixels)])[0]
        maps = {"SLIC": slic, "this": segmenter(image_rgb, n_spixels).labels}
        pictures = [
            draw_names(draw_boundaries(image_rgb, labels), [f"{name}, {n_spixels}"])
            for name, labels in maps.items()
        ]
        columns.append(_joined(pictures, axis=0))
    _save_row(columns, "superpixels.jpg")


def make_clicks() -> None:
    """Make `clicks.jpg`: objects that one to three clicks cut out, each with a dot."""
    segmenter, pictures = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS), []
    photos = (  # without copyright
        (astronaut, [(342, 135), (83, 232), (233, 248)]),
        (coffee, [(320, 190), (210, 340), (110, 360)]),
        (rocket, [(200, 320)]),
    )
    for read, points in photos:
        image_rgb = read()
        mask = segmenter(image_rgb, 200).select(points)
        picture = np.where(mask[..., None], image_rgb, image_rgb // 4)
        rows, cols = np.indices(mask.shape)
        for row, col in points:
            for radius, color in ((9, (255, 255, 255)), (6, (40, 170, 40))):
                picture[np.hypot(rows - row, cols - col) < radius] = color
        height, width = mask.shape
        pictures.append(resize_image(picture, (360, round(360 * width / height))))
    _save_row(pictures, "clicks.jpg")


def make_known_objects() -> None:
    """Make `known_objects.jpg`: a photo as it is, with a disc that is given, and with the face in focus."""
    image_rgb = astronaut()
    row, col = np.indices(image_rgb.shape[:2])
    disc = (np.hypot(row - 110, col - 210) < 90).astype(int)
    segmenter = Segmenter.from_checkpoint(DEFAULT_BASE_WEIGHTS)
    panels = {
        "60 superpixels": {},
        "--within a disc": {"within": disc},
        "--focus 215,130": {"focus": [(130, 215)]},
    }
    pictures = []
    for name, options in panels.items():
        regions = segmenter(image_rgb, 60, **options)
        pictures.append(draw_names(draw_boundaries(image_rgb, regions.labels), [name]))
    _save_row(pictures, "known_objects.jpg")


def make_compactness() -> None:
    """Make `compactness.jpg`: a column for each option, with its low value above its high one."""
    image_rgb = read_image(DEMO_DIR / "cat.jpg")
    columns = []
    with tempfile.TemporaryDirectory() as folder:
        overlay, labels = (str(Path(folder) / name) for name in ("overlay.png", "labels.npy"))
        for option, values in COMPACTNESS_OPTIONS.items():
            pictures = []
            for value in values:
                options = [f"--{option}={value}", "--boundary_width=1"]
                inference_base_model.main([*options, "--out", overlay, "--save_labels", labels])
                (scores,) = score_label_maps([np.load(labels)], image_rgb, [], ["compactness"])
                name = f"--{option} {value}: CO {scores.spixels['compactness']:.2f}"
                pictures.append(draw_names(read_image(overlay)[FACE], [name]))
            columns.append(_joined(pictures, axis=0))
    _save_row(columns, "compactness.jpg", quality=75)


def make_composite() -> None:
    """Make `composite.jpg`: base, composite and flow of the middle frame, with the horse tinted."""
    image_rgb = read_image(list_in_order(CLIP_DIR, FRAME_SUFFIXES)[MIDDLE])
    horse = np.asarray(Image.open(DEMO_DIR / "clip_mask.png")) > 0
    flow = FlowArchive(DEMO_DIR / "optflow_dis_clip.h5").read_frame(MIDDLE)
    swapped = np.roll(flow, 2, axis=-1)  # the forward flow on the right, where the wheel is
    panels = {
        "colour alone": _with_object(DEFAULT_BASE_WEIGHTS, image_rgb, horse, 200),
        "colour and flow": _with_object(DEFAULT_COMPOSITE_WEIGHTS, image_rgb, horse, 200, extra=flow),
        "flow to the next frame": draw_flow(swapped)[: image_rgb.shape[0], image_rgb.shape[1] :],
    }
    _save_row([draw_names(picture, [name]) for name, picture in panels.items()], "composite.jpg")


def make_depth() -> None:
    """Make `depth.jpg`: a scene without and with its depth, after a training of two minutes."""
    with tempfile.TemporaryDirectory() as folder:
        scenes = Path(folder)
        make_scenes(scenes)
        train, test = scenes / "train", scenes / "test"
        options = ["--data_root", train / "photos", "--extra", train / "depth", "--out_dir", scenes / "log"]
        train_optflow_composite_model.main([str(option) for option in options])
        image_rgb, depth = read_image(test / "photos" / "00.jpg"), np.load(test / "depth" / "00.npy")
        horse = np.asarray(Image.open(test / "photos" / "00.png")) > 0
        with_depth = scenes / "log" / "best_model.pth"
        panels = {
            "colour alone": _with_object(DEFAULT_BASE_WEIGHTS, image_rgb, horse, 50),
            "colour and depth": _with_object(with_depth, image_rgb, horse, 50, extra=depth[..., None]),
            "depth, near is bright": np.repeat(_gray(-depth)[..., None], 3, axis=2),
        }
    _save_row([draw_names(picture, [name]) for name, picture in panels.items()], "depth.jpg")


def _with_object(
    weights: Path, image_rgb: np.ndarray, mask: np.ndarray, n_spixels: int, *, extra: np.ndarray | None = None
) -> np.ndarray:
    """Draw superpixels, tint those that lie mostly on an object, and print how well they cover it."""
    superpixels = Segmenter.from_checkpoint(weights)(image_rgb, n_spixels, extra=extra)
    on_object = (superpixels.mean_of(mask) > 0.5)[superpixels.labels]
    iou = np.sum(on_object & mask) / np.sum(on_object | mask)
    print(f"{weights.name}: {superpixels.n_measured} superpixels, IoU with the object {iou:.3f}")
    tinted = (0.4 * image_rgb + 0.6 * TINT).astype(np.uint8)
    return draw_boundaries(np.where(on_object[..., None], tinted, image_rgb), superpixels.labels)


def _gray(values: np.ndarray) -> np.ndarray:
    """Scale values to 0 to 255."""
    return np.rint(255 * (values - values.min()) / np.ptp(values)).astype(np.uint8)


def make_video() -> None:
    """Make `video.jpg`: the frames of the demo clip with `--temporal`, tinted by label."""
    with tempfile.TemporaryDirectory() as folder:
        overlay = Path(folder) / "overlay.mp4"
        options = ["--video", str(CLIP_DIR), "--temporal", "--overlay", "label_colors"]
        inference_optflow_composite_model.main([*options, "--out", str(overlay)])
        _save_row(list(open_video(overlay).read()), "video.jpg")


def _save_row(pictures: list[np.ndarray], name: str, *, quality: int = 88) -> None:
    """Save pictures of equal height side by side."""
    Image.fromarray(_joined(pictures, axis=1)).save(DOCS_DIR / name, quality=quality)


def _joined(pictures: list[np.ndarray], *, axis: int) -> np.ndarray:
    """Join pictures of equal size along an axis, with white gaps."""
    shape = list(pictures[0].shape)
    shape[axis] = GAP
    gap = np.full(shape, 255, dtype=np.uint8)
    return np.concatenate([part for picture in pictures for part in (gap, picture)][1:], axis=axis)


if __name__ == "__main__":
    make_superpixels()
    make_clicks()
    make_known_objects()
    make_compactness()
    make_composite()
    make_depth()
    make_video()
