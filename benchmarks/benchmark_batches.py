"""Time batches of small images against a loop over them and against scikit-image's SLIC, on one thread.

The images are square crops of every sixth test image of BSDS500, resized to each side. The methods take
turns, and each ratio is the median over the rounds. Flow and depth show a generated square.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from PIL import Image
from skimage.segmentation import slic

from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.metrics import score_label_maps
from lib.runtime.threads import one_thread
from lib.segmenter import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)

N_IMAGES, N_WITH_CHANNELS, SLIC_COMPACTNESS = 32, 8, 20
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


def to_square(values: np.ndarray, side: int, resampling: Image.Resampling) -> np.ndarray:
    """Resize the top left square of an image or a label map."""
    length = min(values.shape[:2])
    return np.asarray(Image.fromarray(values[:length, :length]).resize((side, side), resampling))


def measure(
    samples: Sequence[SegmentedImage],
    n_rounds: int,
    side: int,
    n_spixels: int,
    reduce: int | None = None,
    channels: str = "",
) -> dict[str, float]:
    """Return the times and the accuracy for one of the `ROWS`."""
    segmenter = Segmenter.from_checkpoint("fast_flow" if channels == "flow" else "fast", reduce=reduce)
    samples = samples[:N_WITH_CHANNELS] if channels else samples
    images = np.stack([to_square(each.image_rgb, side, Image.Resampling.BOX) for each in samples])
    square = np.zeros((len(images), 2 if channels == "flow" else 1, side, side), np.float32)
    square[..., side // 4 : side // 2, side // 4 : side // 2] = 3
    of_batch: dict[str, Any] = {channels: square} if channels else {}
    of_image = {name: values[0] for name, values in of_batch.items()}
    methods: dict[str, Callable[[], Any]] = {
        "batch": lambda: segmenter.labels(
            torch.from_numpy(images).movedim(-1, 1), n_spixels, **of_batch
        ).numpy(),
        "loop": lambda: [segmenter(image, n_spixels, **of_image).labels for image in images],
        "SLIC": lambda: [slic(image, n_spixels, SLIC_COMPACTNESS) for image in images],
    }
    seconds: dict[str, list[float]] = {name: [] for name in methods}
    labels = {}
    for name in n_rounds * list(methods):
        start = time.process_time()
        labels[name] = methods[name]()
        seconds[name].append(time.process_time() - start)

    results = {"ms per image": 1000 * float(np.median(seconds["batch"])) / len(images)}
    for name in ("loop", "SLIC"):
        results[f"time / {name}"] = float(np.median(np.divide(seconds["batch"], seconds[name])))
    truths = [
        [to_square(truth, side, Image.Resampling.NEAREST) for truth in each.annotations] for each in samples
    ]
    for name in ("batch", "SLIC"):
        scores = []
        for found, image, annotations in zip(labels[name], images, truths, strict=True):
            ((_, pairs),) = score_label_maps([found], image, annotations, ["asa"])
            scores.append(np.mean([pair["asa"] for pair in pairs]))
        results[f"ASA of {name}"] = float(np.mean(scores))
    return results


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
    for name, settings in ROWS.items():
        with one_thread():
            results[name] = measure(samples, args.n_rounds, **settings)
        print(f"{name}:", ", ".join(f"{key} {value:.4g}" for key, value in results[name].items()), flush=True)
    return results


if __name__ == "__main__":
    cli.run(main)
