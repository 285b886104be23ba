"""Train a model: its recipe, and the run that follows it."""

from lib.runtime.moved_modules import forward_moved_names
from lib.training.recipe import CountRange, Recipe, RunSettings

__getattr__ = forward_moved_names(__name__)
