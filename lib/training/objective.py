"""What a training run trains, and by which rule its result counts as better."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Self

from lib.segmenter import Segmenter
from lib.training.gain import RGB_ALONE, START, TRAINING_FREE
from lib.training.tasks import Task
from model import SuperpixelModel


@dataclass(frozen=True)
class Baseline:
    """A model that training has to improve on. By default, it is the initial checkpoint."""

    model: SuperpixelModel | Segmenter  # A bare model gets the inference settings of the run.
    _: KW_ONLY
    name: str = START
    with_extra: bool = False  # True if a base model takes the extra channels, in the training-free mode
    # Fine-tuning can harm a model in ways that few images do not show, so its gain must be significant. A
    # network on top of a frozen base is kept after any gain.
    needs_significance: bool = False
    is_validated: bool = False  # True if the initial weights are validated and saved before the first step

    @classmethod
    def for_composite(cls, base: SuperpixelModel) -> list[Self]:
        """Return the baselines of any composite: its base model, without and with the extra channels."""
        return [cls(base, name=RGB_ALONE), cls(base, name=TRAINING_FREE, with_extra=True)]


@dataclass(frozen=True)
class Objective:
    """The tasks of a run with their inputs, and the metric and the baselines that judge it."""

    tasks: Sequence[type[Task]]
    _: KW_ONLY
    metric: str = "asa"
    baselines: Sequence[Baseline] = ()  # Without any, the result is compared with the default model.
    teacher: SuperpixelModel | None = None  # a model whose learned features are distilled
    still_images: Any = None  # see `FusionCrops`
