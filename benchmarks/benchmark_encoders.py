"""Train a head on each of three frozen encoders, in equal short runs, and compare their accuracy and time.

The heads train on BSDS500 train, with the recipe of train_head.py. Their ASA is measured on every other image
of BSDS500 val, and on two frames of each video of DAVIS train. No head was trained on these. Standard
errors are paired, and treat each image or video as one sample. The time is that of a whole 480p frame.

    OMP_NUM_THREADS=1 python -m benchmarks.benchmark_encoders --bsds_root BSR --davis_root DAVIS2016
"""

import argparse
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, ClassVar

import numpy as np
import torch

from benchmarks.benchmark_test_sets import with_error
from lib import cli
from lib.checkpoints.weights import add_head, load_model
from lib.cli.options import REPO_ROOT
from lib.cli.types import existing_dir, positive_int
from lib.datasets.base import groups_of
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.evaluation.methods import NetworkMethod, list_runs
from lib.evaluation.scoring import score_images
from lib.evaluation.tables import group, score_groups, to_rows
from lib.networks.head import Head
from lib.networks.registry import ENCODERS, find_encoder, register_architecture
from lib.networks.sam import SamEncoder
from lib.runtime.defaults import DEFAULT_ENCODER
from lib.training.data import prepare_data
from lib.training.engine import train
from lib.training.recipe import Recipe, RunSettings
from lib.training.run import build_run
from lib.training.run_folder import BEST_MODEL, find_resumable
from ssn_superpixels import Segmenter
from train_head import RECIPE

BASE_PLUS, DINOV2 = "sam2.1-base-plus", "dinov2-small"
ENCODER_NAMES = DEFAULT_ENCODER, BASE_PLUS, DINOV2
SPIXEL_COUNTS = 50, 200
N_TIMED_FRAMES = 6


@register_architecture(BASE_PLUS, is_encoder=True)
class SamBasePlus(SamEncoder):
    """The first three stages of Hiera base-plus."""

    widths = (112, 224, 448)

    REPO, REVISION = "facebook/sam2.1-hiera-base-plus", "b7320756a13354e7530a63935656d35b2f91a290"
    DOWNLOAD = "the image encoder of SAM 2.1 base-plus (323 MB)"
    CONFIG: ClassVar[dict[str, Any]] = {
        "hidden_size": 112,
        "blocks_per_stage": [2, 3, 16],
        "embed_dim_per_stage": [112, 224, 448, 896],
        "num_attention_heads_per_stage": [2, 4, 8, 16],
        "global_attention_blocks": [12, 16, 20],
        "window_positional_embedding_background_size": [14, 14],
    }


def register_example() -> None:
    """Run the example of the manual, so that the table measures the encoder that a reader gets."""
    find_encoder(DEFAULT_ENCODER)  # This imports lib/networks, where the reader may have saved the example.
    if DINOV2 not in ENCODERS:
        page = (REPO_ROOT / "docs/modifying.md").read_text("utf-8")
        (source,) = re.findall(r"```python\n(# lib/networks/dinov2.py.*?)```", page, re.DOTALL)
        exec(source, {})


def train_head(encoder: str, dataset: BSDSDataset, n_steps: int, out_dir: Path) -> Segmenter:
    """Return `fast` with a new head. A run in `out_dir` is resumed."""
    torch.manual_seed(0)
    resume = find_resumable(out_dir)
    start = load_model(resume) if resume else add_head(load_model("fast"), Head(encoder))
    data, recipe = prepare_data(dataset, {}, resume=resume), Recipe(**RECIPE, n_steps=n_steps)
    settings = RunSettings(out_dir=out_dir, n_workers=0, overwrite=True)
    train(build_run(start, data, recipe, settings, torch.device("cpu"), network="head", resume=resume))
    return Segmenter.from_checkpoint(out_dir / BEST_MODEL)


def score_models(models: Mapping[str, Segmenter], dataset: Any) -> dict[tuple[str, int], np.ndarray]:
    """Return the ASA of each image or video, by model and number of superpixels."""
    runs = list_runs([NetworkMethod(name, model) for name, model in models.items()], SPIXEL_COUNTS)
    rows = to_rows(score_images(runs, dataset, ["asa"], title="evaluation"))
    groups, _ = groups_of(dataset)
    of_runs = group(rows, ["method", "requested"])
    return {run: np.array(score_groups(own, "asa", groups)) for run, own in of_runs.items()}


def time_models(models: Mapping[str, Segmenter], frames: DAVISDataset) -> dict[str, float]:
    """Return the median processor time of each model. The models take turns on each frame."""
    seconds: dict[str, list[float]] = {name: [] for name in models}
    for idx in range(min(N_TIMED_FRAMES, len(frames))):
        image_rgb = frames[idx].image_rgb
        for name, model in models.items():
            start = time.process_time()
            model(image_rgb, max(SPIXEL_COUNTS))
            seconds[name].append(time.process_time() - start)
    return {name: median(values) for name, values in seconds.items()}


def main(argv: Sequence[str] | None = None) -> None:
    """Print the ASA of each model, with the gain of the first head over `fast` and of the others over it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--bsds_root", type=existing_dir, required=True, help="read BSDS500 from here")
    parser.add_argument("--davis_root", type=existing_dir, required=True, help="read DAVIS 2016 from here")
    parser.add_argument("--train_iter", type=positive_int, default=400, help="train for this many steps")
    parser.add_argument("--out_dir", type=Path, default=Path("log_encoders"), help="keep the runs here")
    args = parser.parse_args(argv)

    register_example()
    models, train_set = {"fast": Segmenter.from_checkpoint("fast")}, BSDSDataset(args.bsds_root, "train")
    for encoder in ENCODER_NAMES:
        models[encoder] = train_head(encoder, train_set, args.train_iter, args.out_dir / encoder)
    images = BSDSDataset(args.bsds_root, "val")
    frames = DAVISDataset(args.davis_root, "train", max_frames=2)
    datasets = {"BSDS500": images.subset(range(0, len(images), 2)), "DAVIS": frames}
    scores = {title: score_models(models, dataset) for title, dataset in datasets.items()}
    seconds = time_models(models, frames)

    columns = [(title, count) for title in datasets for count in SPIXEL_COUNTS]
    print(f"| encoder | {' | '.join(f'{title}, {count}' for title, count in columns)} | seconds |")
    print("| --- |" + " ---: |" * (len(columns) + 1))
    for name in models:
        reference = {"fast": None, DEFAULT_ENCODER: "fast"}.get(name, DEFAULT_ENCODER)
        cells = []
        for title, count in columns:
            ours = scores[title][name, count]
            gain = (
                f" ({with_error((ours - scores[title][reference, count]).tolist(), 4)})" if reference else ""
            )
            cells.append(f"{ours.mean():.4f}{gain}")
        print(f"| {name} | {' | '.join(cells)} | {seconds[name]:.2f} |")


if __name__ == "__main__":
    cli.run(main)
