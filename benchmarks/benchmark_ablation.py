"""Measure what each part of the RGB pipeline contributes to the default model on BSDS500 val.

Each variant removes one part at inference, without retraining. Boundary refinement needs the boundary map, so
it is removed with the detector. Without region merging, the clustering runs at full resolution as in the
paper, uses no boundary map, and gives only about the requested number of superpixels.
"""

from collections.abc import Sequence

from benchmarks.scoring import mean_scores
from lib import cli
from lib.cli.entry_point import with_options
from lib.cli.types import existing_dir, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.evaluation.methods import NetworkMethod, list_runs
from lib.evaluation.tables import Row, markdown_table
from lib.metrics.definitions import ALL_METRICS
from lib.runtime.errors import InputError
from lib.runtime.memory import keep_freed_memory
from model import SSNPix
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)

METRICS = ("asa", "boundary_recall", "compactness")

# Without the learned features, the position would dominate the distances. With this color scale, the
# superpixels are about as compact as those of the full model on BSDS500 val.
COLOR_SCALE_WITHOUT_FEATURES = 1.4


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

    methods = [NetworkMethod(name, segmenter) for name, segmenter in load_variants().items()]
    try:
        rows = mean_scores(list_runs(methods, [args.nspix]), BSDSDataset(args.bsds_root, "val"), METRICS)
    except (InputError, OSError) as error:
        parser.error(with_options(str(error)))
    print(markdown_table(rows, [ALL_METRICS[name] for name in METRICS]))
    return rows


def load_variants() -> dict[str, Segmenter]:
    """Return the default model, and its variants that lack one part each."""
    full = Segmenter.from_checkpoint()

    no_refinement = Segmenter.from_checkpoint()
    no_refinement.model.pipeline = full.model.pipeline._replace(n_refinement_rounds=0)

    colors = SSNPix(n_iter=full.n_iter)
    colors.contours = full.model.contours
    colors.pipeline = colors.initial_pipeline = full.model.pipeline
    color_scales = full.scales._replace(color_scale=COLOR_SCALE_WITHOUT_FEATURES)

    no_boundaries = full.merging._replace(contour_weight={1: 0.0})
    return {
        "fast": full,
        "without boundary refinement": no_refinement,
        "without the boundary detector": Segmenter(full.model, full.scales, merging=no_boundaries),
        "without region merging": Segmenter(full.model, full.scales, fine_factor=1),
        "without learned features": Segmenter(colors, color_scales, merging=full.merging),
    }


if __name__ == "__main__":
    keep_freed_memory()
    main()
