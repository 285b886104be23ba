"""Compare the moving objects with OpenCV's MOG2 on eleven whole videos of SBI2015.

The score is the J of the foreground, averaged over the frames that show an object, and then over the videos.
The uncertain rim of an annotated object counts as foreground. MOG2 first learns every fourth frame of a
video, and is tuned on these frames. Its masks are cleaned of small components and holes.

    python -m benchmarks.benchmark_fixed_cameras SBI2015_dataset
"""

import argparse
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np

from benchmarks.benchmark_propagation import region_similarity
from benchmarks.convert_videos import Video, read_videos
from benchmarks.whole_videos import find_objects, open_source
from lib.cli.types import existing_dir
from lib.files.images import read_image
from lib.runtime.memory import keep_freed_memory

# Two of these show leaves that cover the whole frame, and the third has only six frames.
SKIPPED = "Foliage", "Snellen", "Toscana"
TUNING_STEP = 4  # frames


class Mog2(NamedTuple):
    """The settings of MOG2, and of the cleaning of its masks."""

    threshold: int
    removes_shadows: bool
    background_ratio: float
    closing: int  # diameter in pixels


MOG2_SETTINGS = [Mog2(*each) for each in product((16, 36), (True, False), (0.9, 0.6), (5, 11))]


def read_fixed_cameras(source: Path) -> list[Video]:
    """Return the videos of SBI2015 that are evaluated."""
    return [video for video in read_videos("sbi2015", source) if video.name not in SKIPPED]


def score_masks(masks: Iterable[np.ndarray], truths: Iterable[np.ndarray]) -> float:
    """Return the mean J of Boolean masks, in the frames that show an object."""
    pairs = zip(masks, truths, strict=True)
    return float(np.mean([region_similarity(mask, truth) for mask, truth in pairs if truth.any()]))


def run_mog2(images: Sequence[np.ndarray], settings: Mog2, step: int = 1) -> Iterator[np.ndarray]:
    """Learn the background from every `step`-th frame (H, W, 3), and yield the foreground of each one."""
    learned = images[::step]
    model = cv2.createBackgroundSubtractorMOG2(len(learned), settings.threshold, settings.removes_shadows)
    for idx in np.random.default_rng(0).permutation(len(learned)).tolist():  # No part is favored.
        model.apply(learned[idx])
    model.setBackgroundRatio(settings.background_ratio)
    disk = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (settings.closing, settings.closing))
    for image in images:
        mask = cv2.medianBlur((model.apply(image, learningRate=0) == 255).astype(np.uint8), 3)
        yield cv2.medianBlur(cv2.morphologyEx(mask, cv2.MORPH_CLOSE, disk), 5) > 0


def read_annotated(video: Video, step: int = 1) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Return every `step`-th annotated frame, and its foreground."""
    chosen = sorted(video.masks)[::step]
    return [read_image(video.frames[idx]) for idx in chosen], [video.read_labels(idx) > 0 for idx in chosen]


def tune_mog2(videos: Sequence[Video]) -> Mog2:
    """Return the settings with the highest mean J."""
    sums = np.zeros(len(MOG2_SETTINGS))
    for video in videos:
        images, truths = read_annotated(video, TUNING_STEP)
        sums += [score_masks(run_mog2(images, settings), truths) for settings in MOG2_SETTINGS]
    return MOG2_SETTINGS[sums.argmax()]


def main(argv: Sequence[str] | None = None) -> np.ndarray:
    """Print a row for each video, and return the mean J of our objects and of MOG2."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    videos = read_fixed_cameras(parser.parse_args(argv).source)
    settings, scores = tune_mog2(videos), []
    print("video,j,j_of_mog2,n_labels,seconds_per_frame")
    for video in videos:
        start = time.process_time()
        labels = find_objects(open_source("fast_flow", video))
        seconds = (time.process_time() - start) / len(labels)
        images, truths = read_annotated(video)
        ours = score_masks((labels[idx] > 0 for idx in sorted(video.masks)), truths)
        theirs = score_masks(run_mog2(images, settings, TUNING_STEP), truths)
        print(f"{video.name},{ours:.4f},{theirs:.4f},{labels.max()},{seconds:.3f}", flush=True)
        scores.append([ours, theirs])
    means = np.mean(scores, axis=0)
    print(f"mean J: {means[0]:.4f}, compared with {means[1]:.4f} for {settings}")
    return means


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
