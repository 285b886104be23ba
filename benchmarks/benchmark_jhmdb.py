"""Measure the gain from optical flow on the test titles of J-HMDB.

The protocol is fixed, so it has no options. See convert_videos.py for the download.

- Three evenly spaced frames of each clip count, which lie at least four frames away from its ends.
- The measure is the object IoU at 10 and at 50 superpixels. The masks are fitted body models, which miss hair
  and loose clothes, so higher counts would measure their errors.
- The methods are SLIC, `fast`, the control and `fast_flow`. The models have their default settings, and SLIC
  has those of baselines.py. It cannot produce an exact number, so the closest of three tries counts.
- Among several controls, the one with the highest mean of both scores on the development titles counts.

Scores are averaged over the frames of a title, and then over the titles. Standard errors treat each title as
one sample, because its clips show the same people. Those of the differences to `fast_flow` are paired.

    python -m benchmarks.benchmark_jhmdb jhmdb JHMDB --control benchmarks/control.pth
"""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tqdm import tqdm

from benchmarks.benchmark_extra_channels import read_frame
from benchmarks.benchmark_frame_gap import choose_frames
from benchmarks.benchmark_test_sets import (
    FLOW_MODEL,
    Score,
    average_frames,
    load_models,
    match_count,
    print_table,
    score_speed,
    segment,
)
from benchmarks.convert_videos import JHMDB_SPLITS, Video, list_jhmdb, unpack_jhmdb
from lib import cli
from lib.cli.types import existing_dir, weight_file
from lib.evaluation.tables import Row, group, write_csv
from lib.metrics import score_label_maps
from ssn_superpixels import Segmenter

N_FRAMES = 3  # per clip
SPIXEL_COUNTS = 10, 50


def score_frame(video: Video, idx: int, models: Mapping[str, Segmenter]) -> Iterator[Score]:
    """Yield the object IoU of each method, SLIC's number of superpixels, and the speed of the motion."""
    sample = read_frame(video.name, video.frames, idx, video.read_labels(idx).astype(int))
    for count in SPIXEL_COUNTS:
        label_maps = {"SLIC": match_count(sample, count)}
        label_maps |= {name: segment(model, sample, count).labels for name, model in models.items()}
        metrics = ["mean_iou_foreground", "n_spixels"]
        results = score_label_maps(list(label_maps.values()), sample.image_rgb, [sample.gt_labels], metrics)
        for name, scores in zip(label_maps, results, strict=True):
            yield name, f"object IoU at {count}", scores.pairs[0]["mean_iou_foreground"]
            if name == "SLIC":
                yield name, f"superpixels at {count}", scores.spixels["n_spixels"]
    yield score_speed(sample)


def score_title(files: Sequence[Path], models: Mapping[str, Segmenter]) -> Iterator[Score]:
    """Yield the scores of the frames of some clips."""
    for file in files:
        with TemporaryDirectory() as folder:
            video = unpack_jhmdb(file, Path(folder))
            for idx in choose_frames(video, N_FRAMES):
                yield from score_frame(video, idx, models)


def print_gains(rows: Sequence[Row]) -> None:
    """Print the median gain of the flow model over the control, and the number of titles that gain."""
    groups = group(rows, ["measure", "method"])
    for count in SPIXEL_COUNTS:
        ours, control = (groups[f"object IoU at {count}", method] for method in (FLOW_MODEL, "control"))
        gains = [row["score"] - other["score"] for row, other in zip(ours, control, strict=True)]
        n_gaining = sum(gain > 0 for gain in gains)
        print(
            f"{count} superpixels: median gain {median(gains):+.3f}; {n_gaining} of {len(gains)} titles gain"
        )


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print a table, and return the scores of each title."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("split", choices=JHMDB_SPLITS, help="evaluate on the test or the development titles")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--control", type=weight_file, help="also evaluate this result of train_control.py")
    parser.add_argument("--scores", type=Path, help="write the scores of each title to this CSV file")
    args = parser.parse_args(argv)

    models = load_models(args.control)
    rows: list[Row] = []
    for title, files in tqdm(list_jhmdb(args.split, args.source).items(), unit="title", disable=None):
        rows += average_frames(title, score_title(files, models))
    print_table(rows)
    if args.control:
        print_gains(rows)
    if args.scores:
        write_csv(args.scores, rows)
    return rows


if __name__ == "__main__":
    cli.run(main)
