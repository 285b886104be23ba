"""The options that both training scripts have, and the run that they describe."""

from __future__ import annotations

import argparse
import logging
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import fields
from typing import Any

import lib
from lib.cli.advice import advise
from lib.cli.entry_point import Parser
from lib.cli.options import add_fields, add_shared, read_fields
from lib.cli.resolution import AUTO, FOLDER_RECIPE, MOVABLE, Recipes, TrainingOptions
from lib.cli.types import auto_or, number
from lib.runtime.defaults import HOLD_OUT_EVERY, SHIPPED_WEIGHTS
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT
from lib.training.recipe import Recipe, RunSettings

logger = logging.getLogger(__name__)

_STEPS_PER_IMAGE, _MAX_STEPS = 9, 3000  # of recipes that leave the length of a run open
# A new checkpoint inherits the training data of the checkpoints that these options name.
_SOURCE_CHECKPOINTS = ("init_weights", "teacher", "detector", "base_model_weights")

# The groups of the fields of `Recipe` in the help. All other fields belong to the group "optimization".
_GROUPS = {
    "augmentation": ("crop_size", "vertical_flips", "quarter_turns", "color_jitter", "patch_jitter"),
    "training through the SLIC iteration": ("n_spixels", "n_iter", "loss", "compactness", "n_annotations"),
    "distillation and boundary networks": ("distill_steps", "contour_crops", "boundary_crops"),
}


def add_training_args(
    parser: Parser, recipes: Recipes, data: argparse._ActionsContainer, model: argparse._ActionsContainer
) -> None:
    """Add the options of a training run; some of them join the groups `data` and `model` of the script."""
    data.add_argument(
        "--hold_out",
        type=auto_or(number(int, low=2)),
        metavar="N|auto",
        help="hold out one in N images or videos for validation, unless a validation set is given; auto "
        f"holds out 10 to 50 percent, more for smaller datasets; default: {HOLD_OUT_EVERY}, or auto for "
        "--data_root if the run lasts at least one epoch",
    )
    help = "use this fusion network, see docs/method.md; default: that of an adapted base, else unet"
    model.add_argument("--fusion_architecture", metavar="NAME", help=help)
    group = parser.add_argument_group("optimization")
    help = "start from this preset, see docs/training.md; explicit options override it"
    group.add_argument("--recipe", choices=recipes, help=help)
    grouped = [name for names in _GROUPS.values() for name in names]
    add_fields(group, Recipe, *(field.name for field in fields(Recipe) if field.name not in grouped))
    for title, names in _GROUPS.items():
        add_fields(parser.add_argument_group(title), Recipe, *names)
    group = parser.add_argument_group("device, validation and checkpoints")
    add_shared(group, "device")
    help = "resume from this checkpoint, with its options; auto takes the last one in --out_dir, if any"
    group.add_argument("--resume", metavar="FILE|auto", help=help)
    add_fields(group, RunSettings)


def describe_recipes(parser: Parser, recipes: Recipes) -> None:
    """Add the values of the recipes to the help of each option, whose default applies only without them."""
    for name in dict.fromkeys(name for values in recipes.values() for name in values):
        recipes_by_value = defaultdict(list)
        for recipe, values in recipes.items():
            if name in values:
                recipes_by_value[_describe_value(values[name])].append(recipe)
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


@contextmanager
def open_run(
    args: TrainingOptions,
    start: lib.LoadedModel,
    tasks: Sequence[type[lib.Task]],
    *,
    min_steps: int,
    from_model: Mapping[str, Any] | None = None,
    **others: Any,
) -> Iterator[lib.Training]:
    """Open the run that the options describe, and log what to do next when it has ended.

    If the recipe leaves the length open, the run takes at least `min_steps`. `from_model` holds the options
    whose values came from a model, for the checkpoints to store. `others` are arguments of `lib.open_run`.
    """
    n_steps = args.train_iter or min(max(min_steps, _STEPS_PER_IMAGE * len(others["train_set"])), _MAX_STEPS)
    length = {"train_iter": n_steps, "test_interval": args.test_interval or math.ceil(n_steps / 3)}
    values = {**vars(args), **length, **(from_model or {})}
    recipe = read_fields(values, Recipe)
    settings = read_fields(values, RunSettings, with_loader=not values.get("synthetic_data"))
    _warn_of_options(args, tasks, recipe, settings)
    options = {
        name: value if isinstance(value, bool | int | float | list) else str(value)
        for name, value in values.items()
        if value is not None
    }
    if args.checkpoint:
        earlier = lib.read_checkpoint(args.checkpoint)
        is_moved = any(str(options.get(name)) != str(earlier["options"].get(name)) for name in MOVABLE)
        images = f"names+sizes:{lib.fingerprint(others['train_set'])}"
        if is_moved and earlier.get("image_names_sha256", {}).get("train", images) != images:
            text = f"{args.out_dir} contains a run on other images; choose another folder"
            raise InputError(text, parameter="out_dir")
    if args.contour_crops and start.model.contours is None:
        start = lib.add_contours(start, lib.start_contour_network())
    merging = {name: {1: values[name]} for name in start.merging._fields if values.get(name) is not None}
    sources = [values.get(name) for name in _SOURCE_CHECKPOINTS]
    description = {
        "base_sha256": start.base_sha256,
        "options": options,
        "training_data": lib.inherit_training_data([*sources, args.checkpoint]),
        "initial_training_data": lib.inherit_training_data(sources),
    }
    others |= {"tasks": tasks, "merging": start.merging._replace(**merging), "description": description}
    others |= {"resume": args.checkpoint, "overwrite": args.resume == AUTO}
    with (
        lib.own_folder(args.out_dir),
        lib.open_run(start.model, start.scales, recipe, settings, **others) as run,
    ):
        yield run
    if run.has_ended():
        logger.log(RESULT, "%s", advise(args, run))


def _warn_of_options(
    args: TrainingOptions, tasks: Sequence[type[lib.Task]], recipe: Recipe, settings: RunSettings
) -> None:
    """Warn of options that have no effect on a run, or that suit another optimizer."""
    unread = {"boundary_crops"}.union(*(task.options for task in lib.Task.__subclasses__()))
    unread -= {name for task in tasks for name in task.options}
    args.warn_unused(sorted(unread), f"the run has only {' and '.join(task.__name__ for task in tasks)}")
    if settings.save_interval > recipe.n_steps:
        args.warn_unused(["save_interval", "keep"], "the run ends before its first periodic checkpoint")
    if settings.patience * settings.test_interval >= recipe.n_steps:
        args.warn_unused(["patience"], "the run validates too rarely to stop early; lower --test_interval")
    is_new = not args.checkpoint and not getattr(args, "init_weights", None)
    if is_new and recipe.optimizer == "muon" and recipe.learning_rate <= Recipe.learning_rate / 10:
        text = "--lr %g suits Adam, but is too low for --optimizer muon; use about %g, or --optimizer adamw"
        logger.warning(text, recipe.learning_rate, Recipe.learning_rate)
