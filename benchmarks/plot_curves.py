<<<<<<< Updated upstream
"""Plot ASA, boundary recall and compactness against the number of superpixels on BSDS500 test.

The methods are the pretrained models fast and base, and the tuned SLIC and SEEDS. Each method is called once
for each image and requested number, and its scores are plotted against its mean measured number.

SEEDS needs all modules of OpenCV, and only one OpenCV package may be installed:
pip uninstall opencv-python-headless && pip install opencv-contrib-python-headless
"""

from collections.abc import Sequence
from dataclasses import replace
=======
"""Plot ASA and boundary recall over the number of superpixels, from the summary.csv of an evaluation.

This command draws the figure of the README:

    python -m benchmarks.plot_curves benchmarks/results/bsds500_summary.csv --out docs/curves.png
"""

import argparse
import csv
from collections.abc import Sequence
>>>>>>> Stashed changes
from pathlib import Path

from matplotlib.figure import Figure

<<<<<<< Updated upstream
from benchmarks.scoring import mean_scores
from lib import cli
from lib.cli.entry_point import with_options
from lib.cli.types import existing_dir, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.evaluation.methods import TUNED_SEEDS, TUNED_SLIC, Method, NetworkMethod, check_ximgproc, list_runs
from lib.evaluation.tables import Row, group, markdown_table
from lib.metrics.definitions import ALL_METRICS
from lib.outputs.plots import Curve, plot_curves, save_figure
from lib.runtime.errors import InputError
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR --out curves.png",)

PLOTTED_METRICS = ("asa", "boundary_recall", "compactness")
METRICS = (*PLOTTED_METRICS, "tiny_fraction")
REFERENCE_POS_SCALE = 5.0  # has the best ASA of 2.5, 5 and 10


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="--bsds_root DIR [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_curves",
    )
    parser.add_argument(
        "--bsds_root",
        type=existing_dir,
        required=True,
        help="evaluate on BSDS500 test, from the folder that contains BSDS500/",
    )
    parser.add_argument(
        "--reference",
        type=Path,
        metavar="FILE",
        help="also evaluate this checkpoint of vvarga90/ssn-pytorch-optflow, without region merging",
    )
    parser.add_argument(
        "--nspix",
        type=positive_int,
        nargs="+",
        default=[100, 200, 400, 1000],
        help="request these numbers of superpixels",
    )
    parser.add_argument(
        "--limit", type=positive_int, metavar="N", help="evaluate only the first N images; default: all"
    )
    parser.add_argument("--out", type=Path, default=Path("curves.png"), help="write the figure to this file")
    return parser


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print the table, write the figure, and return a row for each method and requested number."""
    parser = build_parser()
    args = parser.parse_args(argv)
    try:
        dataset = BSDSDataset(args.bsds_root, "test")
        dataset = dataset.subset(range(len(dataset))[: args.limit])
        rows = mean_scores(list_runs(load_methods(args.reference), args.nspix), dataset, METRICS)
        print(markdown_table(rows, [ALL_METRICS[name] for name in METRICS]))
        save_figure(plot_scores(rows), args.out)
    except (InputError, OSError) as error:
        parser.error(with_options(str(error)))
    return rows


def load_methods(reference: Path | None) -> list[Method]:
    """Return the methods, named as in the figure. Raise an InputError if one of them cannot be loaded."""
    check_ximgproc()
    methods: list[Method] = [
        NetworkMethod(f"{name} (ours)", Segmenter.from_checkpoint(name)) for name in ("fast", "base")
    ]
    if reference is not None:
        segmenter = Segmenter.from_checkpoint(reference, fine_factor=1)
        methods.append(NetworkMethod("SSN (vvarga90)", segmenter, pos_scales=[REFERENCE_POS_SCALE]))
    # Without a description, a baseline is called only once, even if it misses the requested number.
    baselines = {"tuned SLIC": TUNED_SLIC, "tuned SEEDS": TUNED_SEEDS}
    return methods + [replace(method, name=name, description={}) for name, method in baselines.items()]


def plot_scores(rows: Sequence[Row]) -> Figure:
    """Plot a panel for each metric, with a curve for each method."""
    panels: dict[str, dict[str, Curve]] = {}
    for name in PLOTTED_METRICS:
        curves = panels[ALL_METRICS[name].title] = {}
        for (method,), runs in group(sorted(rows, key=lambda row: row["requested"]), ["method"]).items():
            curves[method] = [run["n_spixels"] for run in runs], [run[name] for run in runs]
    title = f"BSDS500 test, {rows[0]['images']} images"
    return plot_curves(panels, x_label="Number of superpixels", title=title)


if __name__ == "__main__":
    keep_freed_memory()
=======
from lib.outputs.plots import Curve, plot_curves, save_figure

PANELS = {"Achievable segmentation accuracy (ASA)": "asa", "Boundary recall": "boundary_recall"}


def main(argv: Sequence[str] | None = None) -> Figure:
    """Write the figure, and return it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("summary", type=Path, help="read this summary.csv of an evaluation on one dataset")
    parser.add_argument("--out", type=Path, default=Path("curves.png"), help="write the figure to this file")
    args = parser.parse_args(argv)
    with args.summary.open(encoding="utf-8-sig", newline="") as file:
        rows = [row for row in csv.DictReader(file) if not row["video"]]

    methods: dict[str, list[dict[str, str]]] = {}
    for row in sorted(rows, key=lambda row: float(row["requested"])):
        methods.setdefault(row["model"] or row["method"], []).append(row)
    panels: dict[str, dict[str, Curve]] = {title: {} for title in PANELS}
    for title, metric in PANELS.items():
        for name, runs in methods.items():
            counts = [float(run["n_spixels"]) for run in runs]
            panels[title][name] = counts, [float(run[metric]) for run in runs]
    figure = plot_curves(panels, x_label="Number of superpixels", title=rows[0]["dataset"])
    save_figure(figure, args.out)
    return figure


if __name__ == "__main__":
>>>>>>> Stashed changes
    main()
