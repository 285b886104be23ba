"""Plot the gain of `fast_flow` over its control against the speed of the objects.

The inputs are the scores of benchmark_jhmdb.py and benchmark_test_sets.py. The titles of J-HMDB are sorted by
their speed into groups of equal size, whose means have standard errors. Each other video is one point.

    python -m benchmarks.plot_speed jhmdb.csv --videos segtrack.csv visal.csv
"""

import argparse
import csv
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, LogLocator

from benchmarks.benchmark_test_sets import FLOW_MODEL
from lib import cli
from lib.evaluation.tables import group, standard_error
from lib.outputs.plots import save_figure

N_SPIXELS, N_GROUPS = 10, 6
LINEAR_GAIN = 0.1  # Beyond it, the axis is logarithmic, because single videos gain far more than the others.
GAIN_TICKS = -0.5, -0.2, -0.1, -0.05, 0, 0.05, 0.1, 0.2, 0.5
NAMES = {"segtrack": "SegTrack v2", "visal": "ViSal"}


def read_gains(path: Path) -> np.ndarray:
    """Return the speed of each video and the gain on it, (n_videos, 2), from slow to fast."""
    with path.open(newline="") as file:
        videos = group(csv.DictReader(file), ["video"])
    measure, points = f"object IoU at {N_SPIXELS}", []
    for rows in videos.values():
        scores = {(row["method"], row["measure"]): float(row["score"] or "nan") for row in rows}
        points.append((scores["DIS", "speed"], scores[FLOW_MODEL, measure] - scores["control", measure]))
    return np.array(sorted(point for point in points if np.isfinite(point).all()))


def plot_gains(titles: Path, videos: Sequence[Path]) -> Figure:
    """Return the figure for the scores of J-HMDB and of further sets of videos."""
    figure = Figure(figsize=(7, 4.5), layout="constrained")
    axes = figure.subplots()
    axes.set_xscale("log")
    axes.set_yscale("symlog", linthresh=LINEAR_GAIN, linscale=2)
    axes.axhline(0, color="gray", linewidth=0.8)
    gains = read_gains(titles)
    groups = np.array_split(gains, min(N_GROUPS, len(gains)))
    speeds = [np.median(each[:, 0]) for each in groups]
    means = [each[:, 1].mean() for each in groups]
    errors = [standard_error(each[:, 1].tolist()) or 0 for each in groups]
    axes.errorbar(speeds, means, errors, marker="o", capsize=3, label="titles of J-HMDB")
    for path, marker in zip(videos, cycle("x^")):
        label = f"a video of {NAMES.get(path.stem, path.stem)}"
        axes.plot(*read_gains(path).T, marker, color="0.45", fillstyle="none", label=label)
    axes.yaxis.set_major_locator(FixedLocator(GAIN_TICKS))
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:g}")
    axes.set_xlabel("speed of the objects relative to the camera, in pixels per frame")
    axes.set_ylabel(f"gain in object IoU at {N_SPIXELS} superpixels")
    figure.legend(loc="outside upper center", ncols=2, frameon=False)
    return figure


def main(argv: Sequence[str] | None = None) -> Figure:
    """Write the figure, and return it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("titles", type=Path, help="read the scores of J-HMDB from this CSV file")
    parser.add_argument("--videos", type=Path, nargs="+", default=[], help="add the videos of these files")
    parser.add_argument("--out", type=Path, default=Path("speed.png"), help="write the figure to this file")
    args = parser.parse_args(argv)
    figure = plot_gains(args.titles, args.videos)
    save_figure(figure, args.out)
    return figure


if __name__ == "__main__":
    cli.run(main)
