"""The commands that a training run suggests: a recipe before it starts, and the model to use at its end."""

import argparse
import glob
import logging
import math
import os
import shlex
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from lib.cli.entry_point import REPO_ROOT, runs_as_package
from lib.cli.resolved_options import TrainingOptions
from lib.datasets.base import FileDataset
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from lib.runtime.notices import RESULT
from lib.training.data import TrainingData
from lib.training.gain import DEFAULT_FLOW_MODEL, DEFAULT_MODEL, RGB_ALONE, START
from lib.training.state import Training

logger = logging.getLogger(__name__)


def warn_without_recipe(
    args: TrainingOptions, argv: Sequence[str] | None, script: str, device: torch.device
) -> None:
    """Repeat the command with a recipe, if a new run has the default length or trains on a user's images."""
    if args.recipe or args.checkpoint:
        return
    if args.data_root:
        recipe, purpose = "adapt", "adapt the pretrained model to your images in a few minutes"
    elif "train_iter" in args.given:
        return
    else:
        recipe = "cpu" if device.type == "cpu" else "gpu"
        purpose = "train a model like the pretrained one in a small fraction of the time"
    # This run is about to occupy its folder, so the command names another one.
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--out_dir")
    _, options = parser.parse_known_args(sys.argv[1:] if argv is None else argv)
    command = _format_command(script, [*options, "--recipe", recipe, "--out_dir", f"{args.out_dir}_{recipe}"])
    duration = "" if "train_iter" in args.given else ", which is days or weeks on a CPU"
    text = "without a recipe, this run takes %s steps%s; to %s, give --recipe %s: %s"
    logger.warning(text, f"{args.train_iter:,}", duration, purpose, recipe, command)


def log_advice(args: argparse.Namespace, training: Training) -> None:
    """Log which model to use, and how, if the run has ended."""
    if training.has_ended():
        logger.log(RESULT, "%s", advise(args, training))


def advise(args: argparse.Namespace, training: Training) -> str:
    """Return the advice after a finished run. If it has a command, the command comes last."""
    # This import loads SciPy, unlike --help.
    if training.is_outdated():
        return (
            "nothing was trained, because this run had already ended; to train on the new images, choose "
            "another `out_dir`"
        )
    weights, with_extra = args.out_dir / "best_model.pth", training.model.inputs.n_channels > 0
    if not training.gains:
        command = inference_command(args, training, weights, with_extra=with_extra)
        if math.isfinite(training.best_score):  # The pretrained model is missing, so the run has no baseline.
            return f"next: {command}"
        return f"the gain of {weights} is unknown, because the run has no validation score: {command}"

    # A composite has to beat the strongest of its baselines, none of which needs training.
    baseline = training.strongest_baseline
    gain, choice = training.gains[baseline], "next"
    # If the initial checkpoint is better, best_model.pth already has its weights.
    if not (gain.is_better or gain.is_match or baseline == START):
        pretrained = {DEFAULT_MODEL: DEFAULT_BASE_WEIGHTS, DEFAULT_FLOW_MODEL: DEFAULT_COMPOSITE_WEIGHTS}
        weights = pretrained.get(baseline) or args.base_model_weights
        choice, with_extra = f"use {baseline}", with_extra and baseline != RGB_ALONE
    return f"{choice}: {inference_command(args, training, weights, with_extra=with_extra)}"


def inference_command(
    args: argparse.Namespace, training: Training, weights: Path, *, with_extra: bool
) -> str:
    """Return a command that segments the user's images at the validated scale, and saves their labels."""
    words: list[Any] = _name_inputs(args, training.data)
    if with_extra and not args.data_root:
        words.append("--flow")
    channel_options = ["flow", "optflow_method", "extra", "extra_bands", "extra_missing"]
    for name in ["value_range", "bands", *(channel_options if with_extra and args.data_root else [])]:
        values = getattr(args, name, None)
        if values is not None:
            words += [f"--{name}", *(values if isinstance(values, list | tuple) else [values])]
    if with_extra and getattr(args, "frame_gap", 1) > 1:
        words += ["--frame_gap", args.frame_gap]
    is_composite = with_extra and weights != args.base_model_weights
    words += ["--comp_model_weights" if is_composite else "--base_model_weights", weights]
    settings = training.settings
    if settings.val_spixel_size:
        words += ["--spixel_size", settings.val_spixel_size]
    else:
        words += ["--nspix", settings.val_n_spixels]
    words += ["--out", args.out_dir / "overlays", "--save_labels", args.out_dir / "superpixels"]
    return _format_command("segment.py", words)


def _format_command(script: str, options: Sequence[Any]) -> str:
    """Return the command that runs a script from the working directory."""
    words = ["python", script if runs_as_package() else REPO_ROOT / script, *options]
    here = f"{Path.cwd()}{os.sep}"  # Paths within the working directory become relative.
    return shlex.join(str(word).removeprefix(here) for word in words)


def _name_inputs(args: argparse.Namespace, data: TrainingData) -> list[Path | str]:
    """Return the folder of --data_root that holds the images, or patterns if it also holds masks.

    For a benchmark, the result is the folder of the first validation image or video. Of the user's own
    videos, only the first one is named too, because each has many frames.
    """
    if not isinstance(data.scored_set, FileDataset):
        return [REPO_ROOT / "demo/clip"]
    if not args.data_root:
        return [data.scored_set.image_files[0].parent]
    if Path(args.data_root).is_file():  # The files of an archive have no path that outlasts this run.
        return ["UNPACKED_IMAGES"]
    if data.scored_set.has_video_folders:
        frame, labels = data.scored_set.image_files[0], data.scored_set.label_files[0]
        is_mixed = any(file.is_relative_to(frame.parent) for file in labels)
        return [*_find_patterns([frame])] if is_mixed else [frame.parent]
    datasets = [data.train_set] if getattr(args, "val_data_root", None) else [data.train_set, data.scored_set]
    images = [file for each in datasets for file in each.image_files]
    parents = {file.parent for file in images}
    folder = Path(os.path.commonpath(list(parents)))
    # segment.py skips single-channel label maps next to their images, but takes all others for images.
    label_folders = {file.parent for each in datasets for files in each.label_files for file in files}
    if any(each.is_relative_to(folder) for each in label_folders - parents):
        return [*_find_patterns(images)]
    return [folder]


def _find_patterns(images: Sequence[Path]) -> list[str]:
    """Return a pattern such as data/*/images/*.png for the images of each depth and file extension."""
    folders = defaultdict(set)
    for image in images:
        folders[len(image.parts), image.suffix].add(image.parent.parts)
    patterns = []
    for (_, suffix), paths in folders.items():
        parts = [glob.escape(names[0]) if len(set(names)) == 1 else "*" for names in zip(*paths, strict=True)]
        patterns.append(os.path.join(*parts, f"*{suffix}"))
    return patterns
