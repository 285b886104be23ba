"""Measure what each part of the RGB pipeline contributes to the default model on BSDS500 val.

Each variant removes one part at inference, without retraining. Boundary refinement and placement need the
boundary map, so they are removed with the detector. Without region merging, the clustering runs at full
resolution as in the paper, uses no boundary map, and gives only about the requested number of superpixels.
Without learned features, the scales of the colors and of the position are tuned on 15 images of BSDS500
train.
"""

from collections.abc import Mapping, Sequence

import torch

from benchmarks.scoring import mean_scores, measure_metric
from benchmarks.tune_baselines import choose_images, search
from lib import cli
from lib.cli.entry_point import with_options
from lib.cli.types import existing_dir, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.evaluation.methods import NetworkMethod, list_runs
from lib.evaluation.tables import Row, markdown_table
from lib.metrics.definitions import ALL_METRICS
from lib.runtime.errors import InputError
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)

METRICS = ("asa", "boundary_recall", "compactness")

# The search tries these arguments of `remove_features`.
START_SCALES = {"lightness": 6, "green_red": 2.5, "blue_yellow": 2.5, "position": 1}
SCALE_CANDIDATES = {
    "lightness": (1.5, 2.5, 4, 6, 9, 14),
    "green_red": (1, 1.6, 2.5, 4),
    "blue_yellow": (1, 1.6, 2.5, 4),
    "position": (0, 0.5, 1, 2),
}


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print the table, and return a row for each variant."""
    parser = cli.Parser(
        __doc__,
        usage="--bsds_root DIR [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_ablation",
    )
    parser.add_argument(
        "--bsds_root",
        type=existing_dir,
        required=True,
        help="evaluate on BSDS500 val, from the folder that contains BSDS500/",
    )
    parser.add_argument("--nspix", type=positive_int, default=200, help="segment into this many superpixels")
    args = parser.parse_args(argv)

    try:
        scales = tune_scales(BSDSDataset(args.bsds_root, "train"), args.nspix)
        methods = [NetworkMethod(name, segmenter) for name, segmenter in load_variants(scales).items()]
        rows = mean_scores(list_runs(methods, [args.nspix]), BSDSDataset(args.bsds_root, "val"), METRICS)
    except (InputError, OSError) as error:
        parser.error(with_options(str(error)))
    print(markdown_table(rows, [ALL_METRICS[name] for name in METRICS]))
    return rows


@torch.no_grad()
def remove_features(*, lightness: float, green_red: float, blue_yellow: float, position: float) -> Segmenter:
    """Return the default model without the output of its U-Net, so that only the shortcut remains.

    The shortcut scales each input channel. The factors of a and b are relative to that of the lightness.
    """
    segmenter = Segmenter.from_checkpoint()
    network = segmenter.model.feature_extract
    for weight in network.output_conv.parameters():
        weight.zero_()
    factors = lightness, lightness * green_red, lightness * blue_yellow, position, position
    network.shortcut.copy_(torch.eye(*network.shortcut.shape) * torch.tensor(factors))
    return segmenter


def tune_scales(train_set: BSDSDataset, n_spixels: int) -> dict[str, float]:
    """Return the arguments of `remove_features` with the best ASA."""
    images = choose_images(train_set)

    def measure(scales: Mapping[str, float]) -> tuple[float, float]:
        return measure_metric(NetworkMethod("colors", remove_features(**scales)), images, n_spixels)

    return search(measure, START_SCALES, n_spixels, SCALE_CANDIDATES)


def load_variants(scales: Mapping[str, float]) -> dict[str, Segmenter]:
    """Return the default model, and its variants that lack one part each."""
    full = Segmenter.from_checkpoint()

    no_refinement = Segmenter.from_checkpoint()
    no_refinement.model.pipeline = full.model.pipeline._replace(n_refinement_rounds=0)

    no_boundaries = full.merging._replace(contour_weight={1: 0.0})
    return {
        "fast": full,
        "without boundary placement": Segmenter.from_checkpoint(with_placement=False),
        "without boundary refinement": no_refinement,
        "without the boundary detector": Segmenter(full.model, full.scales, merging=no_boundaries),
        "without region merging": Segmenter(full.model, full.scales, fine_factor=1),
        "without learned features": remove_features(**scales),
    }


if __name__ == "__main__":
    keep_freed_memory()
    main()
