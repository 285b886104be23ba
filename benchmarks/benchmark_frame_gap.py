"""Measure the object IoU of a flow model with and without a frame gap, at both resolutions.

A few evenly spaced annotated frames of each video count, which lie at least a gap away from its ends. The
videos are shortened as in benchmark_own_videos.py. Scores are averaged within each video first.

    python -m benchmarks.benchmark_frame_gap sbi2015 SBI2015_dataset --control benchmarks/control.pth
"""

import argparse
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from benchmarks.benchmark_own_videos import shorten
from benchmarks.control import load_control
from benchmarks.convert_videos import VOID_LABEL, Video, read_videos
from lib import cli
from lib.cli.types import existing_dir, weight_file
from lib.evaluation.tables import mean, standard_error
from lib.files.images import read_image
from lib.metrics import score_label_maps
from lib.optflow.settings import choose_flow_settings
from lib.optflow.sources import flows_of_images
from lib.runtime.defaults import VOID
from lib.segmentation.segmenter import at_base_resolution
from ssn_superpixels import Segmenter

GAP, N_SPIXELS = 4, 50
N_FRAMES = {"sbi2015": 3, "bms26": 2, "davis": 2}  # per video


def choose_frames(video: Video, n_frames: int) -> list[int]:
    """Return the indices of evenly spaced annotated frames, which lie at least a gap away from the ends."""
    inner = sorted(idx for idx in video.masks if GAP <= idx < len(video.frames) - GAP)
    return sorted({inner[int((part + 0.5) / n_frames * len(inner))] for part in range(n_frames) if inner})


def score_video(
    video: Video, n_frames: int, methods: Mapping[str, tuple[Segmenter, int]]
) -> dict[str, float]:
    """Return the mean object IoU of each method, which is a model with its gap. It is NaN without objects."""
    scores = defaultdict(list)
    for idx in choose_frames(video, n_frames):
        image_rgb, gt_labels = read_image(video.frames[idx]), video.read_labels(idx).astype(int)
        gt_labels[gt_labels == VOID_LABEL] = VOID
        for name, (segmenter, gap) in methods.items():
            flow = None
            if segmenter.model.inputs.is_flow:
                settings = choose_flow_settings(segmenter.model, frame_gap=gap)
                flow = flows_of_images([video.frames[idx]], settings)[0].read(gt_labels.shape)
            labels = segmenter(image_rgb, N_SPIXELS, flow=flow).labels
            (result,) = score_label_maps([labels], image_rgb, [gt_labels], ["mean_iou_foreground"])
            scores[name].append(result.pairs[0]["mean_iou_foreground"])
    return {name: mean(scores[name]) for name in methods}


def main(argv: Sequence[str] | None = None) -> dict[str, float]:
    """Print and return the score of each method."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=N_FRAMES, help="evaluate on this dataset")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--weights", type=weight_file, default="fast_flow", help="evaluate this flow model")
    parser.add_argument("--control", type=weight_file, help="also evaluate this result of train_control.py")
    args = parser.parse_args(argv)

    half = at_base_resolution(Segmenter.from_checkpoint(args.weights))
    full = Segmenter.from_checkpoint(args.weights, reduce=1)
    methods = {
        "half": (half, 1),
        "half with gap": (half, GAP),
        "full": (full, 1),
        "full with gap": (full, GAP),
    }
    if args.control:
        methods["control"] = load_control(args.control), 1
    videos = shorten(args.dataset, read_videos(args.dataset, args.source))
    rows = [score_video(video, N_FRAMES[args.dataset], methods) for video in videos]
    scores = {name: mean(row[name] for row in rows) for name in methods}
    for name, score in scores.items():
        error = standard_error([row[name] - row["half"] for row in rows])
        difference = f"{score - scores['half']:+.3f} ± {np.nan if error is None else error:.3f}"
        print(f"{name}: object IoU {score:.3f}, {difference} compared with half resolution")
    return scores


if __name__ == "__main__":
    cli.run(main)
