"""Fit the weights with which a fixed camera tells the foreground, and print them for background.py.

A logistic regression predicts the annotated foreground of each region, in evenly spaced frames of eleven
videos of SBI2015. Each frame has the same weight, relative to the area of its objects. Each video is also
converted to grayscale, so that the weights do not rely on color.

    python -m benchmarks.fit_foreground SBI2015_dataset
"""

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from sklearn.linear_model import LogisticRegression

from benchmarks.benchmark_fixed_cameras import read_fixed_cameras
from benchmarks.convert_videos import Video
from benchmarks.whole_videos import connect
from lib.apps.video_masks.discovery.background import describe_regions
from lib.apps.video_masks.discovery.fixed_camera import compare_with_background
from lib.apps.video_masks.discovery.motion import measure_motion
from lib.apps.video_masks.discovery.objects import search_shot
from lib.apps.video_masks.discovery.tracks import label_regions
from lib.apps.video_masks.propagation.masks import measure_labels
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.regions import FrameRegions, no_progress
from lib.cli.types import existing_dir

N_FRAMES = 30  # of each video


def collect_samples(video: Video, frames: Sequence[FrameRegions]) -> Iterator[np.ndarray]:
    """Yield the cues of the regions of a frame, followed by their areas of background and foreground."""
    indices = [idx for idx, frame in enumerate(frames) if not frame.is_repeat]
    colored = [frames[idx] for idx in indices]
    gray = [replace(frame, small_rgb=frame.small_rgb.mean(axis=2, keepdims=True)) for frame in colored]
    motion = measure_motion(colored)
    objects = search_shot(load_propagator(), colored, motion, no_progress, map)
    labels = label_regions(colored, [each.track for each in objects])
    chosen = set(np.linspace(0, len(indices) - 1, N_FRAMES).astype(int))
    for version in (colored, gray):
        for idx, change in enumerate(compare_with_background(version, labels, motion)):
            if change is None or idx not in chosen or indices[idx] not in video.masks:
                continue
            frame, truth = version[idx], np.sign(video.read_labels(indices[idx]))
            areas = measure_labels(frame, truth, 2).toarray() * frame.graph.sizes[:, None]
            if truth.any():
                cues = describe_regions(frame, change.contrast, motion[idx], labels[idx] > 0)
                yield np.column_stack([cues, areas / areas[:, 1].sum()])


def fit_weights(samples: np.ndarray) -> LogisticRegression:
    """Fit the rows of `collect_samples`. Each region occurs once for each class, with its area as weight."""
    cues, areas = samples[:, :-2], samples[:, -2:]
    model = LogisticRegression(alpha=1 / 30, solver="newton-cholesky")
    return model.fit(np.vstack([cues, cues]), np.repeat([0, 1], len(cues)), areas.T.ravel())


def main(argv: Sequence[str] | None = None) -> LogisticRegression:
    """Print and return the weights."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    samples: list[np.ndarray] = []
    for video in read_fixed_cameras(parser.parse_args(argv).source):
        samples += collect_samples(video, connect("fast_flow", video, frame_gap="auto")._linked.frames)
    model = fit_weights(np.vstack(samples))
    weights = tuple(model.coef_[0].round(1).tolist())
    print(f"CUE_WEIGHTS, INTERCEPT = {weights}, {model.intercept_[0]:.1f}")
    return model


if __name__ == "__main__":
    main()
