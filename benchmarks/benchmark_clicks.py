"""Evaluate interactive segmentation with simulated clicks, and compare with GrabCut and a random walker.

Each click goes to the center of the largest error, following the usual protocol of the field. The results are
the mean IoU after some clicks, and the mean number of clicks that reach an IoU of 0.85 and 0.90 (NoC@85 and
NoC@90), at most 20. The baselines get the same clicks as disks, on images that are downsampled by 4, because
they take seconds per click at full size.

The data is a folder of images with a folder of masks of the same names, or five evenly spaced frames of each
DAVIS video. In a mask, 0 is the background. The value 128 is void if the mask also has 255, as in the GrabCut
data. On DAVIS, a flow model gets the DIS flow to the next and to the previous frame.
The benchmark needs OpenCV: pip install opencv-python-headless
"""

import argparse
import time
from collections.abc import Sequence
from pathlib import Path

import cv2
import numpy as np
from PIL import Image
from skimage.segmentation import flood, random_walker

from benchmarks.frame_flow import estimate_frame_flow
from lib import cli
from lib.cli.types import existing_dir, weight_file
from lib.datasets.davis import find_davis, read_split
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS
from ssn_superpixels import Segmenter, Superpixels

N_FRAMES = 5  # of each DAVIS video
N_CLICKS, TARGET_IOUS = 20, (0.85, 0.90)
REPORTED = 1, 2, 3, 5, 8  # The IoU is reported after these numbers of clicks.
REDUCED, RADIUS = 4, 2  # The downsampling factor of the baselines, and the radius of a click in their pixels.

Click = tuple[int, int, bool]  # The row, the column, and whether the click is positive.

EXAMPLES = (
    "%(prog)s --images images --masks masks",
    "%(prog)s --davis_root DAVIS2017 --compare",
    "%(prog)s --davis_root DAVIS2017 --weights fast_flow",
)


def read_truth(path: Path, size: tuple[int, int]) -> np.ma.MaskedArray:
    """Read a mask at a size (W, H) as a bool array in which void pixels are masked."""
    with Image.open(path) as image:
        single = image if len(image.getbands()) == 1 else image.convert("L")
        values = np.asarray(single.resize(size, Image.Resampling.NEAREST))
    return np.ma.array(values > 0, mask=(values == 128) & (values.max() == 255))


def read_rgb(path: Path, size: Sequence[int] | None) -> Image.Image:
    """Read an image at a size (W, H), by default at its own."""
    with Image.open(path) as image:
        return image.convert("RGB").resize(image.size if size is None else (size[0], size[1]))


def find_click(truth: np.ndarray, mask: np.ndarray, depth: float = 1.0) -> Click | None:
    """Return the wrong pixel that is farthest from all correct and void ones, or None if none is wrong.

    With a `depth` below 1, return a random pixel at that fraction of the distance, within the same error.
    """
    clicks = []
    for wrong, is_positive in ((truth & ~mask, True), (~truth & mask, False)):
        padded = np.pad(np.ma.filled(wrong, False), 1).astype(np.uint8)
        distances = cv2.distanceTransform(padded, cv2.DIST_L2, cv2.DIST_MASK_PRECISE)[1:-1, 1:-1]
        clicks.append((distances.max(), is_positive, distances))
    distance, is_positive, distances = max(clicks)
    if not distance:
        return None
    row, col = divmod(int(distances.argmax()), distances.shape[1])
    if depth < 1:
        ring = flood(distances >= depth * distance, (row, col)) & (distances <= depth * distance + 1)
        row, col = np.random.default_rng([row, col]).choice(np.argwhere(ring)).tolist()
    return row, col, is_positive


def measure_iou(mask: np.ndarray, truth: np.ndarray) -> float:
    """Return the intersection over union, without void pixels; it is 1 if both are empty."""
    union = np.sum(truth | mask)
    return float(np.sum(truth & mask) / union) if union else 1.0


def draw_seeds(shape: tuple[int, ...], clicks: Sequence[Click], values: tuple[int, int, int]) -> np.ndarray:
    """Return a map (H, W) of `values`: unknown, background (also at the image border), and object."""
    seeds = np.full(shape[:2], values[0], np.uint8)
    seeds[[0, -1]] = seeds[:, [0, -1]] = values[1]
    rows, cols = np.indices(seeds.shape)
    for row, col, is_positive in clicks:
        seeds[np.hypot(rows - row // REDUCED, cols - col // REDUCED) <= RADIUS] = values[1 + is_positive]
    return seeds


def grab_cut(image_rgb: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Return the mask of OpenCV's GrabCut."""
    seeds = draw_seeds(image_rgb.shape, clicks, (cv2.GC_PR_FGD, cv2.GC_BGD, cv2.GC_FGD))
    colors, others = np.zeros((2, 1, 65))  # GrabCut stores its two color models here.
    cv2.grabCut(image_rgb, seeds, (0, 0, 1, 1), colors, others, 5, cv2.GC_INIT_WITH_MASK)
    return (seeds == cv2.GC_FGD) | (seeds == cv2.GC_PR_FGD)


def walk_pixels(image_rgb: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Return the mask of scikit-image's `random_walker`."""
    seeds = draw_seeds(image_rgb.shape, clicks, (0, 2, 1)).astype(int)
    return random_walker(image_rgb, seeds, beta=1000, mode="cg_j", tol=0.01, channel_axis=-1) == 1


def click_and_score(
    regions: Superpixels, truth: np.ndarray, depth: float = 1.0, *, n_clicks: int = N_CLICKS
) -> tuple[list[Click], list[float], list[float]]:
    """Correct a mask `n_clicks` times; return the clicks, and the IoU and the processor seconds of each.

    The time of the first click includes the setup of the selector. A perfect mask gets its last click again.
    """
    start = time.process_time()
    selector = regions.selector()
    setup = time.process_time() - start
    clicks: list[Click] = []
    ious, times = [], []
    for _ in range(n_clicks):
        clicks.append(find_click(truth, selector.mask, depth) or clicks[-1])
        row, col, is_positive = clicks[-1]
        start = time.process_time()
        mask = selector.add((row, col), is_positive=is_positive)
        times.append(time.process_time() - start)
        ious.append(measure_iou(mask, truth))
    times[0] += setup
    return clicks, ious, times


def count_clicks(ious: np.ndarray, target: float) -> np.ndarray:
    """Return the number of clicks that each image needs for an IoU, from the IoUs (n_images, 20)."""
    is_reached = ious >= target
    return np.where(is_reached.any(axis=1), is_reached.argmax(axis=1) + 1, N_CLICKS)


def summarize(ious: np.ndarray) -> str:
    """Return the scores of a method in one line, from the IoU of each image after each click."""
    means = " ".join(f"{ious[:, n_clicks - 1].mean():.3f}" for n_clicks in REPORTED)
    counts = ", ".join(f"NoC@{100 * each:.0f} {count_clicks(ious, each).mean():.2f}" for each in TARGET_IOUS)
    losses = -np.diff(ious).min(axis=1)
    return (
        f"IoU {means} after {', '.join(map(str, REPORTED))} clicks; {counts}; a click lowers the IoU by more "
        f"than 0.1 in {np.sum(losses > 0.1)} of {len(ious)} images, at most by {losses.max():.3f}"
    )


def list_samples(args: argparse.Namespace) -> dict[str, tuple[Path, Path]]:
    """Return the image and the mask of each sample by name. Raises a ValueError if files are missing."""
    if bool(args.images) != bool(args.masks):
        raise ValueError("--images and --masks must be given together")
    if args.images:
        images, masks = list_images(args.images), list_images(args.masks)
        if lacking := sorted(images.keys() - masks.keys()):
            raise ValueError(f"{args.masks} has no mask for {len(lacking)} images, such as {lacking[0]}")
        if not images:
            raise ValueError(f"{args.images} contains no images")
        return {name: (image, masks[name]) for name, image in images.items()}
    root = find_davis(args.davis_root)
    videos = read_split(str(args.videos), parameter="videos") if args.videos else None
    samples = {}
    for folder in sorted(root.glob("Annotations/480p/*/")):
        files = list(list_images(folder).values())
        if files and (videos is None or folder.name in videos):
            for idx in np.linspace(0, len(files) - 1, N_FRAMES + 2)[1:-1].astype(int):
                name = f"{folder.name}/{files[idx].stem}"
                samples[name] = root / f"JPEGImages/480p/{name}.jpg", files[idx]
    if not samples:
        raise ValueError(f"{root}/Annotations/480p has no masks of these videos")
    return samples


def list_images(folder: Path) -> dict[str, Path]:
    """Return the image files of a folder by stem, without hidden files."""
    files = (file for file in sorted(folder.iterdir()) if not file.name.startswith("."))
    return {file.stem: file for file in files if file.suffix.lower() in Image.registered_extensions()}


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(
        __doc__,
        usage="[--images DIR --masks DIR | --davis_root DIR] [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_clicks",
    )
    data = parser.add_mutually_exclusive_group(required=True)
    data.add_argument("--images", type=existing_dir, help="evaluate on this folder of images")
    data.add_argument(
        "--davis_root",
        "--davis2017_root",
        type=Path,
        help="evaluate on DAVIS, from the folder that contains JPEGImages/ or DAVIS/",
    )
    parser.add_argument(
        "--masks", type=existing_dir, help="read the ground truth of --images from this folder"
    )
    parser.add_argument("--videos", type=Path, help="use the DAVIS videos in this text file; default: all")
    parser.add_argument(
        "--weights",
        type=weight_file,
        default=DEFAULT_BASE_WEIGHTS,
        help="load this checkpoint or pretrained model",
    )
    parser.add_argument("--nspix", type=int, default=200, help="segment into this many superpixels")
    parser.add_argument(
        "--size", type=int, nargs=2, metavar=("W", "H"), help="resize images to this size, in pixels"
    )
    text = "click halfway between the center of an error and its boundary"
    parser.add_argument("--off_center", action="store_true", help=text)
    parser.add_argument("--compare", action="store_true", help="also run the two baselines")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, list[list[float]]]:
    parser = build_parser()
    args = parser.parse_args(argv)
    try:
        samples = list_samples(args)
    except ValueError as error:
        parser.error(str(error))
    segmenter = Segmenter.from_checkpoint(args.weights)
    with_flow = segmenter.model.inputs.is_flow
    if with_flow and args.images:
        parser.error("a flow model needs the neighboring frames; use --davis_root instead of --images")
    results: dict[str, list[list[float]]] = {"select": []}
    times = []
    for name, (image_file, mask_file) in samples.items():
        image = read_rgb(image_file, args.size)
        truth = read_truth(mask_file, image.size)
        if not truth.any():
            parser.error(f"{mask_file} contains no object")
        flow = None
        if with_flow:
            frames = sorted(image_file.parent.glob("[0-9]*.jpg"))
            flow = estimate_frame_flow(frames, frames.index(image_file), args.weights, image.size[::-1])
        regions = segmenter(image, args.nspix, flow=flow)
        clicks, ious, click_times = click_and_score(regions, truth, 1 / 2 if args.off_center else 1)
        results["select"].append(ious)
        times.append(click_times)
        print(name, *(f"{iou:.2f}" for iou in ious), flush=True)
        for method in (grab_cut, walk_pixels) if args.compare else ():
            small = image.reduce(REDUCED)
            small_truth = read_truth(mask_file, small.size)
            masks = (method(np.asarray(small), clicks[: idx + 1]) for idx in range(N_CLICKS))
            results.setdefault(method.__name__, []).append([measure_iou(mask, small_truth) for mask in masks])
    for name, of_images in results.items():
        print(f"{name}: {summarize(np.array(of_images))}")
    first, second, *_, last = 1000 * np.median(times, axis=0)
    print(f"select: {first:.1f} ms for the first click, {second:.1f} for the second, {last:.1f} for the last")
    return results


if __name__ == "__main__":
    main()
