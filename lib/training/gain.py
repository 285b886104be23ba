"""The gain of a training run on held-out images or videos, and its statistical significance."""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from lib.evaluation.comparisons import p_value
from lib.evaluation.tables import SIGNIFICANCE_LEVEL, standard_error
from lib.metrics.definitions import ALL_METRICS

# The baselines, as the log names them: the initial checkpoint of fine-tuning or adapting, and the base model
# of a composite without and with the extra channels.
START, RGB_ALONE, TRAINING_FREE = "the initial checkpoint", "RGB alone", "the training-free mode"
DEFAULT_MODEL = "the default model"  # the baseline of a base model that is trained from scratch
DEFAULT_FLOW_MODEL = "fast_flow"  # a further baseline for own videos, unless it is the initial checkpoint

# Replacing a checkpoint needs a lower two-sided p-value than this. 1 % of the runs without a gain then pass.
_REPLACEMENT_LEVEL = 0.02
_MIN_SAMPLES = 3  # The verdict has a remark if it rests on fewer images or videos.


class Gain(NamedTuple):
    """Mean gain over another model on held-out images or videos, and its standard error."""

    mean: float
    error: float  # NaN for a single image
    n_samples: int
    needs_significance: bool = True  # If False, any positive gain makes a model the better one.
    is_selected: bool = False  # True if the model is the best of several validations
    tolerance: float | None = None  # If the aim is to replicate the other model, this much less is a match.

    @property
    def is_match(self) -> bool:
        """True if the model has replicated the score of the other one."""
        return self.tolerance is not None and self.mean >= -self.tolerance

    @property
    def is_better(self) -> bool:
        """True if the model is to be preferred to the other one."""
        return self.is_shown if self.needs_significance else self.mean > 0

    @property
    def p(self) -> float:
        """The p-value of the paired t-test, as in an evaluation with one seed; NaN for a single image."""
        return p_value(self.mean, [(self.error, self.n_samples)]) if self.n_samples > 1 else math.nan

    @property
    def replacement_level(self) -> float:
        """The p-value below which the gain justifies replacing a checkpoint."""
        # The two halves of `measure_gain` select for each other, so their gains are correlated. In
        # simulations with 3 to 20 validations, up to twice as many runs then pass by chance.
        return _REPLACEMENT_LEVEL / 2 if self.is_selected else _REPLACEMENT_LEVEL

    @property
    def is_shown(self) -> bool:
        """True if the gain is certain enough to replace a checkpoint."""
        return self.mean > 0 and self.p < self.replacement_level

    def __str__(self) -> str:
        return f"{self.mean:+z.4f}" + (f" ± {self.error:.4f}" if self.n_samples > 1 else "")


def measure_gain(scores: Sequence[Sequence[float]]) -> Gain:
    """Return what a model gained over another one.

    `scores` has the score of each sample, in a row for the other model and one for each validation. Samples
    that choose the best of many validations overrate it. Each half of the samples therefore judges the
    validation that is the best for the other half.
    """
    table = np.array(scores, dtype=float)
    other_model, *validations = table[:, np.isfinite(table).all(axis=0)]
    n_samples = len(other_model)
    if n_samples == 0:
        return Gain(0.0, math.nan, 0)
    gains = np.zeros(n_samples)
    for half, other_half in ((0, 1), (1, 0)) if n_samples > 1 else ((0, 0),):
        best = max(validations, key=lambda validation: validation[other_half::2].mean())
        gains[half::2] = (best - other_model)[half::2]
    error = standard_error(gains.tolist())
    error = math.nan if error is None else error
    return Gain(float(gains.mean()), error, n_samples, is_selected=len(validations) > 1)


def describe_gain(
    gain: Gain, over: str = START, unit: str = "images", *, metric: str = "asa", is_held_out: bool = True
) -> str:
    """Describe what training gained in a metric over a baseline, with the standard error."""
    if gain.n_samples == 1:
        unit = re.sub(r"s\b", "", unit, count=1)  # as in "group of images"
    samples = f"{gain.n_samples} {'held-out' if is_held_out else 'validation'} {unit}"
    difference = f"{gain} in {ALL_METRICS[metric].symbol} on {samples}"
    if gain.tolerance is not None:
        verb = "matches" if gain.is_match else "does not match"
        return f"the run {verb} {over}, fast: {difference}, where a match needs at least {-gain.tolerance:g}"
    text = f"gain over {over}: {difference}"
    if gain.mean <= 0:
        return f"no {text}"
    if gain.n_samples == 1:
        return f"{text}, not significant"
    test = f"(p = {gain.p:.3g}, threshold {SIGNIFICANCE_LEVEL}, for this seed only)"
    if gain.p >= SIGNIFICANCE_LEVEL:
        return f"{text}, not significant {test}"
    if is_held_out:
        text += f", significant {test}"
    if not gain.is_better:
        text += f"; replacing the initial weights needs p < {gain.replacement_level}"
    return text


def list_doubts(gain: Gain, unit: str, *, is_held_out: bool) -> list[str]:
    """Return the reasons not to rely on a result that was measured on images or videos, named by `unit`."""
    doubts = []
    if not is_held_out and gain.mean > 0:
        doubts.append("the gain may be optimistic, because the validation data overlaps the training data")
    if gain.n_samples < _MIN_SAMPLES:
        doubts.append(f"fewer than three {unit} are too few to rely on")
    return doubts
