"""Tune a classical baseline on training or development data, by hill climbing.

The search moves to the best adjacent value of any setting, until none gains 0.0005. Settings that exceed the
requested number of superpixels by more than 5 % on average are excluded, because more superpixels score
higher. See convert_videos.py for the downloads of the videos.

DATASET  images                                                      score
bsds     15 images of BSDS500 val                                    ASA
jhmdb    the middle frame of each development title of J-HMDB        object IoU
davis    15 halved frames of the training videos of DAVIS 2016       object IoU
nyu      15 images of NYUv2 train, for the weight of extra-slic      ASA
xiph     every other video of Xiph, halved in space and time         SA3D of 3D SLIC

    python -m benchmarks.tune_baselines bsds BSR --method tuned-seeds
    python -m benchmarks.tune_baselines nyu NYUv2/train

The benchmarks of batches, domains and the ablation run this search themselves.
"""

import argparse
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from PIL import Image

from benchmarks.baselines import FAST_SLIC, FELZENSZWALB, SLIC_3D
from benchmarks.convert_videos import list_jhmdb, read_videos, unpack_jhmdb
from benchmarks.scoring import measure_metric, score_slic_3d
from lib import cli
from lib.cli.types import existing_dir, positive_int
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.evaluation.methods import EXTRA_SLIC, TUNED_SEEDS, TUNED_SLIC, FunctionMethod
from lib.files.images import read_image

METHODS = {method.name: method for method in (TUNED_SLIC, TUNED_SEEDS, FAST_SLIC, FELZENSZWALB)}
# The search tries these values for each setting that a method has.
CANDIDATES: dict[str, Sequence[Any]] = {
    "compactness": (1, 2.5, 5, 10, 20, 40, 80),
    "sigma": (0, 0.5, 1, 2, 4, 8),
    "min_size_factor": (0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    "chroma": (0.4, 1, 2.5, 6),
    "extra_weight": (2.5, 5, 10, 20, 40, 80, 160),
    "n_iter": (10, 20),
    "frame_distance": (0.06, 0.25, 1, 4),
    "color_space": ("HSV", "HSV_FULL", "Lab"),
    "prior": (0, 1, 2, 5),
    "n_bins": (5, 7, 10),
    "double_step": (False, True),
}
MAX_EXCESS = 1.05  # ratio of the mean measured number of superpixels to the requested one
MIN_GAIN = 0.0005  # On so few images, a smaller gain is noise.
N_IMAGES = 15

Settings = dict[str, Any]


def search(
    measure: Callable[[Settings], tuple[float, float]],
    start: Settings,
    n_spixels: int,
    candidates: Mapping[str, Sequence[Any]] = CANDIDATES,
) -> Settings:
    """Return the settings at a local maximum. `measure` gives the number of superpixels and the score."""

    @cache
    def score(**settings: Any) -> float:
        n_measured, result = measure(settings)
        print(f"{settings}: {result:.4f} with {n_measured:.1f} superpixels", flush=True)
        return result if n_measured <= MAX_EXCESS * n_spixels else -math.inf

    best = start
    while True:
        better = max(best, *list_adjacent(best, candidates), key=lambda settings: score(**settings))
        if better == best or score(**better) < score(**best) + MIN_GAIN:
            print(f"best for {n_spixels} superpixels: {best}", flush=True)
            return best
        best = better


def list_adjacent(settings: Settings, candidates: Mapping[str, Sequence[Any]]) -> Iterator[Settings]:
    """Yield the candidates in which one setting has its next lower or next higher value."""
    for name, value in settings.items():
        values = candidates[name]
        for idx in (values.index(value) - 1, values.index(value) + 1):
            if 0 <= idx < len(values):
                yield settings | {name: values[idx]}


def tune(
    method: FunctionMethod,
    images: Sequence[SegmentedImage],
    n_spixels: int,
    metric: str = "asa",
    names: Collection[str] = CANDIDATES,
) -> FunctionMethod:
    """Return a method with the best values of the settings `names`, starting from its current ones."""

    def measure(settings: Settings) -> tuple[float, float]:
        return measure_metric(method.with_options(**settings), images, n_spixels, metric)

    start = {name: value for name, value in method.description.items() if name in names}
    return method.with_options(**search(measure, start, n_spixels))


def tune_slic_3d(source: Path, n_labels: int) -> Settings:
    """Return the settings of `slic_3d` with the best SA3D on Xiph."""
    videos = []
    for video in read_videos("xiph", source)[::2]:
        indices = range(0, len(video.frames), 2)
        images = np.stack([_halve(read_image(video.frames[idx])) for idx in indices])
        videos.append((images, np.stack([video.read_labels(idx)[::2, ::2] for idx in indices])))

    def measure(settings: Settings) -> tuple[float, float]:
        rows = [score_slic_3d(images, truth, n_labels, **settings) for images, truth in videos]
        n_measured, sa3d = np.mean([(row["n_labels"], row["sa3d"]) for row in rows], axis=0)
        return n_measured, sa3d

    return search(measure, SLIC_3D, n_labels)


def choose_images(dataset: Any, n_images: int = N_IMAGES) -> list[SegmentedImage]:
    """Return evenly spaced images of a dataset."""
    step = max(1, len(dataset) // n_images)
    return [dataset[idx] for idx in range(0, len(dataset), step)[:n_images]]


def read_jhmdb(source: Path) -> Iterator[SegmentedImage]:
    """Yield one annotated frame of each development title."""
    for title, files in list_jhmdb("jhmdb_development", source).items():
        with TemporaryDirectory() as folder:
            video = unpack_jhmdb(files[0], Path(folder))
            idx = len(video.frames) // 2
            yield SegmentedImage(title, read_image(video.frames[idx]), [video.read_labels(idx).astype(int)])


def read_davis(source: Path) -> Iterator[SegmentedImage]:
    """Yield training frames at half resolution, which is about that of the test videos."""
    for image in choose_images(DAVISDataset(source, "train")):
        yield SegmentedImage(image.name, _halve(image.image_rgb), [image.annotations[0][::2, ::2]])


def _halve(image_rgb: np.ndarray) -> np.ndarray:
    return np.asarray(Image.fromarray(image_rgb).reduce(2))


def main(argv: Sequence[str] | None = None) -> None:
    """Print the score of each setting that is tried, and then the best one."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "dataset", choices=["bsds", "nyu", "jhmdb", "davis", "xiph"], help="tune on this dataset"
    )
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    parser.add_argument("--method", choices=METHODS, default=TUNED_SLIC.name, help="tune this 2D method")
    parser.add_argument("--nspix", type=positive_int, default=200, help="tune for this number of superpixels")
    args = parser.parse_args(argv)
    if args.dataset == "xiph":
        tune_slic_3d(args.source, args.nspix)
    elif args.dataset == "bsds":
        tune(METHODS[args.method], choose_images(BSDSDataset(args.source, "val")), args.nspix)
    elif args.dataset == "nyu":
        channels = {"sources": [str(args.source / "extra")], "bands": (), "missing": 0}
        dataset = FolderDataset(args.source / "images", ignore_label=0, channels=channels)
        tune(EXTRA_SLIC, choose_images(dataset), args.nspix, names=["extra_weight"])
    else:
        frames = read_jhmdb(args.source) if args.dataset == "jhmdb" else read_davis(args.source)
        tune(METHODS[args.method], list(frames), args.nspix, "mean_iou_foreground")


if __name__ == "__main__":
    cli.run(main)
