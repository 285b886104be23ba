"""The gain of a training run on held-out images or videos, and its statistical significance."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.stats import t

from lib.evaluation.tables import standard_error
from lib.metrics.definitions import METRICS

# The baselines, as the log names them: the initial checkpoint of fine-tuning or adapting, and the base model
# of a composite without and with the extra channels.
START, RGB_ALONE, TRAINING_FREE = "the start", "RGB alone", "the training-free mode"
DEFAULT_MODEL = "the default model"  # the baseline of a base model that is trained from scratch

CONFIDENCE = 0.99  # With 20 validations, 2 % of the runs that gain nothing still pass the one-sided test.


class Gain(NamedTuple):
    """Mean gain over another model on held-out images or videos, and its standard error."""

    mean: float
    error: float  # NaN for a single image
    n_samples: int
    needs_significance: bool = True  # If False, any positive gain makes a model the better one.

    @property
    def is_better(self) -> bool:
        """True if the model is to be preferred to the other one."""
        return self.is_shown if self.needs_significance else self.mean > 0

    @property
    def is_shown(self) -> bool:
        """True if the gain is significant in a one-sided t-test."""
        return self.n_samples > 1 and self.mean > float(t.ppf(CONFIDENCE, self.n_samples - 1)) * self.error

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
    return Gain(float(gains.mean()), math.nan if error is None else error, n_samples)


def describe_gain(gain: Gain, over: str = START, unit: str = "images", *, metric: str = "asa") -> str:
    """Describe what training gained in a metric over a baseline, with the standard error."""
    where = f"over {over} on {gain.n_samples} held-out {unit}"
    change = f"{gain} in {METRICS[metric].symbol}"
    if gain.is_better:
        return f"gained {gain.mean:.4f} {where}: {change}{', significant (p < 0.01)' * gain.is_shown}"
    return f"{'not significant' if gain.mean > 0 else 'no gain'}: {change} {where}"
