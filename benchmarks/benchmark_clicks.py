"""Cut objects out by simulated clicks, and compare with GrabCut and a random walk over pixels.

In the 13th frame of each DAVIS video, a click goes to the middle of the largest wrong area, again and again,
as in the papers on interactive segmentation. The results are the mean IoU after some clicks, and the clicks
that an IoU of 0.85 takes, 20 where 20 are too few. The other two methods get the same clicks, as discs, on
frames of a quarter of the width: at full size, they take seconds a click.

    pip install opencv-python-headless
    python -m benchmarks.benchmark_clicks --davis2017_root DAVIS2017 --compare
"""

import argparse
import time
from collections.abc import Sequence
from pathlib import Path

import cv2
import numpy as np
from PIL import Image
from skimage.segmentation import random_walker

from lib.cli.types import weight_file
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS
from ssn_superpixels import Segmenter, Superpixels

FRAME = "00012"
N_CLICKS, WANTED_IOU = 20, 0.85
REPORTED = 1, 2, 3, 5, 8  # clicks
REDUCED, RADIUS = 4, 2  # factor for the other methods, and their disc around a click, in reduced pixels

Click = tuple[int, int, bool]  # row, column, and if it is on the object


def find_click(truth: np.ndarray, mask: np.ndarray) -> Click:
    """Return the middle of the largest wrong area of a mask."""
    clicks = []
    for wrong, is_inside in ((truth & ~mask, True), (mask & ~truth, False)):
        depth = cv2.distanceTransform(np.pad(wrong, 1).astype(np.uint8), cv2.DIST_L2, 5)[1:-1, 1:-1]
        place = divmod(int(depth.argmax()), depth.shape[1])
        clicks.append((depth.max(), is_inside, *place))
    _, is_inside, row, col = max(clicks)
    return row, col, is_inside


def measure_iou(mask: np.ndarray, truth: np.ndarray) -> float:
    return float(np.sum(mask & truth) / np.sum(mask | truth))


def draw_seeds(shape: tuple[int, ...], clicks: Sequence[Click], values: tuple[int, int, int]) -> np.ndarray:
    """Return a map (H, W) of `values`: elsewhere, beside the object and at the frame, and on the object."""
    seeds = np.full(shape[:2], values[0], np.uint8)
    seeds[[0, -1]] = seeds[:, [0, -1]] = values[1]
    rows, cols = np.indices(seeds.shape)
    for row, col, is_inside in clicks:
        seeds[np.hypot(rows - row // REDUCED, cols - col // REDUCED) <= RADIUS] = values[1 + is_inside]
    return seeds


def grab_cut(image_rgb: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Return the mask of OpenCV's GrabCut."""
    seeds = draw_seeds(image_rgb.shape, clicks, (cv2.GC_PR_FGD, cv2.GC_BGD, cv2.GC_FGD))
    colors, others = np.zeros((2, 1, 65))  # it fills them with its models of both sides
    cv2.grabCut(image_rgb, seeds, (0, 0, 1, 1), colors, others, 5, cv2.GC_INIT_WITH_MASK)
    return (seeds == cv2.GC_FGD) | (seeds == cv2.GC_PR_FGD)


def walk_pixels(image_rgb: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Return the mask of scikit-image's `random_walker`."""
    seeds = draw_seeds(image_rgb.shape, clicks, (0, 2, 1)).astype(int)
    return random_walker(image_rgb, seeds, beta=1000, mode="cg_j", tol=0.01, channel_axis=-1) == 1


def click_and_score(regions: Superpixels, truth: np.ndarray) -> tuple[list[Click], list[float], list[float]]:
    """Correct a mask again and again; return the clicks, and the IoU and the seconds of each."""
    mask = np.zeros_like(truth)
    clicks: list[Click] = []
    ious, times = [], []
    for _ in range(N_CLICKS):
        clicks.append(clicks[-1] if np.array_equal(mask, truth) else find_click(truth, mask))
        inside = [(row, col) for row, col, is_inside in clicks if is_inside]
        outside = [(row, col) for row, col, is_inside in clicks if not is_inside]
        start = time.perf_counter()
        mask = regions.select(inside, outside)
        times.append(time.perf_counter() - start)
        ious.append(measure_iou(mask, truth))
    return clicks, ious, times


def summarize(ious: np.ndarray) -> str:
    """Return the scores of a method in a line, from the IoU of each frame after each click, (n, 20)."""
    means = " ".join(f"{ious[:, n_clicks - 1].mean():.3f}" for n_clicks in REPORTED)
    is_enough = ious >= WANTED_IOU
    n_needed = np.where(is_enough.any(axis=1), is_enough.argmax(axis=1) + 1, N_CLICKS).mean()
    losses = -np.diff(ious).min(axis=1)
    return (
        f"IoU {means} after {', '.join(map(str, REPORTED))} clicks; {n_needed:.1f} clicks to {WANTED_IOU}; "
        f"a click costs over 0.1 in {np.sum(losses > 0.1)} of {len(ious)} frames, at most {losses.max():.3f}"
    )


def main(argv: Sequence[str] | None = None) -> dict[str, list[list[float]]]:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--davis2017_root", type=Path, required=True, help="folder that contains DAVIS/")
    parser.add_argument("--videos", type=Path, help="text file with the names of videos; default: all")
    parser.add_argument("--weights", type=weight_file, default=DEFAULT_BASE_WEIGHTS, help="weight file")
    parser.add_argument("--nspix", type=int, default=200, help="number of superpixels")
    parser.add_argument("--size", type=int, nargs=2, metavar=("W", "H"), help="resize frames to these pixels")
    parser.add_argument("--compare", action="store_true", help="also run the other two methods")
    args = parser.parse_args(argv)
    segmenter = Segmenter.from_checkpoint(args.weights)
    frames = sorted(args.davis2017_root.glob(f"DAVIS/JPEGImages/480p/*/{FRAME}.jpg"))
    if args.videos:
        frames = [frame for frame in frames if frame.parent.name in args.videos.read_text().split()]
    if not frames:
        parser.error(f"no video of {args.davis2017_root}/DAVIS/JPEGImages/480p has a frame {FRAME}.jpg")
    results: dict[str, list[list[float]]] = {"select": []}
    times = []
    for frame in frames:
        image = Image.open(frame).convert("RGB")
        image = image.resize(args.size or image.size)
        annotation = Image.open(
            args.davis2017_root / f"DAVIS/Annotations/480p/{frame.parent.name}/{FRAME}.png"
        )
        truth = np.asarray(annotation.resize(image.size, Image.Resampling.NEAREST)) > 0
        clicks, ious, of_clicks = click_and_score(segmenter(image, args.nspix), truth)
        results["select"].append(ious)
        times.append(of_clicks)
        print(frame.parent.name, *(f"{iou:.2f}" for iou in ious), flush=True)
        small = image.reduce(REDUCED)
        small_truth = np.asarray(annotation.resize(small.size, Image.Resampling.NEAREST)) > 0
        for method in (grab_cut, walk_pixels) if args.compare else ():
            masks = (method(np.asarray(small), clicks[: idx + 1]) for idx in range(N_CLICKS))
            results.setdefault(method.__name__, []).append([measure_iou(mask, small_truth) for mask in masks])
    for name, of_frames in results.items():
        print(f"{name}: {summarize(np.array(of_frames))}")
    first, second, *_, last = 1000 * np.median(times, axis=0)
    print(f"select: {first:.0f} ms for the first click, {second:.0f} for the second, {last:.0f} for the last")
    return results


if __name__ == "__main__":
    main()
