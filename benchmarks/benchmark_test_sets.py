"""Evaluate superpixels, clicks, mask propagation and moving objects on SegTrack v2 or ViSal.

The protocol is fixed, so it has no options. See convert_videos.py for the downloads.

- Superpixels are evaluated by object IoU, on at most 20 evenly spaced annotated frames of each video.
  SLIC and the predecessor cannot produce an exact number, so the closest of three tries counts.
  SLIC has the settings of baselines.py.
- Clicks select each visible object of the same frames, at 200 superpixels, as in benchmark_clicks.py.
  For these, `fast_flow` has the resolution of its control.
- Propagation and moving objects have the defaults of propagate_masks.py.
- The first mask is propagated, and J and F cover all other annotated frames, including the last one.
  An object that is rightly absent scores 1.
- The moving objects are found without a mask, and evaluated as one foreground, as in
  benchmark_propagation.py. The threshold on the motion is the one that was tuned on DAVIS 2016.

Scores are averaged over the objects of a frame, then over the frames of a video, and then over the videos.
Standard errors treat each video as one sample. Those of the differences to `fast_flow` are paired.
The scores also hold the speed of the objects, for plot_speed.py.

    python -m benchmarks.benchmark_test_sets segtrack SegTrackv2 --control benchmarks/control.pth
"""

import argparse
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.baselines import VIDEO_SLIC
from benchmarks.benchmark_clicks import click_and_score
from benchmarks.benchmark_extra_channels import Sample, read_frame
from benchmarks.benchmark_predecessor import load_predecessor
from benchmarks.benchmark_propagation import (
    MOTION_THRESHOLD,
    boundary_measure,
    copy,
    region_similarity,
    score_foreground,
    threshold_motion,
)
from benchmarks.control import Control
from benchmarks.convert_videos import Video, read_videos
from benchmarks.whole_videos import find_objects, open_source
from lib import cli
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.regions import no_progress
from lib.cli.types import existing_dir, weight_file
from lib.datasets.base import SegmentedImage
from lib.evaluation.methods import SLIC, Setting
from lib.evaluation.tables import Row, group, mean, standard_error, write_csv
from lib.metrics import score_label_maps
from lib.pipeline.encoding.motion import remove_camera_motion
from lib.segmentation.segmenter import at_base_resolution
from ssn_superpixels import InputError, Segmenter, Superpixels

FLOW_MODEL = "fast_flow"
MAX_FRAMES = 20
SPIXEL_COUNTS = 10, 50, 200
CLICK_COUNTS, N_CLICK_SPIXELS = (1, 3, 5), 200
# These are the position scale and the flow scale that benchmark_predecessor.py chose for each number of
# superpixels, on training videos of DAVIS 2016.
PREDECESSOR_SCALES = {53: (10.0, 1.5), 224: (2.5, 0.5)}

Score = tuple[str, str, float]  # a method, a measure, and its value in one frame


def load_models(control: Path | None) -> dict[str, Segmenter]:
    """Return the models to compare, by name. Raises `InputError` if the control takes flow."""
    models = {"fast": Segmenter.from_checkpoint("fast")}
    if control:
        models["control"] = Control.from_checkpoint(control)
        if models["control"].model.inputs.is_flow:
            raise InputError(f"the control must not take flow, but {control} does")
    return models | {FLOW_MODEL: Segmenter.from_checkpoint(FLOW_MODEL)}


def choose_frames(video: Video) -> list[int]:
    """Return the indices of evenly spaced annotated frames, from the first one to the last one."""
    annotated = sorted(video.masks)
    positions = np.linspace(0, len(annotated) - 1, min(MAX_FRAMES, len(annotated)))
    return [annotated[round(position)] for position in positions]


def segment(model: Segmenter, sample: Sample, n_spixels: int) -> Superpixels:
    """Segment a frame. Only a flow model gets the flow."""
    return model(sample.image_rgb, n_spixels, flow=sample.flow if model.model.inputs.is_flow else None)


def match_count(sample: Sample, n_spixels: int, predecessor: Segmenter | None = None) -> np.ndarray:
    """Return the labels of SLIC or of the predecessor, with the request adjusted to give `n_spixels`."""
    if predecessor is None:
        method = VIDEO_SLIC[n_spixels]
    else:
        method = replace(SLIC, label=lambda _, n_requested: segment(predecessor, sample, n_requested).labels)
    (labels,) = method.segment(SegmentedImage(sample.frame, sample.image_rgb, []), [Setting(n_spixels)])
    return labels


def score_superpixels(
    sample: Sample, models: Mapping[str, Segmenter], predecessors: Mapping[int, Segmenter]
) -> Iterator[Score]:
    """Yield the object IoU, the measured number and the fraction of tiny superpixels of each method."""
    label_maps = {}
    for count in SPIXEL_COUNTS:
        label_maps["SLIC", count] = match_count(sample, count)
        for name, model in models.items():
            label_maps[name, count] = segment(model, sample, count).labels
    for count, predecessor in predecessors.items():
        label_maps["predecessor", count] = match_count(sample, count, predecessor)

    metrics = ["mean_iou_foreground", "n_spixels", "tiny_fraction"]
    results = score_label_maps(list(label_maps.values()), sample.image_rgb, [sample.gt_labels], metrics)
    for (name, count), scores in zip(label_maps, results, strict=True):
        yield name, f"object IoU at {count}", scores.pairs[0]["mean_iou_foreground"]
        yield name, f"superpixels at {count}", scores.spixels["n_spixels"]
        yield name, f"tiny at {count}", scores.spixels["tiny_fraction"]


def score_clicks(sample: Sample, models: Mapping[str, Segmenter]) -> Iterator[Score]:
    """Yield the mean IoU of the objects after each number of clicks. It is NaN in a frame without objects."""
    objects = [sample.gt_labels == label for label in np.setdiff1d(sample.gt_labels, 0)]
    for name, model in models.items():
        regions = segment(at_base_resolution(model), sample, N_CLICK_SPIXELS)
        curves = [click_and_score(regions, truth, n_clicks=max(CLICK_COUNTS))[1] for truth in objects]
        for n_clicks in CLICK_COUNTS:
            yield name, f"IoU after click {n_clicks}", mean(ious[n_clicks - 1] for ious in curves)


def score_propagation(video: Video, source: VideoSource) -> Iterator[Score]:
    """Yield the mean J and F of the objects of the first mask, in each later annotated frame."""
    first, *later = sorted(video.masks)
    given = video.read_labels(first)
    objects = np.setdiff1d(given, 0)
    results = {
        "copying": copy(video, first, given),
        FLOW_MODEL: np.stack(list(source.propagate({first: given}, {}, no_progress))),
    }
    for idx in later:
        truth = video.read_labels(idx)
        for name, masks in results.items():
            for measure, compare in (("J", region_similarity), ("F", boundary_measure)):
                yield name, measure, mean(compare(masks[idx] == label, truth == label) for label in objects)


def score_moving_objects(video: Video, source: VideoSource) -> Iterator[Score]:
    """Yield J and F of all moving objects together, of the first one, and of a threshold on the motion."""
    labels = find_objects(source)
    foregrounds = {
        FLOW_MODEL: labels > 0,
        "first object": labels == 1,
        "motion threshold": threshold_motion(source.connect(no_progress), MOTION_THRESHOLD),
    }
    for name, masks in foregrounds.items():
        for j, f in score_foreground(video, masks).values():
            yield name, "J without a mask", j
            yield name, "F without a mask", f


def score_speed(sample: Sample) -> Score:
    """Return the median speed of the annotated pixels relative to the camera, in pixels per frame."""
    assert sample.flow is not None
    is_object, speeds = sample.gt_labels > 0, []
    for flow in np.split(sample.flow.channels, 2, axis=2):
        if flow.any() and is_object.any():  # A direction is 0 at the end of a shot.
            speeds.append(float(np.median(np.linalg.norm(remove_camera_motion(flow)[is_object], axis=1))))
    return "DIS", "speed", mean(speeds)


def average_frames(name: str, scores: Iterable[Score]) -> Iterator[Row]:
    """Yield a row for each method and measure, with the mean score of the frames of a video."""
    frame_values: dict[tuple[str, str], list[float]] = {}
    for method, measure, value in scores:
        frame_values.setdefault((method, measure), []).append(value)
    for (method, measure), values in frame_values.items():
        yield {"video": name, "method": method, "measure": measure, "score": round(mean(values), 5)}


def score_video(
    video: Video, models: Mapping[str, Segmenter], predecessors: Mapping[int, Segmenter]
) -> Iterator[Row]:
    """Return a row for each method and measure, with the mean score of the frames."""
    scores: list[Score] = []
    for idx in choose_frames(video):
        sample = read_frame(video.name, video.frames, idx, video.read_labels(idx).astype(int))
        scores += score_superpixels(sample, models, predecessors)
        scores += score_clicks(sample, models)
        scores.append(score_speed(sample))
    source = open_source(FLOW_MODEL, video)
    scores += score_propagation(video, source)
    scores += score_moving_objects(video, source)
    return average_frames(video.name, scores)


def with_error(scores: Sequence[float], n_decimals: int = 3) -> str:
    """Return the mean of some scores with its standard error, as text."""
    error = standard_error(scores)
    return f"{mean(scores):.{n_decimals}f} ± {math.nan if error is None else error:.{n_decimals}f}"


def print_table(rows: Sequence[Row]) -> None:
    """Print the mean of each measure over the videos, and its difference to the flow model."""
    print(f"| measure | method | score | `{FLOW_MODEL}` minus the method |")
    print("| --- | --- | ---: | ---: |")
    for (measure,), measure_rows in group(rows, ["measure"]).items():
        ours = {row["video"]: row["score"] for row in measure_rows if row["method"] == FLOW_MODEL}
        for (method,), videos in group(measure_rows, ["method"]).items():
            score, difference = with_error([row["score"] for row in videos]), ""
            if ours and method != FLOW_MODEL:
                difference = with_error([ours[row["video"]] - row["score"] for row in videos])
            print(f"| {measure} | {method} | {score} | {difference} |")


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=["segtrack", "visal"], help="evaluate on this dataset")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--control", type=weight_file, help="also evaluate this result of train_control.py")
    text = "also evaluate this flow checkpoint of vvarga90/ssn-pytorch-optflow"
    parser.add_argument("--predecessor", type=weight_file, help=text)
    parser.add_argument("--scores", type=Path, help="write the scores of each video to this CSV file")
    return parser


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print a table, and return the scores of each video."""
    args = build_parser().parse_args(argv)
    models = load_models(args.control)
    videos = read_videos(args.dataset, args.source)
    predecessors = {}
    if args.predecessor:
        for count, scales in PREDECESSOR_SCALES.items():
            predecessors[count] = load_predecessor(args.predecessor, *scales)

    rows: list[Row] = []
    for video in videos:
        print(f"{video.name}: {len(video.frames)} frames, {len(video.masks)} annotated", flush=True)
        rows += score_video(video, models, predecessors)
    print_table(rows)
    if args.scores:
        write_csv(args.scores, rows)
    return rows


if __name__ == "__main__":
    cli.run(main)
