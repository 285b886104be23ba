"""Measure the region similarity J, the boundary measure F and the time of mask propagation.

As in DAVIS 2017 (Pont-Tuset et al., arXiv 1704.00675), J and F are averaged over the frames of an object, and
then over the objects. The given frames and the last frame do not count, and an object that is rightly absent
scores 1. Void pixels, and objects that no given mask shows, do not count either. See convert_videos.py for
the downloads. The method sam2 needs the package transformers, and downloads SAM 2.1 tiny.

    python -m benchmarks.benchmark_propagation davis2017 DAVIS2017/DAVIS --methods fast_flow copying warping

With --moving_objects, no mask is given. As in DAVIS 2016, all objects are joined into one foreground, and the
first and the last frame do not count.

    python -m benchmarks.benchmark_propagation davis DAVIS2016/DAVIS --moving_objects
"""

import argparse
import math
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from scipy.spatial import KDTree

from benchmarks.convert_videos import READERS, VOID_LABEL, Video, read_videos
from benchmarks.whole_videos import find_objects, open_source, track
from lib.apps.video_masks.discovery.motion import measure_motion
from lib.apps.video_masks.discovery.tracks import list_nodes, spread_track
from lib.apps.video_masks.mask_graph import MaskGraph
from lib.apps.video_masks.regions import no_progress
from lib.cli.types import existing_dir, positive_int
from lib.files.images import read_image
from lib.networks.detector import ContourNetwork
from lib.optflow.estimation import QUICK, estimate_video_flow
from lib.runtime.memory import keep_freed_memory
from lib.video.tracks import count_overlaps

N_TRACKED = 200  # superpixels per frame, the default of the command
BOUNDARY_TOLERANCE = 0.008  # of the diagonal of a frame
MOTION_THRESHOLD = 0.7  # Of 0.1, 0.2, ..., 0.9, this probability has the highest J on DAVIS 2016 val.
SAM2, SAM2_SIZE = "facebook/sam2.1-hiera-tiny", 1024


class Result(NamedTuple):
    """The scores of a method on one video."""

    scores: dict[int, np.ndarray]  # J and F of each object
    seconds: float  # of processor time per frame
    propagation_seconds: float  # without building the graph


def choose_masks(video: Video, interval: float) -> dict[int, np.ndarray]:
    """Return the first mask, and each further one that is at least `interval` frames after the last."""
    chosen: list[int] = []
    for idx in sorted(video.masks):
        if not chosen or idx - chosen[-1] >= interval:
            chosen.append(idx)
    return {idx: video.read_labels(idx) for idx in chosen}


def region_similarity(found: np.ndarray, expected: np.ndarray) -> float:
    """Return J, the IoU of two boolean masks."""
    union = np.count_nonzero(found | expected)
    return np.count_nonzero(found & expected) / union if union else 1.0


def boundary_measure(found: np.ndarray, expected: np.ndarray) -> float:
    """Return F, the harmonic mean of the precision and the recall of the boundary of a boolean mask."""
    ours, theirs = _list_boundary(found), _list_boundary(expected)
    if not (len(ours) and len(theirs)):
        return float(len(ours) == len(theirs))
    radius = math.ceil(BOUNDARY_TOLERANCE * math.hypot(*found.shape))
    precision, recall = (
        np.mean(KDTree(targets).query(points, distance_upper_bound=radius + 1)[0] <= radius)
        for points, targets in ((ours, theirs), (theirs, ours))
    )
    return float(2 * precision * recall / (precision + recall)) if precision + recall else 0.0


def _list_boundary(mask: np.ndarray) -> np.ndarray:
    """Return the pixels (n, 2) that differ from their right, lower or lower right neighbor."""
    block = np.ones((2, 2), np.uint8)
    return np.argwhere(cv2.morphologyEx(mask.astype(np.uint8), cv2.MORPH_GRADIENT, block, anchor=(0, 0)))


def score_objects(video: Video, given: Mapping[int, np.ndarray], masks: np.ndarray) -> dict[int, np.ndarray]:
    """Return J and F of each object in masks (T, H, W); nothing if no frame is left to evaluate."""
    scores: dict[int, list[tuple[float, float]]] = {}
    objects = np.setdiff1d(list(given.values()), [0, VOID_LABEL]).tolist()
    for idx in video.masks.keys() - {*given, len(video.frames) - 1}:
        truth = video.read_labels(idx)
        for label in objects:
            pair = (masks[idx] == label) & (truth != VOID_LABEL), truth == label
            scores.setdefault(label, []).append((region_similarity(*pair), boundary_measure(*pair)))
    return {label: np.mean(of_frames, axis=0) for label, of_frames in scores.items()}


def copy(video: Video, first: int, mask: np.ndarray) -> np.ndarray:
    """Repeat a mask in every frame."""
    return np.broadcast_to(mask, (len(video.frames), *mask.shape))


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


@cache
def load_sam2() -> Any:
    from transformers import Sam2VideoModel

    return Sam2VideoModel.from_pretrained(SAM2, use_kernels=False).eval()


def run_sam2(video: Video, first: int, mask: np.ndarray) -> np.ndarray:
    """Propagate a mask forward with SAM 2.1 tiny (Ravi et al., arXiv 2408.00714)."""
    from transformers import Sam2VideoInferenceSession

    def resize(values: Any, size: int | tuple[int, ...] = SAM2_SIZE) -> torch.Tensor:
        return F.interpolate(torch.as_tensor(values).float(), size, mode="bilinear")

    frames = np.stack([read_image(file) for file in video.frames]) / 255
    pixels = resize(np.moveaxis((frames - ContourNetwork.RGB_MEAN) / ContourNetwork.RGB_STD, -1, 1))
    session = Sam2VideoInferenceSession(pixels, *mask.shape, dtype=torch.float32)
    objects = np.setdiff1d(mask, [0, VOID_LABEL]).tolist()
    for label in objects:
        session.add_mask_inputs(
            session.obj_id_to_idx(label), first, resize(mask[None, None] == label).round()
        )
    session.obj_with_new_inputs = list(objects)
    masks = np.zeros((len(frames), *mask.shape), np.uint8)
    for output in load_sam2().propagate_in_video_iterator(session, start_frame_idx=first):
        logits = resize(output.pred_masks, mask.shape)[:, 0]
        masks[output.frame_idx] = np.where(logits.amax(dim=0) > 0, np.take(objects, logits.argmax(dim=0)), 0)
    return masks


BASELINES = {"copying": copy, "warping": warp, "tracks": follow_tracks, "sam2": run_sam2}


def score_video(method: str, video: Video, interval: float = math.inf, weights: Path | None = None) -> Result:
    """Evaluate a baseline from the first mask, or a model from masks at an `interval`."""
    given = choose_masks(video, math.inf if method in BASELINES else interval)
    start = built = time.process_time()
    if method in BASELINES:
        masks = BASELINES[method](video, *next(iter(given.items())))
    else:
        graph, built = open_source(method, video, weights).connect(no_progress, given), time.process_time()
        masks = np.stack([mask for _, mask in graph.iter_masks(given, VOID_LABEL, corrected=given)])
    seconds = [(time.process_time() - each) / len(video.frames) for each in (start, built)]
    return Result(score_objects(video, given, masks), *seconds)


def threshold_motion(graph: MaskGraph, threshold: float) -> np.ndarray:
    """Return the masks (T, H, W) of the regions that probably move, without clicks or propagation."""
    indices = range(len(graph.frames))
    nodes = list_nodes(graph.frames, indices)
    motion = measure_motion([graph.frames[idx] for idx in nodes])
    moving = spread_track({idx: own > threshold for idx, own in enumerate(motion)}, nodes, indices)
    return np.stack([mask > 0 for _, mask in graph.iter_tracks([moving], indices)])


def score_foreground(video: Video, masks: np.ndarray) -> dict[int, np.ndarray]:
    """Return J and F of Boolean masks (T, H, W) for all objects together, which get the label 1."""

    def join_objects(*files: Any) -> np.ndarray:
        labels = video.decode(*files)
        return np.where(labels == VOID_LABEL, VOID_LABEL, labels > 0)

    return score_objects(video._replace(decode=join_objects), {0: np.array(1)}, masks)


def score_moving_objects(
    model: str, video: Video, weights: Path | None, threshold: float
) -> dict[str, Result]:
    """Evaluate the first moving object, all of them, and a threshold on the motion, on the same graph."""
    start = time.process_time()
    source = open_source(model, video, weights)
    graph, built = source.connect(no_progress), time.process_time()
    labels, searched = find_objects(source), time.process_time()
    moving, thresholded = threshold_motion(graph, threshold), time.process_time()

    def score(masks: np.ndarray, seconds: float) -> Result:
        times = (built - start + seconds) / len(labels), seconds / len(labels)
        return Result(score_foreground(video, masks), *times)

    return {
        f"{model} first object": score(labels == 1, searched - built),
        f"{model} all objects": score(labels > 0, searched - built),
        f"{model} motion threshold": score(moving, thresholded - searched),
    }


def summarize(results: Sequence[Result]) -> dict[str, float]:
    """Average J and F over the objects, and J and the times also over the videos."""
    j, f = np.mean([each for result in results for each in result.scores.values()], axis=0)
    of_videos = [np.mean([each[0] for each in result.scores.values()]) for result in results]
    return {
        "J": j,
        "F": f,
        "J&F": (j + f) / 2,
        "J of videos": float(np.mean(of_videos)),
        "seconds per frame": float(np.mean([result.seconds for result in results])),
        "seconds for propagation": float(np.mean([result.propagation_seconds for result in results])),
    }


def main(argv: Sequence[str] | None = None) -> dict[str, dict[str, float]]:
    """Print a row for each object and a summary for each method, and return the summaries."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=READERS, help="evaluate on this dataset")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    text = f"evaluate these pretrained models, checkpoints, or the baselines {', '.join(BASELINES)}"
    parser.add_argument("--methods", nargs="+", default=["fast_flow"], help=text)
    text = "use this result of train_propagation.py instead of the pretrained network"
    parser.add_argument("--propagation_weights", type=Path, help=text)
    text = "give the models a mask every N frames, and not only the first one"
    parser.add_argument("--every", type=positive_int, default=math.inf, metavar="N", help=text)
    parser.add_argument("--videos", nargs="+", help="evaluate only these videos")
    parser.add_argument("--n_frames", type=positive_int, help="use only this many frames of each video")
    text = "let the models find the moving objects, and give them no mask"
    parser.add_argument("--moving_objects", action="store_true", help=text)
    text = "compare the moving objects with the regions that move with this probability"
    parser.add_argument("--motion_threshold", type=float, default=MOTION_THRESHOLD, help=text)
    args = parser.parse_args(argv)
    videos = [
        each for each in read_videos(args.dataset, args.source) if each.name in (args.videos or [each.name])
    ]
    if "sam2" in args.methods:
        load_sam2()  # Loading does not count in the time.

    print("method,video,object,j,f")
    summaries = {}
    for method in args.methods:
        results: dict[str, list[Result]] = {}
        for video in (each.shorten(args.n_frames) for each in videos):
            if args.moving_objects:
                rows = score_moving_objects(method, video, args.propagation_weights, args.motion_threshold)
            else:
                rows = {method: score_video(method, video, args.every, args.propagation_weights)}
            for row, result in rows.items():
                for label, (j, f) in result.scores.items():
                    print(f"{row},{video.name},{label},{j:.4f},{f:.4f}", flush=True)
                if result.scores:
                    results.setdefault(row, []).append(result)
        for row, of_videos in results.items():
            summaries[row] = summarize(of_videos)
            print(f"{row}:", ", ".join(f"{name} {value:.4f}" for name, value in summaries[row].items()))
    return summaries


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
