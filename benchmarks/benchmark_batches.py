"""Time batches of small images against a loop over them and against scikit-image's SLIC, on one thread.

The images are square crops of every sixth test image of BSDS500, resized to each side. The methods take
turns, and each ratio is the median over the rounds. Flow and depth show a generated square.

The times are compared with the SLIC of `--compare slic`. The ASA is compared with a SLIC that is tuned for
each side on BSDS500 val, and is interpolated if that SLIC misses the number of superpixels.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from PIL import Image

from benchmarks.scoring import interpolate_asa, measure_metric
from benchmarks.tune_baselines import choose_images, tune
from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.evaluation.methods import SLIC, TUNED_SLIC, NetworkMethod
from lib.runtime.threads import one_thread
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)

N_IMAGES, N_WITH_CHANNELS, N_TUNING_IMAGES = 32, 8, 8
ROWS: dict[str, dict[str, Any]] = {
    "32": {"side": 32, "n_spixels": 64},
    "64": {"side": 64, "n_spixels": 75},
    "64, depth": {"side": 64, "n_spixels": 75, "channels": "extra"},
    "64, flow": {"side": 64, "n_spixels": 75, "channels": "flow"},
    "128": {"side": 128, "n_spixels": 100},
    "224": {"side": 224, "n_spixels": 196},
    "224, reduce=2": {"side": 224, "n_spixels": 196, "reduce": 2},
    "256": {"side": 256, "n_spixels": 256},
}


def to_square(image: SegmentedImage, side: int) -> SegmentedImage:
    """Resize the top left square of an image and of its annotations."""
    length = min(image.image_rgb.shape[:2])

    def resize(values: np.ndarray, resampling: Image.Resampling) -> np.ndarray:
        return np.asarray(Image.fromarray(values[:length, :length]).resize((side, side), resampling))

    annotations = [resize(labels, Image.Resampling.NEAREST) for labels in image.annotations]
    return SegmentedImage(image.name, resize(image.image_rgb, Image.Resampling.BOX), annotations)


def measure_times(
    samples: Sequence[SegmentedImage],
    n_rounds: int,
    side: int,
    n_spixels: int,
    reduce: int | None = None,
    channels: str = "",
) -> dict[str, float]:
    """Return the times for one of the `ROWS`."""
    segmenter = Segmenter.from_checkpoint("fast_flow" if channels == "flow" else "fast", reduce=reduce)
    samples = samples[:N_WITH_CHANNELS] if channels else samples
    images = np.stack([to_square(each, side).image_rgb for each in samples])
    square = np.zeros((len(images), 2 if channels == "flow" else 1, side, side), np.float32)
    square[..., side // 4 : side // 2, side // 4 : side // 2] = 3
    of_batch: dict[str, Any] = {channels: square} if channels else {}
    of_image = {name: values[0] for name, values in of_batch.items()}
    methods: dict[str, Callable[[], Any]] = {
        "batch": lambda: segmenter.labels(
            torch.from_numpy(images).movedim(-1, 1), n_spixels, **of_batch
        ).numpy(),
        "loop": lambda: [segmenter(image, n_spixels, **of_image).labels for image in images],
        "SLIC": lambda: [SLIC.label(image, n_spixels) for image in images],
    }
    seconds: dict[str, list[float]] = {name: [] for name in methods}
    for name in n_rounds * list(methods):
        start = time.process_time()
        methods[name]()
        seconds[name].append(time.process_time() - start)

    results = {"ms per image": 1000 * float(np.median(seconds["batch"])) / len(images)}
    for name in ("loop", "SLIC"):
        results[f"time / {name}"] = float(np.median(np.divide(seconds["batch"], seconds[name])))
    return results


def measure_accuracy(
    samples: Sequence[SegmentedImage],
    val_samples: Sequence[SegmentedImage],
    side: int,
    n_spixels: int,
    reduce: int | None = None,
) -> dict[str, float]:
    """Return the ASA of the default model and of a tuned SLIC, for one of the `ROWS` with RGB alone."""
    squares = [to_square(each, side) for each in samples]
    model = NetworkMethod("fast", Segmenter.from_checkpoint(reduce=reduce))
    _, asa = measure_metric(model, squares, n_spixels)
    slic = tune(TUNED_SLIC, [to_square(each, side) for each in val_samples], n_spixels)
    n_measured, slic_asa = interpolate_asa(slic, squares, n_spixels)
    return {"ASA": asa, "ASA of tuned SLIC": slic_asa, "its superpixels": n_measured}


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__, usage="--bsds_root DIR", examples=EXAMPLES, prog="python -m benchmarks.benchmark_batches"
    )
    parser.add_argument("--bsds_root", type=existing_dir, required=True, help="read BSDS500 from this folder")
    parser.add_argument("--n_rounds", type=int, default=5, help="time each method this often")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, dict[str, float]]:
    """Print and return the results of each row."""
    args = build_parser().parse_args(argv)
    dataset, results = BSDSDataset(args.bsds_root, "test"), {}
    samples = [dataset[idx] for idx in range(0, len(dataset), 6)[:N_IMAGES]]
    val_samples = choose_images(BSDSDataset(args.bsds_root, "val"), N_TUNING_IMAGES)
    for name, settings in ROWS.items():
        with one_thread():
            results[name] = measure_times(samples, args.n_rounds, **settings)
        if "channels" not in settings:
            results[name] |= measure_accuracy(samples, val_samples, **settings)
        print(f"{name}:", ", ".join(f"{key} {value:.4g}" for key, value in results[name].items()), flush=True)
    return results


if __name__ == "__main__":
    cli.run(main)
