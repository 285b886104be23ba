"""Run scikit-image's SLIC with its best settings for a number of superpixels."""

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from lib.evaluation.methods import SLIC, FunctionMethod


class SLICSettings(NamedTuple):
    """The arguments of `skimage.segmentation.slic` that are tuned."""

    compactness: float
    sigma: float
    min_size_factor: float


# tune_baselines.py chose these settings for each number of superpixels, on the development titles of J-HMDB.
BEST_SETTINGS = {
    10: SLICSettings(compactness=10, sigma=2, min_size_factor=0.1),
    50: SLICSettings(compactness=20, sigma=1, min_size_factor=0.1),
}
# The same search chose these by their ASA at 200 superpixels, on every fourth image of BSDS500 val.
BSDS_SETTINGS = SLICSettings(compactness=10, sigma=2, min_size_factor=0.1)


def build_slic(settings: SLICSettings) -> FunctionMethod:
    """Return SLIC with the given settings."""
    options = settings._asdict()
    return replace(SLIC, label=partial(SLIC.label, **options), description={**SLIC.description, **options})


def best_slic(n_spixels: int) -> FunctionMethod:
    """Return SLIC as it was tuned on videos for this number of superpixels, a key of `BEST_SETTINGS`."""
    return build_slic(BEST_SETTINGS[n_spixels])
