"""Compare the masks of classify_superpixels.py with those of the same classifier on SLIC's superpixels.

All methods are fitted on the train folder of --data_root, and evaluated on its test folder. The result is
the mean IoU of the classes other than the background. SLIC's superpixels are described by their colors alone.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from skimage.segmentation import slic

from lib import cli
from lib.classification.fitting import Describer, fit_and_evaluate
from lib.classification.forest import describe
from lib.cli.types import existing_dir, weight_file
from lib.datasets.folder import FolderDataset
from lib.files.images import DEFAULT_READER, read_image
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS
from lib.segmenter import Segmenter, count_superpixels
from lib.superpixels import Superpixels

EXAMPLES = ("%(prog)s --data_root nuclei --weights log/best_model.pth",)

SPIXEL_SIZE, SLIC_COMPACTNESS = 16, 20


def describe_with_slic(file: Path, extra: None) -> tuple[Superpixels, np.ndarray]:
    """Return SLIC's superpixels of an image, and the mean and deviation of their colors."""
    image_rgb = read_image(file)
    n_spixels = count_superpixels(SPIXEL_SIZE, (image_rgb.shape[0], image_rgb.shape[1]))
    regions = Superpixels(slic(image_rgb, n_spixels, SLIC_COMPACTNESS, start_label=0), image_rgb, n_spixels)
    return regions, describe(regions, [image_rgb])


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="--data_root DIR --weights FILE",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_classification",
    )
    parser.add_argument(
        "--data_root", type=existing_dir, required=True, help="use its train and test folders"
    )
    parser.add_argument("--weights", type=weight_file, required=True, help="load this adapted model")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, float]:
    """Print and return the IoU of each method."""
    args = build_parser().parse_args(argv)
    dataset, results = FolderDataset(args.data_root), {}
    for name, weights in {"SLIC": "none", "fast": DEFAULT_BASE_WEIGHTS, "adapted": args.weights}.items():
        ours = Describer(Segmenter.from_checkpoint(weights), SPIXEL_SIZE, DEFAULT_READER)
        _, _, ious = fit_and_evaluate(describe_with_slic if name == "SLIC" else ours, dataset, weights)
        results[name] = float(np.nanmean([iou for each, iou in ious.items() if each != "background"]))
        print(f"{name}: IoU {results[name]:.3f}")
    return results


if __name__ == "__main__":
    main()
