"""Compare the masks of classify_superpixels.py with those of the same classifier on SLIC's superpixels.

All methods are fitted on the train folder of --data_root, and evaluated on its test folder. The result is
the mean IoU of the classes other than the background, and the F1 score and the count of their objects.
SLIC is tuned for its ASA on three training images.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_low

import numpy as np

from benchmarks.benchmark_adaptation import N_TUNING_IMAGES
from benchmarks.tune_baselines import choose_images, tune
from lib import cli
from lib.apps.classification.classes import find_classes
from lib.apps.classification.evaluation import fit_and_evaluate
from lib.apps.classification.features import FeatureReader
from lib.apps.classification.objects import f1_score
from lib.cli.types import existing_dir, weight_file
from lib.datasets.base import SegmentedImage
from lib.datasets.folder import FolderDataset
from lib.evaluation.methods import TUNED_SLIC, FunctionMethod, Setting
from lib.files.images import DEFAULT_READER
from lib.pipeline.plan import count_superpixels
from lib.pipeline.preprocessing.image import Picture
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("%(prog)s --data_root nuclei --weights log/best_model.pth",)

SPIXEL_SIZE = 16


@dataclass
class SlicReader(FeatureReader):
    """Describe SLIC's superpixels, which have neither learned features nor a boundary map."""

    method: FunctionMethod = field(kw_only=True)

    def segment(self, picture: Picture) -> tuple[Superpixels, list[np.ndarray], np.ndarray]:
        n_spixels = count_superpixels(self.spixel_size, picture.shape)
        (labels,) = self.method.segment(SegmentedImage("", picture.rgb, []), [Setting(n_spixels)])
        return Superpixels(labels, picture.rgb, n_spixels), [], np.zeros(picture.shape, np.uint8)


def open_slic_reader(train_set: FolderDataset) -> SlicReader:
    """Return a reader whose SLIC is tuned for superpixels of `SPIXEL_SIZE` in a typical training image."""
    images = choose_images(train_set, N_TUNING_IMAGES)
    n_spixels = median_low(count_superpixels(SPIXEL_SIZE, image.image_rgb.shape[:2]) for image in images)
    method = tune(TUNED_SLIC, images, n_spixels)
    return SlicReader(Segmenter.from_checkpoint("none"), SPIXEL_SIZE, DEFAULT_READER, method=method)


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
    classes, results = find_classes(FolderDataset(args.data_root)), {}
    for name, weights in {"SLIC": "none", "fast": DEFAULT_BASE_WEIGHTS, "adapted": args.weights}.items():
        if name == "SLIC":
            reader: FeatureReader = open_slic_reader(FolderDataset(args.data_root / "train"))
        else:
            reader = FeatureReader(Segmenter.from_checkpoint(weights), SPIXEL_SIZE, DEFAULT_READER)
        _, (ious, of_classes) = fit_and_evaluate(reader, classes, weights)
        matches = sum(of_classes.values(), np.zeros(3, int))
        results[name] = float(np.nanmean([iou for each, iou in ious.items() if each != "background"]))
        counts = f"F1 {f1_score(matches):.3f}, {matches[1]} of {matches[2]} objects"
        print(f"{name}: IoU {results[name]:.3f}, {counts}")
    return results


if __name__ == "__main__":
    main()
