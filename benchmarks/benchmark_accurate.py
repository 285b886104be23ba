"""Compare the pretrained models with each other, and the flow models with their controls, on video frames.

The frames and the numbers of superpixels are those of the other benchmarks: benchmark_extra_channels.py for
DAVIS, benchmark_jhmdb.py for J-HMDB, and benchmark_test_sets.py for SegTrack v2 and ViSal. davis_240p halves
the frames of DAVIS 2016 val before their flow is estimated. jhmdb_development has one frame of each title.

The control of `accurate_flow` is that of `fast_flow` with a copy of the head. Each control runs at the
resolution of `accurate_flow`, and halved as in `fast`. On development data, so do the flow models.

Scores are averaged over the frames of a video or title first. The standard errors treat these as the samples,
and those of the differences are paired.

    python -m benchmarks.benchmark_accurate davis DAVIS2016
"""

import argparse
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image
from tqdm import tqdm

from benchmarks import benchmark_jhmdb, benchmark_test_sets
from benchmarks.benchmark_extra_channels import Sample, choose_davis_frames, read_davis, read_frame
from benchmarks.benchmark_frame_gap import choose_frames
from benchmarks.benchmark_test_sets import Score, average_frames, segment, with_error
from benchmarks.control import load_control
from benchmarks.convert_videos import JHMDB_SPLITS, Video, list_jhmdb, read_videos, unpack_jhmdb
from lib import cli
from lib.cli.options import REPO_ROOT
from lib.cli.types import existing_dir
from lib.datasets.davis import find_davis
from lib.evaluation.tables import Row, group, write_csv
from lib.files.images import read_image
from lib.metrics import score_label_maps
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.runtime.reuse import NetworkCache
from ssn_superpixels import Segmenter

CONTROL = REPO_ROOT / "benchmarks/control.pth"
DEVELOPMENT_SETS = "davis", "davis_240p", "davis2017", "jhmdb_development"
TEST_SETS = "jhmdb", "segtrack", "visal"
# Each method is compared with these others, as far as both have run.
DIFFERENCES = {
    "accurate": ["fast"],
    "fast_flow": ["control", "halved control", "fast_flow --reduce 2"],
    "fast_flow --reduce 1": ["control", "halved control", "fast_flow"],
    "accurate_flow": ["control with head", "halved control with head", "accurate_flow --reduce 2"],
    "control": ["halved control"],
    "control with head": ["halved control with head"],
}
MEASURES = {
    "object IoU": "mean_iou_foreground",
    "ASA": "asa",
    "compactness": "compactness",
    "tiny": "tiny_fraction",
}


def load_models(dataset: str) -> dict[str, Segmenter]:
    """Return the methods for a dataset. Only DAVIS at 480p has frames that `fast_flow` halves."""
    names = "fast", "accurate", "fast_flow", "accurate_flow"
    models = {name: Segmenter.from_checkpoint(name) for name in names}
    for name, with_head in (("control", False), ("control with head", True)):
        models[name] = load_control(CONTROL, with_head=with_head)
        models[f"halved {name}"] = load_control(CONTROL, with_head=with_head, is_fine=False)
    if dataset in DEVELOPMENT_SETS:
        reduce = 1 if dataset in ("davis", "davis2017") else 2
        models[f"fast_flow --reduce {reduce}"] = Segmenter.from_checkpoint("fast_flow", reduce=reduce)
        models["accurate_flow --reduce 2"] = Segmenter.from_checkpoint("accurate_flow", reduce=2)
    return models


def read_samples(dataset: str, source: Path) -> Iterator[Sample]:
    """Yield the frames of a dataset. Those of one video or title are consecutive, and have its `scene`."""
    if dataset == "davis":
        yield from read_davis(source, find_davis(source) / "ImageSets/480p/val.txt")
    elif dataset == "davis2017":
        yield from read_davis(source, REPO_ROOT / "benchmarks/davis_several_objects.txt")
    elif dataset == "davis_240p":
        for video in read_videos("davis", find_davis(source)):
            yield from (_read_halved(video, idx) for idx in choose_davis_frames(len(video.frames)))
    elif dataset in JHMDB_SPLITS:
        is_test = dataset in TEST_SETS
        for title, files in list_jhmdb(dataset, source).items():
            for file in files if is_test else files[:1]:
                with TemporaryDirectory() as folder:
                    video = unpack_jhmdb(file, Path(folder))
                    n_frames = benchmark_jhmdb.N_FRAMES if is_test else 1
                    yield from _read_frames(title, video, choose_frames(video, n_frames))
    else:
        for video in read_videos(dataset, source):
            yield from _read_frames(video.name, video, benchmark_test_sets.choose_frames(video))


def _read_frames(scene: str, video: Video, indices: Iterable[int]) -> Iterator[Sample]:
    for idx in indices:
        yield read_frame(scene, video.frames, idx, video.read_labels(idx).astype(int))


def _read_halved(video: Video, idx: int) -> Sample:
    """Return a frame at half of its size, with the flow to its halved neighbors."""
    with TemporaryDirectory() as folder:
        files = [Path(folder, f"{number}.png") for number in range(3)]
        for frame, file in zip(video.frames[idx - 1 : idx + 2], files, strict=True):
            Image.fromarray(read_image(frame)).reduce(2).save(file)
        is_object = average_blocks(video.read_labels(idx)[..., None].astype(np.float32), 2)[..., 0] >= 0.5
        return read_frame(video.name, files, 1, is_object.astype(int))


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
            yield name, f"{title} at {count}", {**scores.spixels, **scores.pairs[0]}[metric]


def print_table(rows: Sequence[Row]) -> None:
    """Print a row for each measure and method, with its mean and its paired `DIFFERENCES`."""
    print("| measure | method | score | differences |")
    print("| --- | --- | ---: | --- |")
    for (measure,), measure_rows in sorted(group(rows, ["measure"]).items()):
        methods = group(measure_rows, ["method"]).items()
        scores = {name: np.array([row["score"] for row in videos]) for (name,), videos in methods}
        for name, ours in scores.items():
            others = [other for other in DIFFERENCES.get(name, ()) if other in scores]
            gains = [f"{with_error((ours - scores[other]).tolist(), 4)} over {other}" for other in others]
            print(f"| {measure} | {name} | {with_error(ours.tolist(), 4)} | {', '.join(gains)} |")


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print a table, and return the scores of each video or title."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("dataset", choices=DEVELOPMENT_SETS + TEST_SETS, help="evaluate on these")
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--scores", type=Path, help="write the scores of each video to this CSV file")
    args = parser.parse_args(argv)

    models, cache = load_models(args.dataset), NetworkCache()
    counts = (benchmark_jhmdb if args.dataset in JHMDB_SPLITS else benchmark_test_sets).SPIXEL_COUNTS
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
