"""Compare the CPU time and the accuracy of the pretrained models with tuned SLIC, SEEDS and fast-slic.

All methods segment the same images in turn, from array to labels. A ratio is the median over the images and
rounds of one method's time divided by the other's, so it depends little on the load of the machine.
OMP_NUM_THREADS sets the number of threads. The reference for the times is the SLIC of `--compare slic`.

ASA is measured on BSDS500 test, as in eval_base_model.py. A method that misses the requested number of
superpixels gets up to three tries there, but only one call is timed. If it still misses the number, as SEEDS
does, its ASA is interpolated between a smaller and a larger number.

Methods that are not installed are skipped. SEEDS and fast-slic need these commands:

    pip uninstall opencv-python-headless
    pip install opencv-contrib-python-headless cython wheel
    pip install --no-build-isolation fast-slic
"""

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from tqdm import tqdm

from benchmarks.baselines import FAST_SLIC, import_fast_slic
from benchmarks.scoring import interpolate_asa
from lib import cli
from lib.cli.entry_point import with_options
from lib.cli.types import existing_dir, positive_int
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import find_davis
from lib.evaluation.methods import (
    SEEDS,
    SLIC,
    TUNED_SEEDS,
    TUNED_SLIC,
    FunctionMethod,
    Setting,
    check_ximgproc,
)
from lib.files.images import read_image
from lib.runtime.errors import InputError
from lib.runtime.memory import keep_freed_memory
from lib.runtime.notices import hides_progress
from ssn_superpixels import Segmenter, shipped_weights

logger = logging.getLogger(__name__)

EXAMPLES = (
    "%(prog)s --davis_root DAVIS2017 --bsds_root BSR --nspix 200",
    "%(prog)s --image image.jpg --methods fast slic",
)

DEFAULT_METHODS = ("fast", "base", "slic", "tuned-slic", "tuned-seeds", "fast-slic")
BASELINES = {  # by their option names, with their titles in the table
    "slic": replace(SLIC, name="SLIC"),
    "seeds": replace(SEEDS, name="SEEDS"),
    "tuned-slic": replace(TUNED_SLIC, name="tuned SLIC"),
    "tuned-seeds": replace(TUNED_SEEDS, name="tuned SEEDS"),
    "fast-slic": replace(FAST_SLIC, name="tuned fast-slic"),
}
N_TIMED_IMAGES = 8  # of a dataset


class Pretrained(FunctionMethod):
    """A pretrained model, whose superpixels are connected. Enforcing that would remove its small objects."""

    def segment(self, image: SegmentedImage, settings: Sequence[Setting]) -> list[np.ndarray]:
        return [self.label(image.image_rgb, n_spixels) for n_spixels, _ in settings]


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="[--davis_root DIR | --image FILE ...] [--bsds_root DIR] [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_methods",
    )
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--davis_root",
        "--davis2017_root",
        type=Path,
        help="time 8 frames of DAVIS, from the folder that contains JPEGImages/ or DAVIS/",
    )
    source.add_argument("--image", type=Path, nargs="+", help="time these images instead of DAVIS frames")
    parser.add_argument(
        "--bsds_root",
        type=existing_dir,
        help="measure ASA on BSDS500 test, from the folder that contains BSDS500/; without other images, "
        "time 8 of its images",
    )
    parser.add_argument(
        "--nspix", type=positive_int, nargs="+", default=[200, 1000], help="time these numbers of superpixels"
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        choices=[*DEFAULT_METHODS, "accurate", "seeds"],
        default=list(DEFAULT_METHODS),
        help="compare these methods",
    )
    parser.add_argument(
        "--reduce",
        type=positive_int,
        nargs="*",
        default=[1, 4],
        metavar="FACTOR",
        help="also run the method fast with these downsampling factors",
    )
    parser.add_argument("--n_rounds", type=positive_int, default=3, help="time each image this many times")
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    parser = build_parser()
    args = parser.parse_args(argv)
    try:
        dataset = BSDSDataset(args.bsds_root, "test") if args.bsds_root else None
        if args.davis_root:
            files = sorted(find_davis(args.davis_root).glob("JPEGImages/480p/*/00012.jpg"))[:N_TIMED_IMAGES]
        else:
            files = args.image or (dataset.image_files[:N_TIMED_IMAGES] if dataset else [])
        images = [read_image(file) for file in files]
    except (InputError, OSError) as error:
        parser.error(with_options(str(error)))
    if not images:
        parser.error("no images to time; give --image, --bsds_root, or a --davis_root with frames")
    methods = load_methods(args.methods, args.reduce)
    if not methods:
        parser.error("none of the --methods is installed")
    keep_freed_memory()

    for n_spixels in args.nspix:
        counts, seconds = measure_times(methods, images, n_spixels, args.n_rounds)
        asa: dict[str, float] = {}
        if dataset:
            for name, method in methods.items():
                counts[name], asa[name] = interpolate_asa(method, dataset, n_spixels)
        print(f"\n{n_spixels} superpixels, threads: {torch.get_num_threads()}\n")
        print(format_table({name: method.name for name, method in methods.items()}, counts, asa, seconds))


def load_methods(names: Sequence[str], factors: Sequence[int] = ()) -> dict[str, FunctionMethod]:
    """Return the installed methods by their option names, and warn about the others.

    The method fast is followed by a variant for each of the downsampling `factors`, and accurate by a variant
    in bfloat16.
    """
    methods = {}
    for name in names:
        try:
            methods[name] = load_method(name)
        except InputError as error:
            logger.warning("Skipped %s: %s", name, error)
        if name == "fast":
            variants = [load_pretrained(name, factor) for factor in factors]
            methods |= {variant.name: variant for variant in variants}
        if name == "accurate" and name in methods:
            methods["accurate in bfloat16"] = load_pretrained(name, with_bfloat16=True)
    return methods


def load_method(name: str) -> FunctionMethod:
    """Return a method, named as in the table. Raise `InputError` if it is not installed."""
    if name in ("seeds", "tuned-seeds"):
        check_ximgproc()
    if name == "fast-slic":
        import_fast_slic()
    return BASELINES.get(name) or load_pretrained(name)


def load_pretrained(name: str, reduce: int | None = None, *, with_bfloat16: bool = False) -> FunctionMethod:
    """Return a pretrained model, at its own resolution unless `reduce` is given."""
    segmenter = Segmenter.from_checkpoint(shipped_weights(name), reduce=reduce, with_bfloat16=with_bfloat16)
    options = f" --reduce {reduce}" if reduce else ""
    options += " --precision bf16" if with_bfloat16 else ""
    return Pretrained(
        f"`{name}{options}`", lambda image_rgb, n_spixels: segmenter(image_rgb, n_spixels).labels, {}
    )


def measure_times(
    methods: Mapping[str, FunctionMethod], images: Sequence[np.ndarray], n_spixels: int, n_rounds: int
) -> tuple[dict[str, float], dict[str, list[float]]]:
    """Return the mean number of superpixels of each method, and its seconds for each image and round."""
    counts = dict.fromkeys(methods, 0.0)
    seconds: dict[str, list[float]] = {name: [] for name in methods}
    for image_rgb in tqdm(images, "time", disable=hides_progress(), leave=False):
        for name, method in methods.items():  # This call also warms up the method.
            counts[name] += len(np.unique(method.label(image_rgb, n_spixels))) / len(images)
        for _ in range(n_rounds):
            for name, method in methods.items():
                start = time.perf_counter()
                method.label(image_rgb, n_spixels)
                seconds[name].append(time.perf_counter() - start)
    return counts, seconds


def format_table(
    titles: Mapping[str, str],
    counts: Mapping[str, float],
    asa: Mapping[str, float],
    seconds: Mapping[str, Sequence[float]],
) -> str:
    """Return a Markdown table with a row for each method. Columns that were not measured are omitted."""
    rows = []
    for name, title in titles.items():
        row = {"method": title, "superpixels": f"{counts[name]:.0f}"}
        if asa:
            row["ASA"] = f"{asa[name]:.4f}"
        row["seconds"] = f"{np.median(seconds[name]):#.3g}"
        if "slic" in seconds:
            row["time / SLIC"] = f"{np.median(np.divide(seconds[name], seconds['slic'])):.2f}"
        rows.append(row)
    header = list(rows[0])
    lines = [header, ["---"] + ["---:"] * (len(header) - 1), *(row.values() for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


if __name__ == "__main__":
    main()
