"""Score the label maps of the published networks, and store the scores that `--compare cds` reads.

LABELS holds a folder for each network and grid, such as cds_216, with a label map of each BSDS500 test image.
benchmarks/README.md describes how they are made. Run this again whenever a metric changes.
"""

import json
import logging
from collections.abc import Sequence
from itertools import product

import numpy as np

from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.bsds import BSDSDataset
from lib.evaluation import published
from lib.evaluation.label_folders import LabelFolder
from lib.evaluation.methods import Setting
from lib.evaluation.scoring import score_images
from lib.metrics.definitions import ALL_METRICS, PAIR_METRICS, SPIXEL_METRICS
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT
from ssn_superpixels import __version__

EXAMPLES = ("%(prog)s labels --bsds_root BSR",)


def main(argv: Sequence[str] | None = None) -> None:
    args = build_parser().parse_args(argv)
    dataset = BSDSDataset(args.bsds_root, "test")
    names = [f"{network}_{n_cells}" for network, n_cells in product(published.NETWORKS, published.GRIDS)]
    folders = [LabelFolder(name, args.labels / name, dataset) for name in names]
    for folder in folders:
        if len(folder.dataset) < len(dataset):
            raise InputError(f"{args.labels / folder.name} lacks the label maps of some images")
    runs = [(folder, Setting(None)) for folder in folders]
    images = [entry["scores"] for entry in score_images(runs, dataset, list(ALL_METRICS), title="scoring")]

    arrays = {
        "samples": [published.identify_sample(dataset, idx) for idx in range(len(dataset))],
        "n_annotations": [len(scores[0]["pairs"]) for scores in images],
        "spixel_metrics": list(SPIXEL_METRICS),
        "pair_metrics": list(PAIR_METRICS),
    }
    for name, scores in zip(names, zip(*images, strict=True), strict=True):
        spixels = [[each["spixels"][metric] for metric in SPIXEL_METRICS] for each in scores]
        pairs = [[pair[metric] for metric in PAIR_METRICS] for each in scores for pair in each["pairs"]]
        # Single precision halves the file, and rounds each score to seven digits.
        arrays |= {f"{name}_spixels": np.float32(spixels), f"{name}_pairs": np.float32(pairs)}
    np.savez_compressed(published.SCORES, **arrays)
    sources = json.loads(published.SOURCES.read_text(encoding="utf-8")) | {"scored_by": __version__}
    published.SOURCES.write_text(json.dumps(sources, indent=2) + "\n", encoding="utf-8")
    logging.log(RESULT, "wrote %s", published.SCORES)


def build_parser() -> cli.Parser:
    prog, usage = "python -m benchmarks.score_published", "LABELS --bsds_root DIR"
    parser = cli.Parser(__doc__, usage=usage, examples=EXAMPLES, prog=prog)
    parser.add_argument("labels", type=existing_dir, metavar="LABELS", help="read the label maps from here")
    text = "read BSDS500 from the folder that contains BSDS500/"
    parser.add_argument("--bsds_root", type=existing_dir, required=True, metavar="DIR", help=text)
    return parser


if __name__ == "__main__":
    cli.run(main)
