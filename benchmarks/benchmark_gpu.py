"""Time inference on batches and on a folder of images, and a training step, on one device."""

import json
import os
import tempfile
import time
from collections.abc import Sequence
from itertools import cycle, islice, product
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from skimage import data
from torch import Tensor

import inference_base_model
import train_base_model
from lib import cli
from lib.runtime.device import resolve_device
from lib.runtime.errors import size_text
from ssn_superpixels import Segmenter

N_SPIXELS = 200
BATCH_SIZES = {(224, 224): (1, 8, 32, 256), (480, 854): (1, 4, 16, 64, 256), (1080, 1920): (1, 4, 16, 64)}
MIN_SECONDS = 0.5  # Each batch is repeated for at least this long.
N_COMPARED = 4  # frames of each batch whose labels are compared with those of the CPU
SPEED = 6  # of the moving part of a frame, in pixels

EXAMPLES = ("%(prog)s --quick",)


def make_frames(n_frames: int, height: int, width: int) -> Tensor:
    """Return different crops of the sample images of scikit-image, (B, 3, height, width) uint8."""
    rng, frames = np.random.default_rng(0), []
    samples = [Image.fromarray(load()) for load in (data.astronaut, data.coffee, data.chelsea)]
    for image in islice(cycle(samples), n_frames):
        box = (0, 0, *image.size) + rng.uniform(0, 30, 4) * (1, 1, -1, -1)
        frames.append(np.asarray(image.resize((width, height), box=tuple(box))))
    return torch.from_numpy(np.stack(frames)).movedim(-1, 1).contiguous()


def make_motion(frames: Tensor) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the `flow` and the `neighbors` of frames whose central part moves to the right."""
    n_frames, _, height, width = frames.shape
    rows, cols = slice(height // 3, 2 * height // 3), slice(width // 3, 2 * width // 3)
    flow = frames.new_zeros(n_frames, 2, height, width, dtype=torch.float32)
    flow[:, 0, rows, cols] = SPEED
    previous, following = frames.clone(), frames.clone()
    for neighbor, shift in ((previous, -SPEED), (following, SPEED)):
        neighbor[..., rows, cols.start + shift : cols.stop + shift] = frames[..., rows, cols]
    return {"flow": (flow, -flow), "neighbors": (previous, following)}


def measure_batches(model: str, device: torch.device, shape: tuple[int, int], sizes: Sequence[int]) -> None:
    """Print the time of `Segmenter.labels` for each batch size, and its agreement with the CPU."""
    on_cpu, on_device = (Segmenter.from_checkpoint(model, device=each) for each in ("cpu", device))
    frames = make_frames(max(sizes), *shape)

    def make_inputs(batch: Tensor) -> dict[str, Any]:
        return make_motion(batch) if on_cpu.model.inputs.is_flow else {}

    expected = on_cpu.labels(frames[:N_COMPARED], N_SPIXELS, **make_inputs(frames[:N_COMPARED]))
    for size in sizes:
        batch = frames[:size].to(device)
        seconds: list[float] = []
        inputs = make_inputs(batch)
        while len(seconds) < 2 or sum(seconds[1:]) < MIN_SECONDS:  # The first call warms up.
            start = time.perf_counter()
            labels = on_device.labels(batch, N_SPIXELS, **inputs)
            labels.max().item()  # waits for the device
            seconds.append(time.perf_counter() - start)
        median = np.median(seconds[1:])
        agreement = np.mean(list(map(measure_agreement, labels.cpu(), expected, strict=False)))
        speed = f"{1000 * median:.0f} ms, {size / median:.0f} frames/s"
        print(f"{model}, {size} of {size_text(shape)}: {speed}, agreement {agreement:.2%}", flush=True)


def measure_agreement(labels: Tensor, expected: Tensor) -> float:
    """Return the fraction of the pixels that lie in the best-matching expected superpixel."""
    overlaps = torch.bincount((labels * N_SPIXELS + expected).flatten(), minlength=N_SPIXELS**2)
    return float(overlaps.view(N_SPIXELS, N_SPIXELS).amax(dim=1).sum() / labels.numel())


def measure_folder(folder: Path, device: torch.device, n_images: int) -> None:
    """Print the speed from JPEG files to overlays and label maps."""
    (folder / "in").mkdir()
    for idx, frame in enumerate(make_frames(n_images, 321, 481).movedim(1, -1).numpy()):
        Image.fromarray(frame).save(folder / "in" / f"{idx}.jpg")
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
    batch_sizes = {(96, 128): (2,)} if args.quick else BATCH_SIZES
    device = resolve_device(args.device)
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type.upper()
    print(f"torch {torch.__version__} on {name}, {os.cpu_count()} CPU cores", flush=True)
    for model, (shape, sizes) in product(("fast", "fast_flow"), batch_sizes.items()):
        measure_batches(model, device, shape, sizes)
    with tempfile.TemporaryDirectory() as folder:
        measure_folder(Path(folder), device, n_images)
        if args.bsds_root:
            measure_training(Path(folder), device, args.bsds_root, n_crops)


if __name__ == "__main__":
    main()
