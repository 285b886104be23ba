"""Plot ASA and boundary recall over the number of superpixels, from the summary.csv of an evaluation.

This command draws the figure of the README:

    python -m benchmarks.plot_curves benchmarks/results/bsds500_summary.csv --out docs/curves.png
"""

import argparse
import csv
from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from lib.outputs.plots import Curve, plot_curves, save_figure

PANELS = {"Achievable segmentation accuracy (ASA)": "asa", "Boundary recall": "boundary_recall"}

type Row = dict[str, str]


def group_means(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Return the means of each curve, by rising count. Single videos and seeds are skipped."""
    curves: dict[str, list[Row]] = {}
    for row in rows:
        if not (row.get("video") or row.get("seed")):
            curves.setdefault(row.get("model") or row["method"], []).append(row)
    return {name: sorted(own, key=lambda row: float(row["n_spixels"])) for name, own in curves.items()}


def main(argv: Sequence[str] | None = None) -> Figure:
    """Write the figure, and return it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("summary", type=Path, help="read this summary of an evaluation on one dataset")
    parser.add_argument("--out", type=Path, default=Path("curves.png"), help="write the figure to this file")
    args = parser.parse_args(argv)
    with args.summary.open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    methods = group_means(rows)
    panels: dict[str, dict[str, Curve]] = {title: {} for title in PANELS}
    for title, metric in PANELS.items():
        for name, runs in methods.items():
            counts = [float(run["n_spixels"]) for run in runs]
            panels[title][name] = counts, [float(run[metric]) for run in runs]
    figure = plot_curves(panels, x_label="Number of superpixels", title=rows[0]["dataset"])
    save_figure(figure, args.out)
    return figure


if __name__ == "__main__":
    main()
