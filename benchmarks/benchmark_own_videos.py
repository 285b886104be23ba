"""Measure what training with flow gains on videos of which only a few frames are annotated.

Each dataset is divided as a user would have it: early frames train, a few frames in the middle validate, and
late frames test. The generated fish are always included, and are tested on other videos. `fast_flow` is
fine-tuned with the default recipe, and the control is adapted without flow. Both runs are repeated with each
seed, and their `last_model.pth` is evaluated at 50 superpixels. An interrupted benchmark continues its runs.

A run takes two to eight minutes on one core. See convert_videos.py for the downloads.

    python -m benchmarks.benchmark_own_videos --sbi2015 SBI2015_dataset --xiph svxbench --out_dir own_videos
"""

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

import train_base_model
import train_optflow_composite_model
from benchmarks.benchmark_extra_channels import Sample, read_annotated_frames
from benchmarks.convert_videos import DEVELOPMENT_READERS, VOID_LABEL, Video, read_videos, write_video
from demo import make_videos
from lib.cli.types import existing_dir, positive_int
from lib.evaluation.tables import mean
from lib.metrics import score_label_maps
from ssn_superpixels import Segmenter

N_SPIXELS = 50
WITH_CLASSES = ("xiph", "camvid")  # These are evaluated by ASA, and the others by object IoU.
_N_VAL_VIDEOS = 5
_N_BMS_FRAMES = 52  # Only the first frames of BMS-26 are annotated at short intervals.
# Each clip of SBI2015 has 60 frames, and starts at a frame with objects. Three other videos are not used.
_N_SBI_FRAMES = 60
_SBI_STARTS = {
    **{"Board": 60, "CAVIAR1": 100, "CAVIAR2": 200, "CaVignal": 170, "Candela": 0, "HallAndMonitor": 80},
    **{"HighwayI": 100, "HighwayII": 100, "HumanBody2": 200, "IBMtest2": 20, "PeopleAndFoliage": 100},
}

Part = tuple[str, Video, Sequence[int]]  # a split, a video, and the indices of its annotated frames


def divide(dataset: str, videos: list[Video]) -> Iterator[Part]:
    """Yield the frames of a dataset that are annotated in each split."""
    if dataset == "camvid":
        splits = {"train": range(1, 40, 4), "val": range(47, 57, 2), "test": range(66, 100, 3)}
        for split, annotated in splits.items():
            yield split, videos[0]._replace(name=f"street_{split}"), annotated
    elif dataset == "davis":
        trained, others = videos[1::2], videos[::2]
        for split, chosen, times in (
            ("train", trained, (0.05, 0.25)),
            ("val", others[:_N_VAL_VIDEOS], (0.4,)),
            ("test", trained, (0.55, 0.7, 0.85)),
        ):
            for video in chosen:
                yield split, video, [int(time * len(video.frames)) for time in times]
    else:
        clips = list(shorten(dataset, videos))
        n_masks = 2 if len(clips) < 14 else 1  # per video, for about twenty training frames in total
        for clip in clips:
            yield "train", clip, choose_frames(clip, np.linspace(0.05, 0.3, n_masks))
            yield "test", clip, choose_frames(clip, np.linspace(0.65, 0.95, n_masks + 1))
        for clip in clips[:: max(1, len(clips) // _N_VAL_VIDEOS)][:_N_VAL_VIDEOS]:
            # Training would skip a video whose name is in both splits.
            yield "val", clip._replace(name=f"{clip.name}_val"), choose_frames(clip, np.array([0.45]))


def shorten(dataset: str, videos: list[Video]) -> Iterator[Video]:
    """Yield a short clip of each long video."""
    for video in videos:
        start, n_frames = 0, _N_BMS_FRAMES if dataset == "bms26" else len(video.frames)
        if dataset == "sbi2015":
            if video.name not in _SBI_STARTS:
                continue
            start, n_frames = _SBI_STARTS[video.name], _N_SBI_FRAMES
        masks = {idx - start: files for idx, files in video.masks.items() if start <= idx < start + n_frames}
        yield video._replace(frames=video.frames[start : start + n_frames], masks=masks)


def choose_frames(video: Video, times: np.ndarray) -> list[int]:
    """Return the frames at some fractions of those that have two neighbors and at least two segments."""
    inner = [idx for idx in video.masks if 0 < idx < len(video.frames) - 1]
    usable = [idx for idx in inner if len(np.setdiff1d(video.read_labels(idx), VOID_LABEL)) > 1]
    return sorted({usable[int(time * len(usable))] for time in times})


def lay_out(dataset: str, source: Path | None, folder: Path) -> None:
    """Write the train, val and test folders of a dataset. The fish have no `source`."""
    if source is None:
        make_videos.main(folder)
        return
    for split, video, annotated in divide(dataset, read_videos(dataset, source)):
        write_video(folder / split, video, annotated, as_jpeg=dataset in ("camvid", "davis"))


def train(method: str, data_root: Path, out_dir: Path, options: Sequence[str]) -> Path:
    """Train the "control" or the "flow" model, and return its last checkpoint."""
    common = [f"--data_root={data_root}", f"--ignore_label={VOID_LABEL}", f"--out_dir={out_dir}"]
    common += ["--resume=auto", *options]
    if method == "flow":
        train_optflow_composite_model.main([*common, "--flow"])
    else:
        train_base_model.main([*common, "--recipe=adapt", "--vertical_flips=False", "--quarter_turns=False"])
    return out_dir / "last_model.pth"


def evaluate(weights: Path | str, samples: Sequence[Sample], metric: str) -> float:
    """Return the mean score of a model over the frames."""
    segmenter, scores = Segmenter.from_checkpoint(weights), []
    for sample in samples:
        flow = sample.flow if segmenter.model.inputs.n_channels else None
        labels = segmenter(sample.image_rgb, N_SPIXELS, flow=flow).labels
        (result,) = score_label_maps([labels], sample.image_rgb, [sample.gt_labels], [metric])
        scores.append(result.pairs[0][metric])
    return mean(scores)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for dataset in DEVELOPMENT_READERS:
        parser.add_argument(f"--{dataset}", type=existing_dir, metavar="DIR", help="include this download")
    parser.add_argument("--out_dir", type=Path, required=True, help="write the data and the runs here")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1], help="train with each of these seeds")
    parser.add_argument("--train_iter", type=positive_int, help="shorten each run to this many steps")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, dict[str, list[float]]]:
    """Print a table, and return the scores by dataset and method, with one score per seed."""
    args = build_parser().parse_args(argv)
    sources = {name: getattr(args, name) for name in DEVELOPMENT_READERS if getattr(args, name)}
    options = [f"--train_iter={args.train_iter}"] if args.train_iter else []
    print("| dataset (training, test frames) | measure | `fast_flow` | control | fine-tuned |")
    print("| --- | --- | ---: | ---: | ---: |")
    results = {}
    for dataset, source in {**sources, "fish": None}.items():
        folder, has_classes = args.out_dir / dataset, dataset in WITH_CLASSES
        data_root = folder / "videos"
        lay_out(dataset, source, data_root)
        samples = list(read_annotated_frames(data_root / "test", is_binary=not has_classes))
        metric, title = ("asa", "ASA") if has_classes else ("mean_iou_foreground", "object IoU")
        scores = results[dataset] = {"fast_flow": [evaluate("fast_flow", samples, metric)]}
        for method in ("control", "flow"):
            scores[method] = []
            for seed in args.seeds:
                weights = train(method, data_root, folder / f"{method}_{seed}", [*options, f"--seed={seed}"])
                scores[method].append(evaluate(weights, samples, metric))
        n_trained = len(list(data_root.glob("train/masks/*/*.png")))
        cells = [", ".join(f"{score:.4f}" for score in of_seeds) for of_seeds in scores.values()]
        print(f"| {dataset} ({n_trained}, {len(samples)}) | {title} | {' | '.join(cells)} |", flush=True)
    return results


if __name__ == "__main__":
    main()
