"""Compare `accurate` and `accurate_flow` with `fast` and `fast_flow` on the frames of a video dataset.

The frames and the numbers of superpixels are those of the other benchmarks: benchmark_extra_channels.py for
DAVIS 2016 val, benchmark_jhmdb.py for the test titles of J-HMDB, and benchmark_test_sets.py for SegTrack v2
and ViSal. All models have their default settings.

Scores are averaged over the frames of a video or title first. The standard errors treat these as the samples,
and those of the differences are paired. The last difference separates the gain from motion from the gain from
the encoder.

    python -m benchmarks.benchmark_accurate davis DAVIS2016
"""

import argparse
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from tqdm import tqdm

from benchmarks import benchmark_jhmdb, benchmark_test_sets
from benchmarks.benchmark_extra_channels import Sample, read_davis, read_frame
from benchmarks.benchmark_frame_gap import choose_frames
from benchmarks.benchmark_test_sets import Score, average_frames, segment, with_error
from benchmarks.convert_videos import Video, list_jhmdb, read_videos, unpack_jhmdb
from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.davis import find_davis
from lib.evaluation.tables import Row, group, write_csv
from lib.metrics import score_label_maps
from lib.runtime.reuse import NetworkCache
from ssn_superpixels import Segmenter

MODELS = "fast", "accurate", "fast_flow", "accurate_flow"
DIFFERENCES = ("accurate", "fast"), ("accurate_flow", "fast_flow"), ("accurate_flow", "accurate")
MEASURES = {"object IoU": "mean_iou_foreground", "ASA": "asa"}


def read_samples(dataset: str, source: Path) -> Iterator[Sample]:
    """Yield the frames of a dataset. Those of one video or title are consecutive, and have its `scene`."""
    if dataset == "davis":
        yield from read_davis(source, find_davis(source) / "ImageSets/480p/val.txt")
    elif dataset == "jhmdb":
        for title, files in list_jhmdb(dataset, source).items():
            for file in files:
                with TemporaryDirectory() as folder:
                    video = unpack_jhmdb(file, Path(folder))
                    yield from _read_frames(title, video, choose_frames(video, benchmark_jhmdb.N_FRAMES))
    else:
        for video in read_videos(dataset, source):
            yield from _read_frames(video.name, video, benchmark_test_sets.choose_frames(video))


def _read_frames(scene: str, video: Video, indices: Iterable[int]) -> Iterator[Sample]:
    for idx in indices:
        yield read_frame(scene, video.frames, idx, video.read_labels(idx).astype(int))


def score_frame(
    sample: Sample, models: dict[str, Segmenter], counts: Sequence[int], cache: NetworkCache
) -> Iterator[Score]:
    """Yield each measure of each model. The encoder runs only once."""
    runs = [(name, count) for count in counts for name in models]
    with cache.for_image():
        label_maps = [segment(models[name], sample, count).labels for name, count in runs]
    results = score_label_maps(label_maps, sample.image_rgb, [sample.gt_labels], list(MEASURES.values()))
    for (name, count), scores in zip(runs, results, strict=True):
        for title, metric in MEASURES.items():
            yield name, f"{title} at {count}", scores.pairs[0][metric]


def print_table(rows: Sequence[Row]) -> None:
    """Print a row for each measure, with the mean of each model and the paired `DIFFERENCES`."""
    columns = ["measure", *MODELS, *(f"{ours} - {theirs}" for ours, theirs in DIFFERENCES)]
    print(f"| {' | '.join(columns)} |")
    print("| --- |" + " ---: |" * (len(columns) - 1))
    for (measure,), measure_rows in sorted(group(rows, ["measure"]).items()):
        of_models = group(measure_rows, ["method"])
        scores = {name: np.array([row["score"] for row in of_models[name,]]) for name in MODELS}
        cells = [*scores.values(), *(scores[ours] - scores[theirs] for ours, theirs in DIFFERENCES)]
        print(f"| {measure} | {' | '.join(with_error(each.tolist(), n_decimals=4) for each in cells)} |")


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print a table, and return the scores of each video or title."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=["davis", "jhmdb", "segtrack", "visal"], help="evaluate on these")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--scores", type=Path, help="write the scores of each video to this CSV file")
    args = parser.parse_args(argv)

    models, cache = {name: Segmenter.from_checkpoint(name) for name in MODELS}, NetworkCache()
    counts = (benchmark_jhmdb if args.dataset == "jhmdb" else benchmark_test_sets).SPIXEL_COUNTS
    samples = tqdm(read_samples(args.dataset, args.source), unit="frame", disable=None)
    rows: list[Row] = []
    for scene, frames in groupby(samples, lambda sample: sample.scene):
        scores = [score for sample in frames for score in score_frame(sample, models, counts, cache)]
        rows += average_frames(scene, scores)
    print_table(rows)
    if args.scores:
        write_csv(args.scores, rows)
    return rows


if __name__ == "__main__":
    cli.run(main)
