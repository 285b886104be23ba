"""Time inference on a frame and on a folder of images, and a training step, on one device."""

import json
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

import inference_base_model
import train_base_model
from lib import cli
from lib.runtime.device import Stopwatch, resolve_device
from ssn_superpixels import Segmenter, shipped_weights

N_SPIXELS = 200
FRAME, N_REPEATS = (480, 854), 20

EXAMPLES = ("%(prog)s --quick",)


def make_photograph(height: int, width: int, seed: int = 0) -> np.ndarray:
    """Make random patches with soft borders and camera-like noise, (height, width, 3) uint8."""
    rng = np.random.default_rng(seed)
    coarse = rng.integers(0, 256, (height // 20, width // 20, 3), dtype=np.uint8)
    smooth = np.asarray(Image.fromarray(coarse).resize((width, height), Image.Resampling.BICUBIC))
    return np.clip(smooth + rng.normal(0, 5, smooth.shape), 0, 255).astype(np.uint8)


def measure_frame(device: torch.device) -> None:
    """Print the time from an array to labels, and of its stages, merged and for one level."""
    image_rgb = make_photograph(*FRAME)
    for name, fine_factor in (("merged", None), ("one level", 1)):
        stopwatch = Stopwatch(device)  # which waits for the device after each stage
        segmenter = Segmenter.from_checkpoint(
            shipped_weights(), device=device, fine_factor=fine_factor, stopwatch=stopwatch
        )
        segmenter(image_rgb, N_SPIXELS)  # warms up
        stopwatch.seconds.clear()
        start = time.perf_counter()
        for _ in range(N_REPEATS):
            segmenter(image_rgb, N_SPIXELS)
        seconds = time.perf_counter() - start
        size = "x".join(map(str, FRAME))
        print(f"{size}, {name}: {1000 * seconds / N_REPEATS:.1f} ms; of {N_REPEATS}: {stopwatch}", flush=True)


def measure_folder(folder: Path, device: torch.device, n_images: int) -> None:
    """Print the speed from JPEG files to overlays and label maps."""
    (folder / "in").mkdir()
    for idx in range(n_images):
        Image.fromarray(make_photograph(321, 481, seed=idx)).save(folder / "in" / f"{idx}.jpg")
    options = [f"--image={folder / 'in'}", f"--out={folder / 'out'}", f"--save_labels={folder / 'labels'}"]
    summary: Any = inference_base_model.main([*options, f"--device={device}", "--quiet"])
    print(f"{n_images} JPEGs of 321x481: {n_images / summary.seconds:.1f} images/s", flush=True)


def measure_training(folder: Path, device: torch.device, bsds_root: Path, n_crops: int) -> None:
    """Print the time of a training step, without the start of workers and kernels."""
    n_steps = 2 if device.type == "cpu" else 60
    options = [f"--train_iter={n_steps}", f"--log_interval={n_steps // 2}", f"--batchsize={n_crops}"]
    options += ["--crop_size=256", f"--bsds_root={bsds_root}", f"--nworkers={min(os.cpu_count() or 1, 12)}"]
    train_base_model.main(
        [*options, "--recipe=original", f"--device={device}", f"--out_dir={folder / 'log'}", "--quiet"]
    )
    lines = [json.loads(line) for line in (folder / "log" / "log.jsonl").read_text().splitlines()]
    last = [line for line in lines if "images_per_s" in line][-1]
    print(
        f"training, {n_crops} crops of 256x256: {1000 * n_crops / last['images_per_s']:.1f} ms a step, "
        f"loader_share {last['loader_share']:.2f}",
        flush=True,
    )


def main(argv: Sequence[str] | None = None) -> None:
    parser = cli.Parser(
        __doc__, usage="[options]", examples=EXAMPLES, prog="python -m benchmarks.benchmark_gpu"
    )
    parser.add_argument(
        "--bsds_root", type=Path, help="also time training, on the folder that contains BSDS500/"
    )
    parser.add_argument("--device", default="auto", help="run on auto, cpu, mps or cuda[:N]")
    parser.add_argument("--n_images", type=int, default=500, help="segment a folder of this many JPEGs")
    parser.add_argument("--n_crops", type=int, default=32, help="use this many crops per training step")
    parser.add_argument("--quick", action="store_true", help="measure only a few images, as a smoke test")
    args = parser.parse_args(argv)
    n_images, n_crops = (4, 2) if args.quick else (args.n_images, args.n_crops)
    device = resolve_device(args.device)
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type.upper()
    print(f"torch {torch.__version__} on {name}, {os.cpu_count()} CPU cores", flush=True)
    measure_frame(device)
    with tempfile.TemporaryDirectory() as folder:
        measure_folder(Path(folder), device, n_images)
        if args.bsds_root:
            measure_training(Path(folder), device, args.bsds_root, n_crops)


if __name__ == "__main__":
    main()
