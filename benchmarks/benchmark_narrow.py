"""Measure how much time fewer cells and iterations save on narrow superpixels, and what they cost in ASA."""

import argparse
from collections.abc import Sequence

from benchmarks.benchmark_methods import Pretrained, format_table, load_methods, measure_times
from benchmarks.scoring import measure_metric
from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.bsds import BSDSDataset
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)
N_IMAGES, N_ROUNDS, N_SPIXELS = 10, 2, 2000


def build_parser() -> argparse.ArgumentParser:
    prog = "python -m benchmarks.benchmark_narrow"
    parser = cli.Parser(__doc__, usage="--bsds_root DIR", examples=EXAMPLES, prog=prog)
    text = "read the first test images from the folder that contains BSDS500/"
    parser.add_argument("--bsds_root", type=existing_dir, required=True, help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    """Print a table of the default settings, the faster ones and SLIC."""
    dataset = BSDSDataset(build_parser().parse_args(argv).bsds_root, "test")
    dataset = dataset.subset(range(min(N_IMAGES, len(dataset))))
    faster, methods = Segmenter.from_checkpoint(fine_factor=2, n_iter=1), load_methods(["fast", "slic"])
    methods["faster"] = Pretrained("`fine_factor=2, n_iter=1`", lambda *args: faster(*args).labels, {})
    images = [dataset[idx].image_rgb for idx in range(len(dataset))]
    counts, seconds = measure_times(methods, images, N_SPIXELS, N_ROUNDS)
    asa = {}
    for name, method in methods.items():
        counts[name], asa[name] = measure_metric(method, dataset, N_SPIXELS)
    print(format_table({name: method.name for name, method in methods.items()}, counts, asa, seconds))


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
