"""Measure how well a simulated user annotates videos with `VideoAnnotation`.

Each click gives its true label to the center of the deepest error. J is averaged over the objects of a frame,
then over the frames, and then over the videos. There are three protocols:

rounds     In each of six rounds, the user takes the worst frame that has no edit yet, gives it at most three
           clicks per object, and propagates. A second curve gives the true masks of these frames instead.
frames     The true first mask is propagated. Four evenly spaced frames then get six clicks per object.
automatic  The moving objects of a whole video get three clicks in one frame, which is the worst one or that
           at the first quartile of the errors. The foreground is evaluated in the 40 frames on either side.

The first two take the first 60 frames of DAVIS 2017 videos with a rider, and the last one takes SBI2015.

    python -m benchmarks.benchmark_corrections rounds DAVIS2017/DAVIS --plot benchmarks/corrections.png
"""

import argparse
from collections.abc import Iterator, Sequence
from copy import copy
from pathlib import Path

import numpy as np
from scipy.ndimage import distance_transform_edt

from benchmarks.benchmark_fixed_cameras import score_masks
from benchmarks.benchmark_propagation import region_similarity
from benchmarks.convert_videos import Video, read_videos
from lib.cli.types import existing_dir
from lib.files.images import read_image
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter, VideoAnnotation

N_FRAMES, N_ROUNDS, N_CLICKS, REACH = 60, 6, 3, 40
N_SINGLE_FRAMES, N_SINGLE_CLICKS = 4, 6
LARGE_LOSS = 0.02  # A click that loses more J is harmful.
RIDERS = ["horsejump-high", "motocross-jump", "scooter-black", "soapbox"]
PEOPLE = ["Board", "CAVIAR1", "CAVIAR2", "CaVignal", "Candela", "HallAndMonitor", "HumanBody2", "IBMtest2"]
VIDEOS = {"rounds": RIDERS, "frames": [*RIDERS, "bmx-trees", "kite-surf"], "automatic": PEOPLE}


def start_annotation(video: Video) -> VideoAnnotation:
    """Return an annotation without objects."""
    frames = [read_image(file) for file in video.frames]
    return VideoAnnotation(Segmenter.from_checkpoint("fast_flow"), frames, single_shot=True)


def find_error(labels: np.ndarray, truth: np.ndarray) -> tuple[tuple[int, int], int] | None:
    """Return the center of the deepest error, and its true label."""
    errors = [(labels == label) & (truth == 0) for label in np.unique(labels[labels > 0])]
    errors += [(truth == label) & (labels != label) for label in np.unique(truth[truth > 0])]
    depths = sum(distance_transform_edt(np.pad(error, 1))[1:-1, 1:-1] for error in errors if error.any())
    if not np.any(depths):
        return None
    point = divmod(int(np.argmax(depths)), truth.shape[1])
    return point, int(truth[point])


def score_frame(labels: np.ndarray, truth: np.ndarray, n_objects: int) -> float:
    """Return the mean J of the objects."""
    return float(np.mean([region_similarity(labels == k, truth == k) for k in range(1, n_objects + 1)]))


def annotate_in_rounds(
    annotation: VideoAnnotation, truths: np.ndarray, *, with_masks: bool
) -> Iterator[float]:
    """Yield the J of a video after each round."""
    n_objects, edited = int(truths.max()), [0]
    for _ in range(N_ROUNDS):
        idx = edited[-1]
        if with_masks:
            for label in range(1, n_objects + 1):
                annotation.add_mask(idx, truths[idx] == label, label)
        for _ in range(N_CLICKS * n_objects):
            if error := find_error(annotation.labels(idx), truths[idx]):
                annotation.click(idx, *error)
        scores = np.array(
            [score_frame(*pair, n_objects) for pair in zip(annotation.propagate(), truths, strict=True)]
        )
        yield scores.mean()
        scores[edited] = np.inf
        edited.append(int(scores.argmin()))


def correct_frames(annotation: VideoAnnotation, truths: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the J of some propagated frames before the first click, and after each one."""
    n_objects = int(truths.max())
    for label in range(1, n_objects + 1):
        annotation.add_mask(0, truths[0] == label, label)
    annotation.propagate()
    for idx in np.linspace(0, len(truths) - 1, N_SINGLE_FRAMES + 1).astype(int)[1:].tolist():
        scores = [score_frame(annotation.labels(idx), truths[idx], n_objects)]
        for _ in range(N_SINGLE_CLICKS * n_objects):
            if error := find_error(annotation.labels(idx), truths[idx]):
                annotation.click(idx, *error)
            scores.append(score_frame(annotation.labels(idx), truths[idx], n_objects))
        yield np.array(scores)


def correct_moving_objects(annotation: VideoAnnotation, truths: np.ndarray) -> Iterator[list[float]]:
    """Yield the J of the foreground (T, H, W) before and after the correction of one frame."""
    annotation.add_moving_objects()
    found = annotation.propagate() > 0
    ranked = np.argsort(-np.sum(found != truths, axis=(1, 2)))
    for idx in ranked[[0, len(ranked) // 4]].tolist():
        trial, near = copy(annotation), slice(max(0, idx - REACH), idx + REACH + 1)
        for _ in range(N_CLICKS):
            labels = trial.labels(idx)
            if error := find_error(np.sign(labels), truths[idx].astype(int)):
                point, is_object = error
                # A missing part belongs to the nearest object, if the frame has one.
                nearest = distance_transform_edt(labels == 0, return_distances=False, return_indices=True)
                label = labels[tuple(nearest)][point] or max(trial.objects, default=0) + 1
                trial.click(idx, point, is_object * label)
        yield [score_masks(each[near] > 0, truths[near]) for each in (found, trial.propagate())]


def plot_rounds(curves: np.ndarray, path: Path) -> None:
    """Draw the mean curves (2, N_ROUNDS) with clicks and with true masks."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axes = figure.subplots()
    for curve, name in zip(curves, ("at most three clicks per object", "true masks"), strict=True):
        axes.plot(range(1, N_ROUNDS + 1), curve, marker="o", label=name)
    axes.set(xlabel="round, in which one more frame is corrected", ylabel="J of the whole video")
    axes.grid(alpha=0.3)
    axes.legend(loc="lower right")
    figure.savefig(path, dpi=110)


def score_video(protocol: str, video: Video) -> list:
    """Return the rows of scores of a video."""
    video = video.shorten(None if protocol == "automatic" else N_FRAMES)
    annotation = start_annotation(video)
    truths = np.stack([video.read_labels(idx) for idx in range(len(video.frames))])
    if protocol == "automatic":
        return list(correct_moving_objects(annotation, truths > 0))
    if protocol == "rounds":
        return [[[*annotate_in_rounds(copy(annotation), truths, with_masks=each)] for each in (False, True)]]
    # The last column is the fraction of the clicks that lose much.
    return [
        [*each[:: truths.max()], np.mean(np.diff(each) < -LARGE_LOSS)]
        for each in correct_frames(annotation, truths)
    ]


def main(argv: Sequence[str] | None = None) -> np.ndarray:
    """Print the scores of each video, and return their mean."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("protocol", choices=VIDEOS, help="simulate this kind of work")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--videos", nargs="+", help="evaluate these videos instead of those of the protocol")
    parser.add_argument("--plot", type=Path, help="draw the curves of the rounds in this file")
    args = parser.parse_args(argv)
    videos = read_videos("sbi2015" if args.protocol == "automatic" else "davis2017", args.source)
    columns = {
        "rounds": "J after each round, with clicks and with true masks",
        "frames": f"J after 0 to {N_SINGLE_CLICKS} clicks per object, and the fraction of harmful clicks",
        "automatic": "J before and after the correction",
    }
    print(columns[args.protocol])
    rows = []
    for video in (each for each in videos if each.name in (args.videos or VIDEOS[args.protocol])):
        rows.append(np.mean(score_video(args.protocol, video), axis=0))
        print(video.name, rows[-1].round(3).tolist(), flush=True)
    if not rows:
        parser.error(f"{args.source} has none of the videos")
    mean = np.mean(rows, axis=0)
    print("mean", mean.round(3).tolist())
    if args.plot and args.protocol == "rounds":
        plot_rounds(mean, args.plot)
    return mean


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
