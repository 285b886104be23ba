"""Compare the CPU time of the default model with that of SLIC, over numbers of superpixels and image sizes.

The images are the first ones of BSDS500 test, resized to each of the longer sides. A ratio is the median over
the images and rounds of paired runs. OMP_NUM_THREADS sets the number of threads.
"""

import argparse
from collections.abc import Sequence

import numpy as np

from benchmarks.benchmark_methods import load_methods, measure_times
from lib import cli
from lib.cli.types import existing_dir, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.files.images import read_image, resize_image
from lib.runtime.defaults import DEFAULT_MODEL
from lib.runtime.memory import keep_freed_memory

EXAMPLES = ("%(prog)s --bsds_root BSR",)
N_IMAGES, N_ROUNDS = 4, 2


def resize_to_side(image_rgb: np.ndarray, side: int) -> np.ndarray:
    """Resize an image so that its longer side has this many pixels."""
    height, width = image_rgb.shape[:2]
    scale = side / max(height, width)
    return resize_image(image_rgb, (round(scale * height), round(scale * width)))


def build_parser() -> argparse.ArgumentParser:
    prog = "python -m benchmarks.benchmark_counts"
    parser = cli.Parser(__doc__, usage="--bsds_root DIR [options]", examples=EXAMPLES, prog=prog)
    text = "read the images from the folder that contains BSDS500/"
    parser.add_argument("--bsds_root", type=existing_dir, required=True, help=text)
    text = "time these numbers of superpixels"
    parser.add_argument(
        "--nspix", type=positive_int, nargs="+", default=[200, 500, 1000, 2000, 5000], help=text
    )
    text = "resize the images to these longer sides, in pixels"
    parser.add_argument("--sides", type=positive_int, nargs="+", default=[240, 481, 960, 1920], help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    """Print a table with the ratio of the times for each side and number of superpixels."""
    args = build_parser().parse_args(argv)
    originals = [read_image(file) for file in BSDSDataset(args.bsds_root, "test").image_files[:N_IMAGES]]
    methods = load_methods([DEFAULT_MODEL, "slic"])
    print(f"| longer side | {' | '.join(map(str, args.nspix))} |")
    print("| ---: |" + " ---: |" * len(args.nspix))
    for side in args.sides:
        images, ratios = [resize_to_side(image_rgb, side) for image_rgb in originals], []
        for n_spixels in args.nspix:
            _, seconds = measure_times(methods, images, n_spixels, N_ROUNDS)
            ratios.append(np.median(np.divide(seconds[DEFAULT_MODEL], seconds["slic"])))
        print(f"| {side} | {' | '.join(f'{ratio:.1f}' for ratio in ratios)} |", flush=True)


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
