"""Options of the training scripts; a resumed run takes the options of its checkpoint."""

from __future__ import annotations

import argparse
import logging
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import lib
from lib.cli.advice import advise
from lib.cli.entry_point import Parser, option_name
from lib.cli.options import add_fields, add_options, add_shared, option, read_fields
from lib.cli.types import auto_or, number, positive_int
from lib.cli.unused_options import warn_of_unused_options
from lib.runtime.defaults import DEFAULT_N_LEARNED_FEATURES, HOLD_OUT_EVERY, SHIPPED_WEIGHTS
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT
from lib.runtime.ranks import on_first_rank
from lib.training.recipe import Recipe, RunSettings, check_resumed

logger = logging.getLogger(__name__)

AUTO = "auto"  # value of --resume: find the last checkpoint
FOLDER_RECIPE = "folder"  # used for --data_root if a script has it

_STEPS_PER_IMAGE, _MAX_STEPS = 9, 3000  # of recipes that leave the length of a run open
_MIN_LOG_LINES = 10  # A shortened recipe logs at least this often.

# These options may change when a run is resumed. With a new --train_iter or --lr, the learning rate continues
# on the curve of the new schedule.
_LOGGED_ON_RESUME = ("batchsize", "lr", "nworkers", "train_iter")
_RUN_OPTIONS = {option_name(field.name) for field in fields(RunSettings)}
_FREE_ON_RESUME = {
    *("davis2017_root", "davis_optflow_folder", "davis_split", "device", "eval_on_davis"),
    *("resume", "train_iter", "batchsize", "lr", "distill_steps"),  # `Training.restore` checks the last one.
    *_RUN_OPTIONS.difference(["eval_iou_ignore_background", "val_nspix"]),  # which change the score
}
# Files and folders that may have moved.
_MOVABLE = {"bsds_root", "data_root", "detector", "extra", "labels", "teacher", "val_data_root"}
# A new checkpoint inherits the training data of the checkpoints that these options name.
_SOURCE_CHECKPOINTS = ("init_weights", "teacher", "detector", "base_model_weights")

Recipes = Mapping[str, Mapping[str, Any]]  # values of options, by the name of the recipe


class _Training:
    """Options of a run beside those of `Recipe` and `RunSettings`."""

    recipe = option(
        "start from this preset of options, see docs/training.md; its values replace the defaults, and "
        "explicit options override it"
    )
    resume = option(
        "resume from this checkpoint, which also supplies the options that are not given; auto uses the "
        "last checkpoint in --out_dir, or starts a new run if there is none",
        metavar="FILE|auto",
    )
    hold_out = option(
        "hold out one in N images or videos for validation, unless a validation set is given; auto holds "
        f"out 10 to 50 percent, more for smaller datasets; default: {HOLD_OUT_EVERY}, or auto for "
        "--data_root if the run lasts at least one epoch",
        type=auto_or(number(int, low=2)),
        metavar="N|auto",
    )
    val_niter = option(
        "run this many clustering iterations in validation; the checkpoint stores the number for inference",
        type=positive_int,
        default=7,  # more accurate and more compact than 5; 3 % slower
    )


def add_training_args(parser: Parser, recipes: Recipes, *, n_annotations: int, trained: bool) -> None:
    """Add the options of a training run.

    With `trained`, unset options of the base model are read from its weight file.
    """
    group = parser.add_argument_group("training")
    add_options(group, _Training, "recipe", choices=recipes)
    unused = ["boundary_crops", *(["distill_steps"] if trained else [])]
    used = [field.name for field in fields(Recipe) if field.name not in unused]
    add_fields(group, Recipe, *used, n_annotations=n_annotations)
    add_fields(group, RunSettings)
    add_options(group, _Training, "resume", "hold_out")
    start = "from --base_model_weights" if trained else "from --init_weights, if given"
    text = (
        f"Options without a default take their value {start}.\nThe checkpoint stores the settings of region "
        "merging for inference."
    )
    group = parser.add_argument_group("superpixels", text)
    if not trained:
        add_options(group, _Training, "val_niter")
    add_shared(group, "fine_factor", "merge_pos_scale")
    add_shared(group, "color_scale", "pos_scale", **({} if trained else {"stored": None}))
    add_shared(group, "deepfdim", default=None if trained else DEFAULT_N_LEARNED_FEATURES)
    group = parser.add_argument_group("accepted only so that earlier commands and runs keep working")
    for name in unused:
        kind = number(int, low=min(1, getattr(Recipe, name)))
        group.add_argument(
            f"--{name}", type=kind, default=getattr(Recipe, name), help="has no effect on a new run"
        )


def describe_recipes(parser: Parser, recipes: Recipes) -> None:
    """Add the values of the recipes to the help of each option, whose default applies only without them."""
    for name in dict.fromkeys(name for values in recipes.values() for name in values):
        recipes_by_value = defaultdict(list)
        for recipe, values in recipes.items():
            if name in values:
                label = f"{recipe} (--data_root)" if recipe == FOLDER_RECIPE else recipe
                recipes_by_value[_describe_value(values[name])].append(label)
        clauses = [f"{value} in {'/'.join(labels)}" for value, labels in recipes_by_value.items()]
        parser.add_to_help(name, f"recipes set {', '.join(clauses)}")
    if FOLDER_RECIPE in recipes:
        parser.add_to_help("recipe", f"--data_root selects {FOLDER_RECIPE} unless you give another")


def _describe_value(value: Any) -> str:
    """Return a value of a recipe for the help. None stands for a value that the script chooses."""
    if value is None:
        return "an automatic value"
    if isinstance(value, list):
        return " ".join(value)
    return next((name for name, path in SHIPPED_WEIGHTS.items() if path == value), str(value))


def parse_training_args(
    parser: Parser, argv: Sequence[str] | None, recipes: Recipes
) -> tuple[argparse.Namespace, Path | None]:
    """Parse the options of a training script; unset options come from the recipe or the resumed checkpoint.

    Returns the options, and the checkpoint that the run continues from; None for a new run. Options that
    differ from the built-in defaults are logged. A resumed run continues in the folder of its checkpoint,
    even if that folder was moved. An option that contradicts the checkpoint raises an InputError.
    """
    defaults, given = vars(parser.parse_args([])), parser.parse_args(argv)
    resume = given.resume
    if resume == AUTO:
        resume = on_first_rank(lambda: lib.find_resumable(given.out_dir)) or AUTO
    checkpoint = None if resume in (None, AUTO) else Path(resume)
    recipe: str = given.recipe or (FOLDER_RECIPE if given.data_root else "")
    if checkpoint:  # The stored options apply, because the recipe may have changed since.
        _set_stored_defaults(parser, checkpoint, defaults, vars(given))
    elif recipe in recipes:
        parser.set_defaults(**recipes[recipe])
    args, explicit = parser.parse_args(argv), _find_explicit(parser, argv)
    if checkpoint:
        fixed = {name: value for name, value in vars(args).items() if name not in _FREE_ON_RESUME}
        stored = vars(parser.parse_args([]))
        check_resumed(fixed, stored, checkpoint)
        for name in _LOGGED_ON_RESUME:
            if getattr(args, name) != stored[name]:
                logger.info("--%s changes from %s to %s", name, stored[name], getattr(args, name))
    elif recipe in recipes:
        _scale_recipe(args, recipes[recipe], explicit)
    args.resume = resume
    if args.choose_settings and (given.fine_factor is not None or given.merge_pos_scale is not None):
        name = "merge_pos_scale" if given.fine_factor is None else "fine_factor"
        raise InputError(f"--{name} is tuned by --choose_settings; omit it, or give --choose_settings False")
    chosen = {
        name: value for name, value in sorted(vars(args).items()) if value not in (None, defaults[name])
    }
    logger.info("options: %s", " ".join(f"{name}={value}" for name, value in chosen.items()))
    args.explicit = explicit  # `train_as_given` removes this entry, which is not an option.
    return args, checkpoint


def _find_explicit(parser: Parser, argv: Sequence[str] | None) -> set[str]:
    """Return the names of the options on the command line, even if they have their default value."""
    unset = argparse.Namespace(**dict.fromkeys(vars(parser.parse_args([])), None))
    given, _ = parser.parse_known_args(argv, unset)  # The parser keeps the entries that it finds.
    return {name for name, value in vars(given).items() if value is not None}


def _scale_recipe(args: argparse.Namespace, recipe: Mapping[str, Any], explicit: set[str]) -> None:
    """Scale the phases of a recipe with --train_iter, so that a shorter run is the same experiment."""
    if not recipe.get("train_iter"):
        return
    ratio = args.train_iter / recipe["train_iter"]
    if recipe.get("distill_steps") and "distill_steps" not in explicit:
        args.distill_steps = min(math.ceil(ratio * recipe["distill_steps"]), args.train_iter - 1)
    if "log_interval" not in explicit:
        args.log_interval = min(args.log_interval, math.ceil(args.train_iter / _MIN_LOG_LINES))


def choose_length(args: argparse.Namespace, n_images: int, min_steps: int) -> None:
    """Set the numbers of steps that a recipe leaves open."""
    if args.train_iter is None:
        args.train_iter = min(max(min_steps, _STEPS_PER_IMAGE * n_images), _MAX_STEPS)
    if args.test_interval is None:
        args.test_interval = math.ceil(args.train_iter / 3)


def train_as_given(
    args: argparse.Namespace, start: lib.LoadedModel, resume: Path | None, **others: Any
) -> lib.Training:
    """Run the training that the options describe, from a model, and log what to do next.

    `others` are arguments of `run_training`.
    """
    explicit = vars(args).pop("explicit")
    if not resume:
        warn_of_unused_options(args, explicit, start.model)
    if start.model.n_extra_channels:
        args.distill_steps = 0
    is_new = not resume and not getattr(args, "init_weights", None)
    if is_new and args.optimizer == "muon" and args.lr <= Recipe.learning_rate / 10:
        text = (
            "--lr %g suits Adam, but is too low for the default --optimizer muon; use about %g, or "
            "--optimizer adamw"
        )
        logger.warning(text, args.lr, Recipe.learning_rate)
    options = {
        name: value if isinstance(value, bool | int | float | list) else str(value)
        for name, value in vars(args).items()
        if value is not None
    }
    if resume:
        earlier = lib.read_checkpoint(resume)
        is_moved = any(str(options.get(name)) != str(earlier["options"].get(name)) for name in _MOVABLE)
        images = f"names+sizes:{lib.fingerprint(others['train_set'])}"
        if is_moved and earlier.get("image_names_sha256", {}).get("train", images) != images:
            text = f"{args.out_dir} contains a run on other images; choose another folder"
            raise InputError(text, parameter="out_dir")
    if args.contour_crops and start.model.contours is None:
        start = lib.add_contours(start, lib.start_contour_network())
    given = {name: getattr(args, name, None) for name in start.merging._fields}
    merging = {name: {1: value} for name, value in given.items() if value is not None}  # for any number
    sources = [getattr(args, name, None) for name in _SOURCE_CHECKPOINTS]
    data = {
        "training_data": lib.inherit_training_data([*sources, resume]),
        "initial_training_data": lib.inherit_training_data(sources),
    }
    with lib.own_folder(args.out_dir):
        training = lib.run_training(
            start.model,
            start.scales,
            read_fields(args, Recipe),
            read_fields(args, RunSettings, with_loader=not getattr(args, "synthetic_data", False)),
            merging=start.merging._replace(**merging),
            description={"base_sha256": start.base_sha256, "options": options, **data},
            resume=resume,
            overwrite=args.resume == AUTO,
            **others,
        )
    if training.has_ended():
        logger.log(RESULT, "%s", advise(args, training))
    return training


def _set_stored_defaults(
    parser: Parser, path: Path, defaults: Mapping[str, Any], given: Mapping[str, Any]
) -> None:
    """Make the options in a checkpoint the defaults of a parser, except for paths that are given again."""
    options = lib.read_run(path).get("options")
    if options is None:
        raise InputError(
            f"{path} contains no training state; resume from a last_model.pth", parameter="resume"
        )
    options = {**options, "out_dir": str(path.parent)}
    for name in options:
        if name not in defaults:
            advice = f"it has --{name}; choose another `out_dir`"
            raise InputError(f"{path} comes from another script or version: {advice}", parameter="resume")
        if name in _MOVABLE and given[name] is not None:
            options[name] = given[name]
    parser.set_defaults(**options)  # The parser converts strings as it does on the command line.
