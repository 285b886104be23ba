"""Validate the extra channels and the optical flow of an image, for the model that will segment it."""

import logging
import math
from dataclasses import replace

import numpy as np
from torch import nn

from lib.networks.inputs import InputScales, check_channel_count
from lib.pipeline.arrays import as_array
from lib.pipeline.preprocessing.false_color import collapse_gray, warn_if_color_mapped
from lib.pipeline.preprocessing.flow import check_flow, check_flow_channels
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.masks import fill_invalid
from lib.pipeline.preprocessing.resampling import fit_extra
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# Input is far from the training data if its median is this many standard deviations from their mean, or if
# its standard deviation differs by this factor. Centimeters instead of meters exceed both limits.
_MAX_DEVIATIONS, _MAX_SPREAD_RATIO = 8.0, 40.0

_SAMPLE_STEP = 4  # the warning looks at every fourth row and column


def add_channels(
    picture: Picture, inputs: Inputs, model: nn.Module, scales: InputScales, *, hides_outside: bool
) -> Picture:
    """Return the image with extra channels and flow of its size, in which missing and invalid values are NaN.

    Raises an InputError if their layout is wrong, or if the model needs other channels.
    """

    def hide(values: np.ndarray) -> np.ndarray:
        if not model.inputs.is_raw:
            return inputs.blank(values)
        return fill_invalid(values, inputs.valid) if hides_outside else values

    extra = None if inputs.extra is None else as_array(inputs.extra)
    if extra is not None and np.ma.is_masked(extra) and model.inputs.is_raw:
        picture, extra = _exclude_masked(picture, extra)
    if inputs.flow is not None:
        picture = replace(picture, flow=hide(check_flow(inputs.flow, picture.shape)))
    elif model.inputs.is_flow:
        return replace(picture, flow=hide(check_flow_channels(extra, picture.shape)))
    takes_scalars = model.inputs.kind == "extra"
    if extra is None:
        if takes_scalars:
            check_channel_count(model, 0)
        return picture
    values = hide(fit_extra(extra, picture.shape, missing=scales.extra_missing, valid=inputs.valid))
    n_channels = values.shape[2]
    if n_channels != model.inputs.n_channels or model.inputs.is_flow:
        values = collapse_gray(values)
    if takes_scalars:
        check_channel_count(model, values.shape[2])
    warn_if_color_mapped(values, "`extra`")
    sampled = values[::_SAMPLE_STEP, ::_SAMPLE_STEP]
    for idx, channel in enumerate(np.moveaxis(sampled, -1, 0)):
        measured = channel[np.isfinite(channel)].astype(np.float64)
        if measured.size and values.shape[2] == model.inputs.n_channels:
            _warn_of_other_unit(measured, scales, idx)
    n_given = extra.size // n_channels  # pixels of each channel, whatever its layout
    is_upsampled = n_given < values[..., 0].size
    return replace(
        picture, extra=values, repetition=math.sqrt(values[..., 0].size / n_given) if is_upsampled else None
    )


def fill_absent(inputs: Inputs, model: nn.Module) -> Inputs:
    """Add missing values if an image lacks the extra channels that a composite model needs."""
    if inputs.extra is not None or model.inputs.kind != "extra":
        return inputs
    return replace(inputs, extra=np.full((*inputs.image.shape, model.inputs.n_channels), np.nan, np.float32))


def _exclude_masked(picture: Picture, extra: np.ndarray) -> tuple[Picture, np.ndarray]:
    """Exclude the masked pixels of extra channels from the image, and fill them with the channel's mean.

    Composites without a boundary network treat masked arrays this way.
    """
    masked = np.ma.atleast_3d(extra)
    if masked.shape[:2] != picture.shape:
        return picture, extra
    inside = ~np.any(np.ma.getmaskarray(masked), axis=2)
    if picture.mask is not None:
        inside &= picture.mask
    if not inside.any():
        raise InputError("the mask of the image leaves no pixel to segment")
    means = masked.mean(axis=(0, 1)).filled(0)
    return replace(picture, mask=inside), np.where(masked.mask, means, masked.data)


def _warn_of_other_unit(measured: np.ndarray, scales: InputScales, idx: int) -> None:
    """Warn if a model standardizes channel `idx`, and its values are far from the training data."""
    if scales.extra_mean is None or scales.extra_std is None:
        return
    mean, std = scales.extra_mean[idx], scales.extra_std[idx]
    low, median, high = np.percentile(measured, (16, 50, 84))
    spread = (high - low) / 2 / std  # 1 for a normal distribution like that of the training data
    is_narrow = 0 < spread < 1 / _MAX_SPREAD_RATIO and not 0.1 < abs(median / (mean or std)) < 10
    if abs(median - mean) > _MAX_DEVIATIONS * std or spread > _MAX_SPREAD_RATIO or is_narrow:
        text = (
            "Extra channel %d has a median of %g, far outside the range that this checkpoint was trained on "
            "(%g ± %g). Convert it to the unit of the training data, or use the default model, for which "
            "units do not matter"
        )
        log_once(logger, ("other unit", mean, std), text, idx + 1, median, mean, std)
