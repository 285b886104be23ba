"""Compare the CPU time and the accuracy of the pretrained models with SLIC, SEEDS and fast-slic.

All methods segment the same images in turn, from array to labels. A ratio is the median over the images and
rounds of one method's time divided by the other's, so it depends little on the load of the machine.
OMP_NUM_THREADS sets the number of threads.

ASA is measured on BSDS500 test, as in eval_base_model.py. A method that misses the requested number of
superpixels gets up to three tries there, but only one call is timed. If it still misses the number, as SEEDS
does, its ASA is interpolated between a smaller and a larger number.

Methods that are not installed are skipped: pip install opencv-contrib-python-headless fast-slic
"""

import importlib
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from tqdm import tqdm

from benchmarks.baselines import BSDS_SETTINGS, build_slic
from lib import cli
from lib.cli.entry_point import with_options
from lib.cli.types import existing_dir, positive_int
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import find_davis
from lib.evaluation.methods import MOST_TRIES, N_TRIES, SEEDS, SLIC, FunctionMethod, Setting, check_ximgproc
from lib.files.images import read_image
from lib.metrics import score_label_maps
from lib.runtime.errors import InputError, need
from lib.runtime.memory import keep_freed_memory
from lib.runtime.notices import hides_progress
from ssn_superpixels import Segmenter, shipped_weights

logger = logging.getLogger(__name__)

EXAMPLES = (
    "%(prog)s --davis_root DAVIS2017 --bsds_root BSR --nspix 200",
    "%(prog)s --image image.jpg --methods fast slic",
)

DEFAULT_METHODS = ("fast", "contour", "base", "slic", "seeds", "fast-slic")
REFERENCES = {"slic": "time / SLIC", "contour": "time / `contour`"}  # column of the ratios to each method
N_TIMED_IMAGES = 8  # of a dataset
COUNT_TOLERANCE = 0.02  # ASA is interpolated if a method misses the requested number by a larger fraction.
FAST_SLIC_COMPACTNESS = 20  # has the best ASA of 5, 10, 20, 30 and 50 on 15 images of BSDS500 val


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
        choices=[*DEFAULT_METHODS, "small", "tuned-slic"],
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

    The method fast is followed by a variant for each of the downsampling `factors`.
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
    return methods


def load_method(name: str) -> FunctionMethod:
    """Return a method, named as in the table. Raise `InputError` if it is not installed."""
    if name == "slic":
        return replace(SLIC, name="SLIC")
    if name == "tuned-slic":
        return replace(build_slic(BSDS_SETTINGS), name="tuned SLIC")
    if name == "seeds":
        check_ximgproc()
        return replace(SEEDS, name="SEEDS")
    if name == "fast-slic":
        return load_fast_slic()
    return load_pretrained(name)


def load_pretrained(name: str, reduce: int | None = None) -> FunctionMethod:
    """Return a pretrained model, at its own resolution unless `reduce` is given."""
    segmenter = Segmenter.from_checkpoint(shipped_weights(name), reduce=reduce)
    title = f"`{name}`" if reduce is None else f"`{name} --reduce {reduce}`"
    return Pretrained(title, lambda image_rgb, n_spixels: segmenter(image_rgb, n_spixels).labels, {})


def load_fast_slic() -> FunctionMethod:
    """Return fast-slic with as many threads as PyTorch uses, and with AVX2 if it is available."""
    fast_slic = need("fast_slic", "fast-slic is not installed: pip install fast-slic")
    try:
        slic_class = importlib.import_module("fast_slic.avx2").SlicAvx2
    except ImportError:
        slic_class = fast_slic.Slic

    def label(image_rgb: np.ndarray, n_spixels: int) -> np.ndarray:
        # An instance starts from the centroids of its last image, so every call needs a new one.
        slic = slic_class(n_spixels, compactness=FAST_SLIC_COMPACTNESS, num_threads=torch.get_num_threads())
        return slic.iterate(np.require(image_rgb, requirements=["C_CONTIGUOUS", "WRITEABLE"]))

    return FunctionMethod("fast-slic", label, {N_TRIES: MOST_TRIES})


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


def interpolate_asa(method: FunctionMethod, dataset: BSDSDataset, n_spixels: int) -> tuple[float, float]:
    """Return the result of `measure_asa`, interpolated to `n_spixels` if the method misses that number.

    The interpolation is linear in the logarithm of the number. Scores are never extrapolated.
    """
    count, asa = measure_asa(method, dataset, n_spixels)
    if abs(count / n_spixels - 1) <= COUNT_TOLERANCE:
        return count, asa
    # The second request overshoots, so that its result probably lies on the other side of `n_spixels`.
    request = min(max(1, round(n_spixels * (n_spixels / count) ** 2)), 4 * n_spixels)
    counts, scores = np.transpose(sorted([(count, asa), measure_asa(method, dataset, request)]))
    if not counts[0] <= n_spixels <= counts[1]:
        return count, asa
    return n_spixels, float(np.interp(np.log(n_spixels), np.log(counts), scores))


def measure_asa(method: FunctionMethod, dataset: BSDSDataset, n_spixels: int) -> tuple[float, float]:
    """Return the number of superpixels and the ASA, averaged over all pairs of an image and an annotation."""
    samples = []
    for idx in tqdm(range(len(dataset)), method.name, disable=hides_progress(), leave=False):
        image = dataset[idx]
        label_maps = method.segment(image, [Setting(n_spixels)])
        (scores,) = score_label_maps(label_maps, image.image_rgb, image.annotations, ["n_spixels", "asa"])
        samples += [(scores.spixels["n_spixels"], pair["asa"]) for pair in scores.pairs]
    count, asa = np.mean(samples, axis=0)
    return count, asa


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
        for reference, column in REFERENCES.items():
            if reference in seconds:
                row[column] = f"{np.median(np.divide(seconds[name], seconds[reference])):.2f}"
        rows.append(row)
    header = list(rows[0])
    lines = [header, ["---"] + ["---:"] * (len(header) - 1), *(row.values() for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


if __name__ == "__main__":
    main()
