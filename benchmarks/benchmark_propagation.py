"""Measure the region similarity J and the time of mask propagation.

J is the IoU of each object, averaged over the objects and frames of a video, and then over the videos. As in
the protocol of DAVIS 2016 (Perazzi et al., CVPR 2016), the given frames and the last frame do not count, and
an object that is rightly absent scores 1. Void pixels, and objects that no given mask shows, do not count
either. See convert_videos.py for the downloads.

    python -m benchmarks.benchmark_propagation davis DAVIS2016/DAVIS --methods fast_flow fast warping tracks
"""

import argparse
import math
import time
from collections.abc import Mapping, Sequence

import cv2
import numpy as np

from benchmarks.convert_videos import READERS, VOID_LABEL, Video, read_videos
from benchmarks.whole_videos import connect, track
from lib.cli.types import existing_dir, positive_int
from lib.files.images import read_image
from lib.optflow.estimation import QUICK, estimate_video_flow
from lib.runtime.memory import keep_freed_memory
from lib.video.tracks import count_overlaps

N_TRACKED = 200  # superpixels per frame, the default of the command


def choose_masks(video: Video, interval: float) -> dict[int, np.ndarray]:
    """Return the first mask, and each further one that is at least `interval` frames after the last."""
    chosen: list[int] = []
    for idx in sorted(video.masks):
        if not chosen or idx - chosen[-1] >= interval:
            chosen.append(idx)
    return {idx: video.read_labels(idx) for idx in chosen}


def region_similarity(video: Video, given: Mapping[int, np.ndarray], predicted: np.ndarray) -> float:
    """Return the J of masks (T, H, W); NaN if no object or no frame is left to evaluate."""
    objects, ious = np.setdiff1d(list(given.values()), [0, VOID_LABEL]), []
    for idx in video.masks.keys() - {*given, len(video.frames) - 1}:
        truth = video.read_labels(idx)
        for label in objects:
            found, expected = (predicted[idx] == label) & (truth != VOID_LABEL), truth == label
            union = np.count_nonzero(found | expected)
            ious.append(np.count_nonzero(found & expected) / union if union else 1)
    return float(np.mean(ious)) if ious else math.nan


def warp(video: Video, first: int, mask: np.ndarray) -> np.ndarray:
    """Move a mask from frame to frame along the flow, with bilinear interpolation of each label."""
    values, grid = np.unique(mask), np.indices(mask.shape, np.float32)
    planes, masks = [(mask == value).astype(np.float32) for value in values], []
    for idx, flow in enumerate(estimate_video_flow(video.name, map(read_image, video.frames), QUICK)):
        if idx > first:
            y, x = grid[0] + flow[..., 2], grid[1] + flow[..., 3]
            planes = [
                cv2.remap(each, x, y, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE) for each in planes
            ]
        masks.append(values[np.argmax(planes, axis=0)])
    return np.stack(masks)


def follow_tracks(video: Video, first: int, mask: np.ndarray) -> np.ndarray:
    """Give each track of `fast_flow` its majority label in a mask. Later tracks are background."""
    labels = track("fast_flow", video, N_TRACKED)
    counts = count_overlaps(labels[first], mask, (labels.max() + 1, VOID_LABEL + 1))
    return counts.toarray().argmax(axis=1).astype(np.uint8)[labels]


BASELINES = {"warping": warp, "tracks": follow_tracks}


def score_video(method: str, video: Video, interval: int | None) -> list[float]:
    """Return J from the first mask and at an `interval`, and the total and propagation seconds per frame."""
    given, start = choose_masks(video, math.inf), time.process_time()
    graph = None if method in BASELINES else connect(method, video)
    built = time.process_time()
    if graph is None:
        predicted = BASELINES[method](video, *next(iter(given.items())))
    else:
        predicted = graph.propagate(given, ignore_label=VOID_LABEL)
    seconds = [(time.process_time() - each) / len(video.frames) for each in (start, built)]
    from_first, from_several = region_similarity(video, given, predicted), math.nan
    if graph is not None and interval is not None:
        given = choose_masks(video, interval)
        from_several = region_similarity(video, given, graph.propagate(given, ignore_label=VOID_LABEL))
    return [from_first, from_several, *seconds]


def main(argv: Sequence[str] | None = None) -> dict[str, list[float]]:
    """Print a row for each video and their mean, and return the means of each method."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=READERS, help="evaluate on this dataset")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    text = "evaluate these pretrained models, checkpoints, or the baselines warping and tracks"
    parser.add_argument("--methods", nargs="+", default=["fast_flow"], help=text)
    parser.add_argument("--every", type=positive_int, metavar="N", help="also give a mask every N frames")
    parser.add_argument("--videos", nargs="+", help="evaluate only these videos")
    parser.add_argument("--n_frames", type=positive_int, help="use only this many frames of each video")
    args = parser.parse_args(argv)
    videos = [
        each for each in read_videos(args.dataset, args.source) if each.name in (args.videos or [each.name])
    ]

    print("method,video,j_first_mask,j_several_masks,total_seconds,propagation_seconds")
    results = {}
    for method in args.methods:
        rows = []
        for video in videos:
            rows.append(score_video(method, video.shorten(args.n_frames), args.every))
            print(method, video.name, *(f"{each:.4f}" for each in rows[-1]), sep=",", flush=True)
        results[method] = np.ma.masked_invalid(rows).mean(axis=0).filled(math.nan).tolist()
        print(method, "mean", *(f"{each:.4f}" for each in results[method]), sep=",")
    return results


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
