"""Resolve the settings for one image, from the model, the options, the size of the image and the count."""

import math
import warnings
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from lib.postprocessing.merge_cost import choose_thin_width
from lib.preprocessing.image import Picture
from lib.preprocessing.network_input import largest_with_same_input
from lib.runtime.pipeline_settings import PipelineSettings
from model import SuperpixelModel

# The networks were trained on superpixels 9 to 45 pixels wide. If the requested ones are wider than the first
# number, the image is downsampled until they have the second width. Single pixels matter in small images, so
# the factor is at most 1.5 times the fourth root of the image area in BSDS500 images. The numbers were chosen
# on BSDS500 val, also upsampled 2, 4 and 8 times, and on DAVIS frames. With a boundary detector, images of 2
# megapixels or more are halved as soon as superpixels are wider than the second number. A model that works at
# half resolution doubles the resulting factor.
_DOWNSAMPLED_FROM, _DOWNSAMPLED_WIDTH = 90, 45
_BSDS_PIXELS, _LARGE_PIXELS = 150_000, 2_000_000


class MergeSettings(NamedTuple):
    """Hyperparameters of the oversegmentation and of region merging.

    Each setting maps requested numbers of superpixels to values. Between two numbers, the value is
    interpolated over the logarithm of the number; beyond them, the nearest value holds.

    Attributes
    ----------
    fine_factor : mapping of int to float
        Number of initial superpixels per requested superpixel, at least 1. With 1, nothing is merged.
    merge_pos_scale : mapping of int to float
        Weight of the position in the cost of a merge; higher values give more compact superpixels.
    contour_weight : mapping of int to float
        Weight of the boundary map in the cost of a merge, if the model has a boundary detector. 0 ignores it.
    """

    # Tuned on BSDS500 val for the pretrained base model.
    fine_factor: Mapping[int, float] = {100: 5.0, 200: 3.0, 1000: 2.0}
    merge_pos_scale: Mapping[int, float] = {100: 0.6, 400: 0.5, 1000: 1.0}
    contour_weight: Mapping[int, float] = {1: 1.0}

    def at(self, n_spixels: int) -> list[float]:
        """Return the value of each setting for a requested number of superpixels.

        Numbers that give the same network input also give the same values.
        """
        log_count = np.log(largest_with_same_input(n_spixels))
        return [
            float(np.interp(log_count, np.log(sorted(values)), [values[n] for n in sorted(values)]))
            for values in self
        ]


class Options(NamedTuple):
    """The parameters of a `Segmenter` that a `Plan` depends on."""

    merging: MergeSettings
    n_iter: int
    pos_scale_dist: float
    fine_factor: float | None
    merge_pos_scale: float | None
    reduce: int | None


class Plan(NamedTuple):
    """All settings for one image. The three stages of the pipeline read them from here."""

    n_spixels: int
    options: Options  # from which the plan was made
    pipeline: PipelineSettings
    is_merged: bool  # False for the clustering of the paper, without region merging
    factor: int  # by which the image is downsampled
    with_contours: bool  # True if the boundary map is used
    n_detector_stages: int | None  # see `ContourNetwork.detect`; a fusion network needs all of them
    n_fine: int  # fine superpixels, before their number is adapted to `pipeline.fine_width`
    merge_pos_scale: float
    contour_weight: float
    dissolves_rims: bool  # If False, thin fragments are dissolved by their shape alone.


class Savings(NamedTuple):
    """Changes to the settings of a model that trade accuracy for time. The defaults change nothing."""

    fine_factor: float = 1  # The first three fields multiply the setting of the same name.
    fine_width: float = 1
    n_refinement_rounds: float = 1
    min_fine_factor: float = 1
    n_detector_stages: int | None = None


# These apply if `reduce` downsamples an image more than a half-resolution model would. Upsampling then
# smooths the boundaries, so they need less refinement. Two of the four stages of the detector save a quarter
# of all time, and cost 0.001 ASA at 200 superpixels. The values were chosen on BSDS500 val at `reduce=4`.
LOW_RESOLUTION = Savings(
    fine_factor=0.5, fine_width=4 / 3, n_refinement_rounds=0.25, min_fine_factor=2, n_detector_stages=2
)


def make_plan(
    model: SuperpixelModel,
    options: Options,
    picture: Picture,
    n_spixels: int,
    *,
    connected: bool = True,
    max_factor: int | None = None,
) -> Plan:
    """Resolve the settings for an image. Superpixels that are not `connected` are not merged."""
    pipeline, has_detector = model.pipeline, model.contours is not None
    dissolves_rims = pipeline.variant.dissolves_rims and not model.is_legacy
    _warn_about_unused_settings(model, dissolves_rims=dissolves_rims)
    fine_factor, merge_pos_scale, contour_weight = options.merging.at(n_spixels)
    is_merged = connected and (options.fine_factor or fine_factor) != 1

    width = math.sqrt(picture.n_counted / n_spixels)  # of a superpixel
    # A higher resolution for the narrow superpixels in a mask would cost more than the whole image does.
    usual_width = math.sqrt(math.prod(picture.shape) / n_spixels) if pipeline.variant.hides_outside else width
    factor = usual_factor = choose_factor(pipeline, picture.shape, usual_width, has_detector=has_detector)
    if options.reduce is not None:
        factor = choose_factor(pipeline, picture.shape, width, options.reduce, has_detector=has_detector)
    factor = min(factor, max_factor or factor) if is_merged else 1
    is_low_resolution = pipeline.variant.halves_image and factor > max(pipeline.downsampling, usual_factor)
    savings = LOW_RESOLUTION if is_low_resolution else Savings()

    # Rounding the count up lets all requests with the same network input share one oversegmentation.
    fine_factor = options.fine_factor or max(savings.fine_factor * fine_factor, savings.min_fine_factor)
    n_fine = int(fine_factor * largest_with_same_input(n_spixels)) if is_merged else n_spixels
    pipeline = pipeline._replace(
        fine_width=pipeline.fine_width and savings.fine_width * pipeline.fine_width,
        n_refinement_rounds=round(savings.n_refinement_rounds * pipeline.n_refinement_rounds),
    )
    if pipeline.variant.uses_boundary_cost:
        pipeline = pipeline._replace(thin_width=choose_thin_width((width / factor) ** 2))
    # The features place narrow superpixels better than the detector does.
    is_wide = width >= pipeline.min_spixel_width * pipeline.downsampling
    return Plan(
        n_spixels,
        options,
        pipeline,
        is_merged=is_merged,
        factor=factor,
        with_contours=is_merged and has_detector and is_wide and contour_weight > 0,
        n_detector_stages=savings.n_detector_stages,
        n_fine=n_fine,
        merge_pos_scale=merge_pos_scale if options.merge_pos_scale is None else options.merge_pos_scale,
        contour_weight=contour_weight,
        dissolves_rims=dissolves_rims,
    )


def choose_factor(
    settings: PipelineSettings,
    shape: tuple[int, int],
    spixel_width: float,
    wanted: int | None = None,
    *,
    has_detector: bool,
) -> int:
    """Return the factor by which an image (H, W) is downsampled, or the largest one up to `wanted`."""
    n_pixels = math.prod(shape)
    max_factor = max(1, int(spixel_width / settings.min_spixel_width))
    if wanted is not None:
        return min(wanted, max_factor)
    if n_pixels < settings.min_pixels or min(*shape, max_factor) < settings.downsampling:
        return 1
    is_large = has_detector and n_pixels >= _LARGE_PIXELS
    factor = 1
    if spixel_width >= (_DOWNSAMPLED_WIDTH if is_large else _DOWNSAMPLED_FROM):
        size_limit = int(1.5 * (n_pixels / _BSDS_PIXELS) ** 0.25)
        factor = max(1, min(max(2, round(spixel_width / _DOWNSAMPLED_WIDTH)), size_limit))
    if not settings.variant.doubles_labels:
        return factor
    return 2 ** int(math.log2(settings.downsampling * factor))  # `Doubling` needs a power of 2.


def _warn_about_unused_settings(model: SuperpixelModel, *, dissolves_rims: bool) -> None:
    """Warn about each setting that has been changed, although it has no effect on this model."""
    unused = ["small_area", "guided_small_area"]
    if model.pipeline.variant.uses_boundary_cost:
        unused += ["thin_width"]
    if dissolves_rims:
        unused += ["dissolves_only_lines", "min_dissolved_width"]
    if not model.is_legacy:
        unused += ["learned_channel_weight", "learned_flow_weight", "foreground_weight", "full_confidence"]
    for name in unused:
        if getattr(model.pipeline, name) != getattr(model.initial_pipeline or model.pipeline, name):
            text = f"`pipeline.{name}` has no effect on this model; see `PipelineSettings` in docs/api.md"
            warnings.warn(text, stacklevel=2)
