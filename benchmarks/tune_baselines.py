"""Choose the settings of SLIC with the highest object IoU on the development titles of J-HMDB.

Each title contributes the middle frame of its first clip. The search moves to the best adjacent value of any
setting, until none is better. Settings that exceed the requested number of superpixels by more than 5 % on
average are excluded, because more superpixels score higher. The results belong in baselines.py.

    python -m benchmarks.tune_baselines JHMDB
"""

import argparse
import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.baselines import SLICSettings, build_slic
from benchmarks.benchmark_jhmdb import SPIXEL_COUNTS
from benchmarks.convert_videos import list_jhmdb, unpack_jhmdb
from benchmarks.scoring import mean_scores
from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.base import SegmentedImage
from lib.evaluation.methods import Setting
from lib.files.images import read_image

CANDIDATES: dict[str, Sequence[float]] = {
    "compactness": (1, 2.5, 5, 10, 20, 40, 80),
    "sigma": (0, 0.5, 1, 2, 4, 8),
    "min_size_factor": (0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
}
# These settings were the best of a few that were tried on DAVIS. A good start shortens the search.
START = SLICSettings(compactness=20, sigma=1, min_size_factor=0.1)
MAX_EXCESS = 1.05  # ratio of the mean measured number of superpixels to the requested one


def read_frames(source: Path) -> Iterator[SegmentedImage]:
    """Yield one annotated frame of each development title."""
    for title, files in list_jhmdb("jhmdb_development", source).items():
        with TemporaryDirectory() as folder:
            video = unpack_jhmdb(files[0], Path(folder))
            idx = len(video.frames) // 2
            yield SegmentedImage(title, read_image(video.frames[idx]), [video.read_labels(idx).astype(int)])


def score_settings(frames: Sequence[SegmentedImage], n_spixels: int, settings: SLICSettings) -> float:
    """Print and return the mean object IoU. It is minus infinity if there are too many superpixels."""
    (row,) = mean_scores([(build_slic(settings), Setting(n_spixels))], frames, ["mean_iou_foreground"])
    iou, n_measured = row["mean_iou_foreground"], row["n_spixels"]
    print(f"{settings}: object IoU {iou:.3f} with {n_measured:.1f} superpixels", flush=True)
    return iou if n_measured <= MAX_EXCESS * n_spixels else -math.inf


def list_adjacent(settings: SLICSettings) -> Iterator[SLICSettings]:
    """Yield the candidates in which one setting has its next lower or next higher value."""
    for name, values in CANDIDATES.items():
        current = values.index(getattr(settings, name))
        for idx in (current - 1, current + 1):
            if 0 <= idx < len(values):
                yield settings._replace(**{name: values[idx]})


def search(score: Callable[[SLICSettings], float]) -> SLICSettings:
    """Return a local maximum of a score, by hill climbing."""
    score, best = cache(score), START
    while (better := max(best, *list_adjacent(best), key=score)) != best:
        best = better
    return best


def main(argv: Sequence[str] | None = None) -> dict[int, SLICSettings]:
    """Print and return the best settings for each number of superpixels."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("source", type=existing_dir, help="read the unpacked download from this folder")
    frames = list(read_frames(parser.parse_args(argv).source))
    best = {count: search(partial(score_settings, frames, count)) for count in SPIXEL_COUNTS}
    for count, settings in best.items():
        print(f"best for {count} superpixels: {settings}")
    return best


if __name__ == "__main__":
    cli.run(main)
