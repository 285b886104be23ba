"""Compare an adapted model with the default model, SLIC and Felzenszwalb's method, on the images of a domain.

--data_root has the folders train and test. For each requested number of superpixels, SLIC and Felzenszwalb's
method are tuned on three training images. If they miss that number on the test images, their ASA is
interpolated. With `--clicks`, five objects of each image are selected by simulated clicks, as in
benchmark_clicks.py. This needs OpenCV, and ground truth with one label per object.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from benchmarks.baselines import FELZENSZWALB
from benchmarks.scoring import interpolate_asa, mean_scores
from benchmarks.tune_baselines import choose_images, tune
from lib import cli
from lib.cli.types import FLAG, existing_dir, positive_int, weight_file
from lib.datasets.folder import FolderDataset
from lib.evaluation.evaluate import N_TIMED_IMAGES
from lib.evaluation.methods import TUNED_SLIC, NetworkMethod, list_runs
from lib.evaluation.scoring import median_seconds, score_images
from lib.evaluation.tables import Row, markdown_table
from lib.metrics.definitions import ALL_METRICS
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --data_root nuclei --weights log/best_model.pth",)

METRICS = ("asa", "tiny_fraction")
N_TUNING_IMAGES = 3
N_OBJECTS, N_CLICK_SPIXELS = 5, 200


def score_baselines(train_set: FolderDataset, test_set: FolderDataset, n_spixels: int) -> list[Row]:
    """Tune each classical method on training images, and return a row with its ASA on the test images."""
    images, rows = choose_images(train_set, N_TUNING_IMAGES), []
    for method in (TUNED_SLIC, FELZENSZWALB):
        n_measured, asa = interpolate_asa(tune(method, images, n_spixels), test_set, n_spixels)
        print(f"{method.name}: test ASA {asa:.4f} with {n_measured:.1f} superpixels", flush=True)
        rows.append({"method": method.name, "requested": n_spixels, "n_spixels": n_measured, "asa": asa})
    return rows


def score_clicks(segmenter: Segmenter, dataset: FolderDataset) -> np.ndarray:
    """Return the mean IoU after each click, for objects that are evenly spaced in the order of their size."""
    from benchmarks.benchmark_clicks import click_and_score  # This import needs OpenCV.

    ious = []
    for idx in range(len(dataset)):
        image = dataset[idx]
        regions, truth = segmenter(image.image_rgb, N_CLICK_SPIXELS), image.annotations[0]
        objects = np.argsort(np.bincount(truth[truth >= 0]), kind="stable")[:-1]  # without the background
        for part in np.array_split(objects, min(N_OBJECTS, max(1, len(objects)))):
            if len(part):
                ious.append(click_and_score(regions, truth == part[len(part) // 2])[1])
    return np.mean(ious, axis=0)


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="--data_root DIR --weights FILE [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_adaptation",
    )
    parser.add_argument(
        "--data_root", type=existing_dir, required=True, help="use its train and test folders"
    )
    parser.add_argument("--weights", type=weight_file, required=True, help="load this adapted model")
    parser.add_argument(
        "--nspix", type=positive_int, nargs="+", default=[50, 200], help="request these numbers"
    )
    parser.add_argument("--clicks", **FLAG, help="also evaluate interactive segmentation")
    return parser


def main(argv: Sequence[str] | None = None) -> list[Row]:
    """Print a table, and return a row for each method and requested number."""
    args = build_parser().parse_args(argv)
    train_set, dataset = (FolderDataset(args.data_root / split) for split in ("train", "test"))
    baselines = [row for count in args.nspix for row in score_baselines(train_set, dataset, count)]
    segmenters = {
        "fast": Segmenter.from_checkpoint(),
        "adapted": Segmenter.from_checkpoint(Path(args.weights)),
    }
    models = [NetworkMethod(name, segmenter) for name, segmenter in segmenters.items()]
    rows = mean_scores(list_runs(models, args.nspix), dataset, METRICS)
    print(markdown_table(rows, [ALL_METRICS[name] for name in METRICS]))
    runs, timed = list_runs(models, args.nspix[-1:]), dataset.subset(range(len(dataset))[:N_TIMED_IMAGES])
    before, after = median_seconds(list(score_images(runs, timed, [], title="timing", n_timed=len(timed))))
    print(f"the adapted model takes {after / before:.2f} times as long as fast")
    for name, segmenter in segmenters.items() if args.clicks else ():
        first, _, third, *_ = score_clicks(segmenter, dataset)
        print(f"{name}: IoU {first:.3f} after one click, and {third:.3f} after three")
    return baselines + rows


if __name__ == "__main__":
    main()
