"""The purposes for which a fusion network is trained. They decide how its examples are made."""

from enum import Enum, auto
from typing import Any

from lib.training.recipe import Recipe
from model import ModelInputs


class CropMode(Enum):
    """The mode of `FusionCrops`."""

    # A model for RGB alone or for scalar channels gets the annotated images, resized and flipped.
    PLAIN = auto()
    # A flow model for unknown videos gets recolored frames, and synthetic motion on any still images.
    PRETRAINING = auto()
    # The control of such a model takes no flow. It gets the same middle frames, except that real frames
    # replace the camouflaged objects.
    CONTROL = auto()
    # The frames of a user keep their appearance. Without still images, a few crowds are the only scenes.
    OWN_VIDEOS = auto()

    @property
    def varies_appearance(self) -> bool:
        """True if real frames are recolored, compressed and zoomed in further."""
        return self in (CropMode.PRETRAINING, CropMode.CONTROL)


def choose_mode(inputs: ModelInputs, recipe: Recipe, still_images: Any) -> CropMode:
    """Return the mode for a model. A model for RGB alone is a control if it is given `still_images`."""
    is_control = still_images is not None and not inputs.n_channels
    if not (inputs.is_flow or is_control):
        return CropMode.PLAIN
    if recipe.keeps_appearance:
        return CropMode.OWN_VIDEOS
    return CropMode.CONTROL if is_control else CropMode.PRETRAINING
