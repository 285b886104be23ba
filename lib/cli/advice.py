"""The commands that a finished training run suggests: one to segment images, and one to evaluate it."""

import argparse
import glob
import logging
import math
import os
import shlex
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lib.cli.entry_point import REPO_ROOT, runs_as_package
from lib.datasets.base import FileDataset
from lib.files.pairing.candidates import UNPACKED
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from lib.runtime.notices import RESULT
from lib.training.data import TrainingData
from lib.training.gain import DEFAULT_FLOW_MODEL, DEFAULT_MODEL, RGB_ALONE, START
from lib.training.state import Training

logger = logging.getLogger(__name__)

_READING_OPTIONS = ("value_range", "bands")
_CHANNEL_OPTIONS = ("flow", "optflow_method", "extra", "extra_bands", "extra_missing")


def log_advice(args: argparse.Namespace, training: Training) -> None:
    """Log which model to use, and how to evaluate the checkpoint, if the run has ended."""
    if training.has_ended():
        logger.log(RESULT, "%s", advise(args, training))
        logger.log(RESULT, "evaluate: %s", evaluation_command(args, training))


def advise(args: argparse.Namespace, training: Training) -> str:
    """Return the advice after a finished run. If it has a command, the command comes last."""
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
    words += _repeat_options(args, *_READING_OPTIONS)
    if with_extra and args.data_root:
        words += _repeat_options(args, *_CHANNEL_OPTIONS)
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


def evaluation_command(args: argparse.Namespace, training: Training) -> str:
    """Return a command that evaluates the best checkpoint on images that it was not trained on."""
    is_composite = training.model.inputs.n_channels > 0
    words: list[Any]
    if args.data_root:
        root = getattr(args, "val_data_root", None) or args.data_root
        words = ["--data_root", root if training.data.validation_sets else "OTHER_IMAGES"]
        words += _repeat_options(args, "labels", "ignore_label", "background")
        words += _repeat_options(args, *_READING_OPTIONS, *_CHANNEL_OPTIONS)
        words += ["--nspix", training.settings.val_n_spixels]
    elif is_composite:
        words = _repeat_options(args, "davis_root", "davis_optflow_folder", *_CHANNEL_OPTIONS)
        if args.davis_val_split != "val":  # A copy of DAVIS with lists of its own may lack the test videos.
            words += ["--davis_split", args.davis_val_split]
    else:
        words = ["--bsds_root", args.bsds_root or "BSR"]
    if training.settings.ignore_background:
        words.append("--eval_iou_ignore_background")
    weights = args.out_dir / "best_model.pth"
    if is_composite:
        return _format_command("eval_optflow_composite_model.py", [*words, "--comp_model_weights", weights])
    return _format_command("eval_base_model.py", [*words, "--base_model_weights", weights])


def _repeat_options(args: argparse.Namespace, *names: str) -> list[Any]:
    """Return the words that give these options as the run has them."""
    words = []
    for name in names:
        values = getattr(args, name, None)
        if values is not None:
            words += [f"--{name}", *(values if isinstance(values, list | tuple) else [values])]
    return words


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
    scored_set = data.scored_set or data.train_set
    if not isinstance(scored_set, FileDataset):
        return [REPO_ROOT / "demo/clip"]
    if not args.data_root:
        return [scored_set.image_files[0].parent]
    if UNPACKED in str(scored_set.image_files[0]):  # These files have no path that outlasts this run.
        return ["UNPACKED_IMAGES"]
    if scored_set.has_video_folders:
        frame, labels = scored_set.image_files[0], scored_set.label_files[0]
        is_mixed = any(file.is_relative_to(frame.parent) for file in labels)
        return [*_find_patterns([frame])] if is_mixed else [frame.parent]
    datasets = [data.train_set] if getattr(args, "val_data_root", None) else [data.train_set, scored_set]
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
