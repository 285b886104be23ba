"""Train one network on its own, and add it to a checkpoint: the boundary detector or the head."""

import argparse
import signal
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from lib.checkpoints.weights import LoadedModel, load_model, read_checkpoint, save_checkpoint
from lib.cli.datasets import open_dataset, open_without_test_split, take_split
from lib.cli.options import FOLDER_OPTIONS, add_shared
from lib.cli.types import existing_dir, non_negative_int, weight_file
from lib.datasets.provenance import inherit_training_data
from lib.datasets.splits import FOR_TRAINING
from lib.files.atomic import own_folder
from lib.runtime.defaults import DEFAULT_ENCODER, NO_NETWORK, SHIPPED_WEIGHTS
from lib.runtime.device import resolve_device
from lib.runtime.errors import InputError
from lib.runtime.signals import Stop
from lib.training.data import prepare_data
from lib.training.engine import train
from lib.training.recipe import Recipe, RunSettings
from lib.training.resuming import find_contradiction
from lib.training.run import build_run
from lib.training.run_folder import BEST_MODEL, find_resumable

USAGE = "[--bsds_root DIR | --data_root DIR] [options]"


def add_options(
    parser: argparse.ArgumentParser, network: str, *, without_init: str, n_steps: int, out_dir: str
) -> None:
    """Add the options of a script that trains a `network`. `without_init` says how it starts by default."""
    skipped = "the splits val and test are" if network == "head" else "a test split is"
    data = parser.add_argument_group("training data (give one of --bsds_root and --data_root)")
    data.add_argument(
        "--bsds_root",
        type=existing_dir,
        help="train on BSDS500 train and val, from the folder that contains BSDS500/",
    )
    data.add_argument(
        "--data_root",
        type=Path,
        help="train on your own images with ground truth, from a folder, a zip file or a table of samples "
        f"(CSV); {skipped} skipped",
    )
    add_shared(data, *FOLDER_OPTIONS)
    parser.add_argument(
        "--weights",
        type=weight_file,
        default=SHIPPED_WEIGHTS["fast"],
        metavar="FILE",
        help=f"add the {network} to the model in this checkpoint",
    )
    parser.add_argument(
        "--init_weights",
        type=weight_file,
        metavar="FILE",
        help=f"start from the {network} in this checkpoint, which --train_iter 0 copies unchanged; "
        f"without it, {without_init}",
    )
    parser.add_argument(
        "--train_iter", type=non_negative_int, default=n_steps, help="train for this many steps"
    )
    parser.add_argument("--seed", type=non_negative_int, default=0, help="seed all random number generators")
    parser.add_argument(
        "--nworkers", type=non_negative_int, default=2, help="load images with this many worker processes"
    )
    parser.add_argument(
        "--out_dir",
        type=Path,
        default=Path(out_dir),
        help="write best_model.pth to this folder; repeat the command to resume an interrupted run",
    )
    add_shared(parser, "device")


def check_options(args: argparse.Namespace) -> None:
    """Raise an InputError if the options lack a dataset, name no checkpoint, or write a pretrained model."""
    sources = [source for source in ("bsds_root", "data_root") if getattr(args, source)]
    if len(sources) != 1 and args.train_iter > 0:
        raise InputError("give one of --bsds_root and --data_root")
    if NO_NETWORK in (str(args.weights), str(args.init_weights)):
        raise InputError(f"{NO_NETWORK} is not a checkpoint; give a file or the name of a pretrained model")
    out = args.out_dir / BEST_MODEL
    if out.resolve() in SHIPPED_WEIGHTS.values():
        raise InputError(f"--out_dir {args.out_dir}: {out} is a pretrained model; choose another folder")


def train_and_add(
    args: argparse.Namespace,
    network: str,
    build_start: Callable[[], LoadedModel],
    recipe: Mapping[str, Any],
) -> Path:
    """Train a `network`, "contours" or "head", and return the path of the checkpoint.

    A new run starts from `build_start()`, and `recipe` holds its fields of `Recipe`.
    """
    device, out = resolve_device(args.device), args.out_dir / BEST_MODEL
    with own_folder(args.out_dir):
        torch.manual_seed(args.seed)
        resume = _find_run(args) if args.train_iter > 0 else None
        if resume is None and out.exists():
            raise InputError(f"--out_dir {args.out_dir} already contains a model; choose another folder")
        loaded = load_model(resume) if resume else build_start()
        if args.train_iter > 0:
            full_recipe = Recipe(**recipe, n_steps=args.train_iter, seed=args.seed)
            _train(args, loaded, network, full_recipe, resume, device)
        else:
            inherited = inherit_training_data([args.weights, args.init_weights])
            entries = {"weights": loaded.model.state_dict(), "training_data": inherited}
            save_checkpoint({**entries, **loaded.settings()}, out)
    return out


def _train(
    args: argparse.Namespace,
    start: LoadedModel,
    network: str,
    recipe: Recipe,
    resume: Path | None,
    device: torch.device,
) -> None:
    """Train without validation, so the last weights are the best ones."""
    if args.bsds_root:
        dataset = open_dataset(args, "bsds_root", "train", "val")
    elif network == "head":
        dataset = take_split(open_dataset(args, "data_root"), "training", FOR_TRAINING)
    else:
        dataset = open_without_test_split(args)
    data = prepare_data(dataset, {}, resume=resume, sources=[args.weights, args.init_weights])
    settings = RunSettings(
        out_dir=args.out_dir,
        log_interval=50,
        test_interval=args.train_iter,
        n_workers=args.nworkers,
        overwrite=True,
    )
    run = build_run(
        start, data, recipe, settings, device, network=network, resume=resume, options=_describe_run(args)
    )
    train(run)
    if not run.has_ended():
        raise Stop(signal.SIGTERM)
    if run.is_outdated():
        raise InputError(f"--out_dir {args.out_dir} contains a run on other images; choose another folder")


def _describe_run(args: argparse.Namespace) -> dict[str, str]:
    """Return the options that the checkpoints store; lib/training/resuming.py says which may change."""
    names = ("bsds_root", "data_root", "labels", "weights", "init_weights")
    options = {name: str(getattr(args, name)) for name in names}
    encoder = getattr(args, "encoder", None)
    return options if encoder in (None, DEFAULT_ENCODER) else {**options, "encoder": encoder}


def _find_run(args: argparse.Namespace) -> Path | None:
    """Return the checkpoint of a run with the same weights, which continues; None for a new run."""
    resume = find_resumable(args.out_dir)
    if resume:
        options, stored = _describe_run(args), read_checkpoint(resume).get("options", {})
        if options.keys() != stored.keys() or find_contradiction(options, stored):
            text = f"--out_dir {args.out_dir} contains a run with other data or weights"
            raise InputError(f"{text}; choose another folder")
    return resume
