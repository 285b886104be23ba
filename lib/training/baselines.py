"""The models that a training run has to improve on. `conclude` measures the gain over each of them."""

from dataclasses import KW_ONLY, dataclass
from pathlib import Path

from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from lib.training.gain import DEFAULT_FLOW_MODEL, DEFAULT_MODEL, RGB_ALONE, START, TRAINING_FREE
from model import CompositeSSNModel, SuperpixelModel

# A replication of `fast` may have this much less ASA. The held-out images favor `fast`, which trained on
# them, by about 0.001. Untrained features lose about 0.005.
_REPLICATION_TOLERANCE = 0.002
# The detector of `fast` also trained on the held-out images. A new detector that is as good on its own
# training images loses another 0.0016 ± 0.0004 on them.
_NEW_DETECTOR_TOLERANCE = 0.004


@dataclass(frozen=True)
class Baseline:
    """A model that training has to improve on. By default, it is the initial checkpoint."""

    model: SuperpixelModel | Path  # A model gets the inference settings of the run, and a file keeps its own.
    _: KW_ONLY
    name: str = START
    with_extra: bool = False  # True if a base model takes the extra channels, in the training-free mode
    # Fine-tuning can harm a model in ways that few images do not show, so its gain must be significant. A
    # network on top of a frozen base is kept after any gain.
    needs_significance: bool = False
    tolerance: float | None = None  # see `Gain`


def choose_baselines(
    model: SuperpixelModel,
    initial: SuperpixelModel | None = None,
    *,
    is_adaptation: bool = False,
    with_default_flow: bool = False,
    replicates_default: bool = False,
    has_new_detector: bool = False,
) -> list[Baseline]:
    """Return the baselines of a run that trains `model`. The first one wins a tie.

    They are the `initial` model if the run has one, the base of a composite without and with the extra
    channels, and `fast_flow` if `with_default_flow`. Any other run is compared with the default model, which
    it only has to match if it `replicates_default`. The margin of a match is wider if the run
    `has_new_detector` instead of a pretrained one. A pretrained model whose file is missing is omitted.
    """
    baselines = []
    if initial is not None:
        has_frozen_base = is_adaptation or isinstance(model, CompositeSSNModel)
        baselines.append(Baseline(initial, needs_significance=not has_frozen_base))
    if model.inputs.n_channels:
        base = model.colour_alone()
        baselines += [Baseline(base, name=RGB_ALONE), Baseline(base, name=TRAINING_FREE, with_extra=True)]
    if with_default_flow and DEFAULT_COMPOSITE_WEIGHTS.exists():
        baselines.append(Baseline(DEFAULT_COMPOSITE_WEIGHTS, name=DEFAULT_FLOW_MODEL))
    if not baselines and DEFAULT_BASE_WEIGHTS.exists():
        tolerance = None
        if replicates_default:
            tolerance = _NEW_DETECTOR_TOLERANCE if has_new_detector else _REPLICATION_TOLERANCE
        baselines.append(Baseline(DEFAULT_BASE_WEIGHTS, name=DEFAULT_MODEL, tolerance=tolerance))
    return baselines
