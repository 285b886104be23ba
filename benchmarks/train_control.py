"""Train the control of `fast_flow`, which shows how much of its gain comes from learning the objects.

The control is the same fusion network without any input of motion. It trains with the same recipe and seed,
on the middle frames of the same scenes. It lacks the motion loss. Camouflaged objects would be label noise to
it, so real frames replace them.

    python -m benchmarks.train_control --davis_root DAVIS2016 --bsds_root BSR --out_dir log_control
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

import torch

from lib import cli
from lib.checkpoints.weights import load_model
from lib.cli.types import existing_dir, non_negative_int, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.datasets.videos import add_flow
from lib.optflow.settings import choose_flow_settings
from lib.training.build_models import build_adapted_model
from lib.training.conclusion import conclude
from lib.training.data import prepare_data
from lib.training.engine import train
from lib.training.recipe import Recipe, RunSettings
from lib.training.run import build_run
from lib.training.run_folder import find_resumable
from lib.training.state import Training
from train_optflow_composite_model import RECIPES


def main(argv: Sequence[str] | None = None) -> Training:
    """Train the control, and write its last weights to best_model.pth."""
    args, preset = build_parser().parse_args(argv), RECIPES["cpu"]
    recipe = Recipe(
        n_steps=args.train_iter,
        crop_size=preset["crop_size"],
        batch_size=preset["batchsize"],
        learning_rate=preset["lr"],
        warmup_share=preset["warmup_share"],
        seed=args.seed,
    )
    torch.manual_seed(recipe.seed)
    flow_model = load_model("fast_flow").model
    names = "n_extra_features", "embedding_weight", "boundary_weight"
    resume = find_resumable(args.out_dir) if args.resume else None
    start = build_adapted_model(load_model("fast"), **{name: getattr(flow_model, name) for name in names})
    # The flow only makes the scenes, such as those with slowed motion. The control never sees it.
    videos = DAVISDataset(args.davis_root, args.davis_train_split)
    add_flow(videos, choose_flow_settings(flow_model))
    run = build_run(
        load_model(resume) if resume else start,
        prepare_data(videos, {}, resume=resume),
        recipe,
        RunSettings(out_dir=args.out_dir, n_workers=preset["nworkers"]),
        torch.device("cpu"),
        network="fusion",
        still_images=BSDSDataset(args.bsds_root, "train", "val"),
        resume=resume,
    )
    train(run)
    conclude(run, [])
    return run


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--davis_root", type=existing_dir, required=True, help="folder that contains JPEGImages/ or DAVIS/"
    )
    parser.add_argument("--davis_train_split", default="train", help="split, or list of training videos")
    parser.add_argument("--bsds_root", type=existing_dir, required=True, help="folder that contains BSDS500/")
    parser.add_argument("--out_dir", type=Path, required=True, help="folder for the log and the checkpoints")
    parser.add_argument(
        "--train_iter", type=positive_int, default=RECIPES["cpu"]["train_iter"], help="number of steps"
    )
    parser.add_argument("--seed", type=non_negative_int, default=1, help="seed of the weights and the crops")
    parser.add_argument("--resume", choices=["auto"], help="continue the run in --out_dir, if there is one")
    return parser


if __name__ == "__main__":
    cli.run(main)
