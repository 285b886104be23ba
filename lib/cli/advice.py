"""The last line of a training run: the gain, and a command that runs the better model."""

from __future__ import annotations

import argparse
import os
import shlex
from pathlib import Path
from typing import Any

import lib
from lib.cli.entry_point import REPO_ROOT
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS


def advise(args: argparse.Namespace, training: lib.Training) -> str:
    """Return the advice after a finished run. If it has a command, the command comes last."""
    from lib.metrics import METRICS  # These imports load SciPy, unlike --help.
    from lib.training.gain import DEFAULT_MODEL, RGB_ALONE, START

    if training.is_outdated():
        return (
            "nothing was trained, because this run had already ended; to train on the new images, choose "
            "another `out_dir`"
        )
    weights, with_extra = args.out_dir / "best_model.pth", training.model.n_extra_channels > 0
    if not training.gains:
        return f"use {weights}: {inference_command(args, training, weights, with_extra=with_extra)}"

    # A composite has to beat the stronger of its two baselines, neither of which needs training.
    baseline, gain = min(training.gains.items(), key=lambda item: item[1].mean)
    choice = f"use {weights}"
    if not gain.is_better and baseline == START:
        choice += ", which keeps the initial weights"
    elif not gain.is_better:
        weights = DEFAULT_BASE_WEIGHTS if baseline == DEFAULT_MODEL else args.base_model_weights
        choice, with_extra = f"use {baseline}", with_extra and baseline != RGB_ALONE
    verdict = ", which is not significant" if gain.mean > 0 and not gain.is_better else ""
    command = inference_command(args, training, weights, with_extra=with_extra)
    symbol = METRICS[training.metric].symbol
    return f"{choice}; the gain of training over {baseline} is {gain} in {symbol}{verdict}: {command}"


def inference_command(
    args: argparse.Namespace, training: lib.Training, weights: Path, *, with_extra: bool
) -> str:
    """Return a command that applies a checkpoint to the first validation image or video."""
    dataset = training.validation_sets.get(training.scored_name)
    root = getattr(args, "val_data_root", None) or args.data_root
    is_archive = bool(root) and Path(root).is_file()
    image = dataset.image_files[0] if isinstance(dataset, lib.FileDataset) and not is_archive else None
    words: list[Any] = []
    if with_extra and not args.data_root:
        words += [image.parent if image else REPO_ROOT / "demo/clip", "--flow"]
    elif image is not None:
        names = ["value_range", "bands", *(["extra", "extra_bands", "extra_missing"] if with_extra else [])]
        words.append(image)
        for name in names:
            values = getattr(args, name, None)
            if values is not None:
                words += [f"--{name}", *(values if isinstance(values, list | tuple) else [values])]
    elif with_extra:  # The files of an archive have no path that outlasts this run.
        words += ["IMAGE", "--extra", "CHANNELS"]
    else:
        words.append(REPO_ROOT / "demo/cat.jpg")
    is_composite = with_extra and weights != args.base_model_weights
    words += ["--comp_model_weights" if is_composite else "--base_model_weights", weights]
    here = f"{Path.cwd()}{os.sep}"  # Paths within the working directory become relative.
    return shlex.join(str(word).removeprefix(here) for word in ["python", REPO_ROOT / "segment.py", *words])
