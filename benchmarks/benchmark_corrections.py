"""Evaluate how well simulated clicks correct propagated masks.

The first mask of each video is propagated. In every fifth frame, each visible object of that mask then gets
three clicks, each at the center of the largest error. They start once from the propagated mask, and once from
an empty mask. The IoU is averaged over the frames of an object, and then over the objects.

The frames are in images/VIDEO, and label maps of the same names in labels/VIDEO. In a label map, 0 is the
background and 255 is void. The benchmark needs OpenCV: pip install opencv-python-headless
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.benchmark_clicks import find_click, list_images, measure_iou
from benchmarks.frame_flow import estimate_frame_flow
from lib import cli
from lib.cli.types import existing_dir, positive_int, weight_file
from lib.files.images import read_image
from lib.interactive import ObjectSelector
from lib.runtime.defaults import DEFAULT_COMPOSITE_WEIGHTS
from ssn_superpixels import Segmenter, VideoGraph

N_CLICKS, N_SPIXELS, VOID_LABEL = 3, 200, 255
LARGE_LOSS = 0.05  # of IoU, by one click
EXAMPLES = ("%(prog)s videos",)


def correct(selector: ObjectSelector, truth: np.ndarray) -> list[float]:
    """Return the IoU of a selector before the first simulated click, and after each one."""
    ious = [measure_iou(selector.mask, truth)]
    for _ in range(N_CLICKS):
        if click := find_click(truth, selector.mask):
            row, col, is_positive = click
            selector.add((row, col), is_positive=is_positive)
        ious.append(measure_iou(selector.mask, truth))
    return ious


def score_video(
    frames: Sequence[Path], label_files: Sequence[Path], weights: Path, every: int
) -> Iterator[tuple[int, list[list[float]]]]:
    """Yield the label of each object in each frame, and its IoUs from the propagated and the empty mask."""
    segmenter, first = Segmenter.from_checkpoint(weights), np.asarray(Image.open(label_files[0]))
    graph = VideoGraph(segmenter, [*map(read_image, frames)])
    propagated = graph.propagate({0: first}, ignore_label=VOID_LABEL)
    with_flow = segmenter.model.inputs.is_flow
    for idx in range(every, len(frames), every):
        flow = estimate_frame_flow(frames, idx, weights) if with_flow else None
        regions = segmenter(read_image(frames[idx]), N_SPIXELS, flow=flow)
        labels = np.asarray(Image.open(label_files[idx]))
        for label in np.setdiff1d(np.intersect1d(first, labels), [0, VOID_LABEL]).tolist():
            truth = np.ma.array(labels == label, mask=labels == VOID_LABEL)
            selectors = regions.selector(propagated[idx] == label), regions.selector()
            yield label, [correct(selector, truth) for selector in selectors]


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(
        __doc__, usage="DIR [options]", examples=EXAMPLES, prog="python -m benchmarks.benchmark_corrections"
    )
    parser.add_argument("root", type=existing_dir, metavar="DIR", help="read images/ and labels/ from here")
    text = "load this checkpoint or pretrained model"
    parser.add_argument("--weights", type=weight_file, default=DEFAULT_COMPOSITE_WEIGHTS, help=text)
    parser.add_argument("--every", type=positive_int, default=5, metavar="N", help="click in every Nth frame")
    return parser


def main(argv: Sequence[str] | None = None) -> np.ndarray:
    """Print and return the mean IoUs (2, 4) after 0 to 3 clicks, from the propagated and the empty mask."""
    parser = build_parser()
    args = parser.parse_args(argv)
    samples = defaultdict(list)
    for folder in sorted(args.root.glob("images/*/")):
        frames = list_images(folder)
        label_files = [args.root / "labels" / folder.name / f"{name}.png" for name in frames]
        for label, ious in score_video([*frames.values()], label_files, args.weights, args.every):
            samples[f"{folder.name} {label}"].append(ious)
    if not samples:
        parser.error(f"{args.root} has no video with an object and more than {args.every} frames")
    rows = {name: np.mean(ious, axis=0) for name, ious in samples.items()}
    rows["mean"] = np.mean([*rows.values()], axis=0)
    print(f"IoU after 0 to {N_CLICKS} clicks, for {sum(map(len, samples.values()))} masks")
    for name, means in rows.items():
        propagated, empty = (" ".join(f"{iou:.3f}" for iou in ious) for ious in means)
        print(f"{name}: {propagated} from the propagated mask, {empty} from an empty mask")
    gains = np.diff(np.concatenate([*samples.values()])[:, 0])
    print(f"{np.sum(gains < -LARGE_LOSS)} of {gains.size} correcting clicks lose more than {LARGE_LOSS} IoU")
    return rows["mean"]


if __name__ == "__main__":
    main()
