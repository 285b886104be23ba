"""Resolve the settings for one image, from the model, the options, the size of the image and the count."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.cell_grid import check_n_spixels, fit_grid_to_mask
from lib.hyperparameters import PipelineSettings
from lib.networks.inputs import largest_with_same_input
from lib.pipeline.merging.merge_cost import choose_thin_width
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.masks import Quotas, WindowIndex, find_quotas, find_window
from lib.pipeline.preprocessing.resampling import downsample_mask
from lib.runtime.scalars import to_builtin
from lib.runtime.settings import check_settings
from model import SuperpixelModel

# The networks were trained on superpixels 9 to 45 pixels wide. If the requested ones are wider than the first
# number, the image is downsampled until they have the second width. Single pixels matter in small images, so
# the factor is at most 1.5 times the fourth root of the image area in BSDS500 images. The numbers were chosen
# on BSDS500 val, also upsampled 2, 4 and 8 times, and on DAVIS frames. With a boundary detector, images of 2
# megapixels or more are halved as soon as superpixels are wider than the second number. A model that works at
# half resolution doubles the resulting factor.
_DOWNSAMPLED_FROM, _DOWNSAMPLED_WIDTH = 90, 45
_BSDS_PIXELS, _LARGE_PIXELS = 150_000, 2_000_000

# Without extra channels, `fine_width` asks for at most about this many fine superpixels. On DAVIS train and
# val, half as many again take 4 % more time, and gain 0.007 object IoU at 50 superpixels but none at 200.
_MAX_FINE_COUNT = 2000
_MIN_CELL_AREA = 16  # pixels; a mask makes the grid no denser, because empty cells take time too
_MIN_ROUNDED_WIDTH = 2.5  # pixels; rounding narrower cells would change their number too much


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
    with_fine_frames: bool = True  # False gives a flow model the resolution of its base.

    def is_merged(self, n_spixels: int) -> bool:
        """Return True unless the `fine_factor` for a number of superpixels disables region merging."""
        return (self.fine_factor or self.merging.at(n_spixels)[0]) != 1


class Request(NamedTuple):
    """The arguments of `Segmenter.__call__` that are not maps of an image."""

    n_spixels: int
    spixel_size: float | None = None  # replaces `n_spixels`
    connected: bool = True
    exact: bool = False
    with_features: bool = False
    with_soft_assignment: bool = False
    features_dir: Path | None = None
    with_context: bool = False  # True runs the detector for `PixelMaps.context`, even if a head replaces it


class Area(NamedTuple):
    """The pixels over which a grid of superpixels is spread."""

    shape: tuple[int, int]
    mask: np.ndarray | None = None

    @property
    def n_pixels(self) -> int:
        """Number of pixels in the mask, or in the image if it has none."""
        return math.prod(self.shape) if self.mask is None else int(np.count_nonzero(self.mask))

    def downsample(self, factor: int) -> Area:
        """Return the area in the downsampled image."""
        shape = math.ceil(self.shape[0] / factor), math.ceil(self.shape[1] / factor)
        return Area(shape, None if self.mask is None else downsample_mask(self.mask, factor))

    def count_cells(self, n_spixels: int) -> int:
        """Return the number of cells of a grid over the whole image that has `n_spixels` in the mask."""
        return n_spixels if self.mask is None else fit_grid_to_mask(self.mask, min(n_spixels, self.n_pixels))


class Plan(NamedTuple):
    """All settings for one image. The three stages of the pipeline read them from here."""

    request: Request  # The plan was made from this request and these options.
    options: Options
    pipeline: PipelineSettings

    # The stages see only a window of the image, which is downsampled. Lengths are in its pixels.
    window: WindowIndex | None
    factor: int

    # The result
    n_spixels: int  # always the number of superpixels that the label map will have
    quotas: Quotas | None  # divide `n_spixels` among the parts of a mask, if a `spixel_size` is requested
    spixel_width: float
    is_merged: bool  # False for the clustering of the paper, without region merging

    # The clustering
    area: Area
    n_cells: int  # of a grid with the width of the superpixels, which sets the scale of the position
    n_fine: int  # fine superpixels in the area
    n_guided_fine: int  # the same if extra channels guide the image
    min_cell_area: int

    # The boundary detector and the head
    with_head: bool
    head_factor: int  # by which its outputs are downsampled; its encoder has twice their resolution
    with_contours: bool  # True if the boundary map is used
    detector_factor: int  # downsamples its input further, unless a fusion network takes its features
    n_detector_stages: int | None  # see `ContourNetwork.detect`; a fusion network needs all of them

    # Region merging and upsampling
    merge_pos_scale: float
    contour_weight: float
    thin_width: float
    refinement_weight: float  # scales the feature term of boundary refinement
    doubles_labels: bool  # If False, labels are upsampled with a joint bilateral filter.
    uses_ward: bool = False  # see `merge_cost`

    @property
    def runs_detector(self) -> bool:
        """True if an output of the boundary detector is used, other than by a fusion network."""
        return self.with_contours and (not self.with_head or self.request.with_context)

    def fine_grid(self, *, is_guided: bool) -> tuple[int, float]:
        """Return the number of cells that the clustering starts from, and the width of a fine superpixel."""
        n_fine, n_pixels = self.n_guided_fine if is_guided else self.n_fine, self.area.n_pixels
        max_cells = max(n_fine, math.prod(self.area.shape) // self.min_cell_area)
        return min(self.area.count_cells(min(n_fine, n_pixels)), max_cells), math.sqrt(n_pixels / n_fine)


class Adjustments(NamedTuple):
    """Changes to the settings of a model at another resolution than usual. The defaults change nothing."""

    fine_factor: float = 1  # The first three fields multiply the setting of the same name.
    fine_width: float = 1
    n_refinement_rounds: float = 1
    min_fine_factor: float = 1
    n_detector_stages: int | None = None
    refinement_weight: float = 1


# These apply if `reduce` downsamples an image more than a half-resolution model would. Upsampling then
# smooths the boundaries, so they need less refinement. Two of the four stages of the detector save a quarter
# of all time, and cost 0.001 ASA at 200 superpixels. The values were chosen on BSDS500 val at `reduce=4`.
LOW_RESOLUTION = Adjustments(
    fine_factor=0.5, fine_width=4 / 3, n_refinement_rounds=0.25, min_fine_factor=2, n_detector_stages=2
)
# At a higher resolution than usual, a boundary has to move across more pixels, whose features are noisier. On
# DAVIS 2016 val, these values restore most of the compactness, and cost no accuracy.
HIGH_RESOLUTION = Adjustments(n_refinement_rounds=2, refinement_weight=0.25)


@dataclass(frozen=True)
class Planner:
    """Makes the plans of a model."""

    model: SuperpixelModel
    options: Options

    def __call__(
        self, picture: Picture, request: Request, *, max_factor: float = math.inf, encoded: Plan | None = None
    ) -> Plan:
        """Resolve the settings for an image. The window and the factor of `encoded` maps are kept."""
        pipeline, options = self.model.pipeline, self.options
        window = self._find_window(picture) if encoded is None else encoded.window
        area, n_in_area, quotas = self._count(picture, window, request)
        check_n_spixels(n_in_area, area.n_pixels)
        width = math.sqrt(area.n_pixels / n_in_area)
        fine_factor, merge_pos_scale, contour_weight = options.merging.at(n_in_area)
        is_merged = request.connected and options.is_merged(n_in_area)

        wanted_factor, usual_factor, head_factor = self._choose_factors(area, n_in_area)
        max_factor = max_factor if is_merged else 1
        factor = int(min(wanted_factor, max_factor))
        factor = factor if encoded is None else encoded.factor
        adjustments = Adjustments()
        if min(factor, wanted_factor) > max(pipeline.downsampling, usual_factor):
            adjustments = LOW_RESOLUTION
        elif max(factor, wanted_factor) < usual_factor:
            adjustments = HIGH_RESOLUTION
        area = area.downsample(factor)
        n_fine = n_guided_fine = n_in_area
        if is_merged:
            n_fine, n_guided_fine = self._count_fine(area, n_in_area, fine_factor, adjustments)

        # The features place narrow superpixels better than the detector does.
        is_wide = width >= pipeline.min_spixel_width * pipeline.downsampling
        n_rounds = round(adjustments.n_refinement_rounds * pipeline.n_refinement_rounds)
        return Plan(
            request,
            options,
            pipeline._replace(n_refinement_rounds=n_rounds),
            window=window,
            factor=factor,
            n_spixels=n_in_area if quotas is None else int(quotas.counts.sum()),
            quotas=quotas,
            spixel_width=math.sqrt(area.n_pixels / n_in_area),
            is_merged=is_merged,
            area=area,
            n_cells=area.count_cells(n_in_area),
            n_fine=n_fine,
            n_guided_fine=n_guided_fine,
            min_cell_area=_MIN_CELL_AREA if is_merged else 1,
            with_head=self.model.with_head,
            head_factor=max(factor, int(min(head_factor, max_factor))),
            with_contours=is_merged and self.model.contours is not None and is_wide and contour_weight > 0,
            # At full resolution, the detector would add half to the time, and gain only about 0.001 ASA.
            detector_factor=usual_factor if wanted_factor == 1 and options.reduce in (None, 1) else 1,
            n_detector_stages=adjustments.n_detector_stages,
            merge_pos_scale=merge_pos_scale if options.merge_pos_scale is None else options.merge_pos_scale,
            contour_weight=contour_weight,
            thin_width=choose_thin_width((width / factor) ** 2),
            refinement_weight=adjustments.refinement_weight,
            doubles_labels=factor.bit_count() == 1,
        )

    def _find_window(self, picture: Picture) -> WindowIndex | None:
        """Return the rows and columns near a sparse mask. Points of focus may need any part of the image."""
        return None if picture.mask is None or picture.points is not None else find_window(picture.mask)

    def _count(
        self, picture: Picture, window: WindowIndex | None, request: Request
    ) -> tuple[Area, int, Quotas | None]:
        """Return the area of the grid, the number of superpixels in it, and their division among its parts.

        For a `spixel_size`, region merging gives each part its number, so the grid can ignore the mask.
        """
        mask = picture.mask if picture.mask is None or window is None else picture.mask[window]
        shape, size = picture.shape if mask is None else mask.shape, request.spixel_size
        if size is None:
            return Area(shape, mask), request.n_spixels, None
        n_spixels = count_superpixels(size, shape)
        if mask is None:
            return Area(shape), n_spixels, None
        quotas = find_quotas(mask, float(size))
        if request.connected and self.options.is_merged(n_spixels):
            return Area(shape), n_spixels, quotas
        area = Area(shape, mask)
        return area, max(round(area.n_pixels / float(size) ** 2), len(quotas.counts)), None

    def _count_fine(
        self, area: Area, n_spixels: int, fine_factor: float, adjustments: Adjustments
    ) -> tuple[int, int]:
        """Return the number of fine superpixels without and with extra channels."""
        # Rounding the count up lets all requests with the same network input share one oversegmentation.
        pipeline, n_rounded = self.model.pipeline, largest_with_same_input(n_spixels)
        if self.options.fine_factor is not None:
            n_fine = int(self.options.fine_factor * n_rounded)
            return n_fine, n_fine
        n_fine = int(max(adjustments.fine_factor * fine_factor, adjustments.min_fine_factor) * n_rounded)
        n_guided_fine = _limit_width(n_fine, area, self.model.fine_width / pipeline.downsampling)
        if pipeline.fine_width is None:
            return n_fine, n_guided_fine
        affordable_width = round(math.sqrt(area.n_pixels / _MAX_FINE_COUNT))
        max_width = max(adjustments.fine_width * pipeline.fine_width, affordable_width)
        return _limit_width(n_fine, area, max_width), n_guided_fine

    def _choose_factors(self, area: Area, n_spixels: int) -> tuple[int, int, int]:
        """Return the factor that the options ask for, that of the model for RGB, and that of its head."""
        # A higher resolution for the narrow superpixels in a mask would cost more than the whole image does.
        usual = choose_factor(self.model, area.shape, math.sqrt(math.prod(area.shape) / n_spixels))
        settings = self.model.pipeline
        settings = settings if self.options.with_fine_frames else settings.without_fine_frames()
        of_head = 1 if math.prod(area.shape) <= settings.max_fine_pixels else usual
        if self.options.reduce is None:
            return max(1, of_head // settings.frame_scale), usual, of_head
        spixel_width = math.sqrt(area.n_pixels / n_spixels)
        return choose_factor(self.model, area.shape, spixel_width, self.options.reduce), usual, of_head


def choose_factor(
    model: SuperpixelModel, shape: tuple[int, int], spixel_width: float, wanted: int | None = None
) -> int:
    """Return the factor by which an image (H, W) is downsampled, or the largest one up to `wanted`."""
    settings, n_pixels = model.pipeline, math.prod(shape)
    max_factor = max(1, int(spixel_width / settings.min_spixel_width))
    if wanted is not None:
        return min(wanted, max_factor)
    if n_pixels < settings.min_pixels or min(*shape, max_factor) < settings.downsampling:
        return 1
    is_large = model.contours is not None and n_pixels >= _LARGE_PIXELS
    factor = 1
    if spixel_width >= (_DOWNSAMPLED_WIDTH if is_large else _DOWNSAMPLED_FROM):
        size_limit = int(1.5 * (n_pixels / _BSDS_PIXELS) ** 0.25)
        factor = max(1, min(max(2, round(spixel_width / _DOWNSAMPLED_WIDTH)), size_limit))
    if settings.variant == "full_resolution":
        return factor
    return 2 ** int(math.log2(settings.downsampling * factor))  # `Doubling` needs a power of 2.


def count_superpixels(spixel_size: float, shape: tuple[int, int]) -> int:
    """Return the number of superpixels of a mean width in an image (H, W)."""
    return max(1, round(math.prod(shape) / check_spixel_size(spixel_size) ** 2))


def check_spixel_size(spixel_size: float) -> float:
    """Return a mean width of superpixels as a float; raise an InputError if it is below one pixel."""
    check_settings({"spixel_size": to_builtin(spixel_size)}, {"spixel_size": float})
    return float(spixel_size)


def _limit_width(n_fine: int, area: Area, max_width: float) -> int:
    """Raise a number of fine superpixels so that the grid cells have a whole width of at most `max_width`.

    All cells are padded to the size of the largest one, so a single wider row would cost a sixth more time.
    """
    cell_width = math.sqrt(area.n_pixels / n_fine)
    if cell_width <= _MIN_ROUNDED_WIDTH and cell_width < max_width:
        return n_fine
    cell_width = max_width if cell_width >= max_width else round(cell_width)
    height, width = area.shape
    n_cells = height * width / cell_width**2
    if min(height, width) >= 8 * cell_width:  # In a narrow image, one more row would add too many cells.
        n_rows, n_cols = math.ceil(height / cell_width), math.ceil(width / cell_width)
        n_cells = max(n_rows**2 * width / height, n_cols**2 * height / width)
    return math.ceil(n_cells * area.n_pixels / (height * width))
