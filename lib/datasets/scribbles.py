"""Recognize strokes and sample polygons, which do not reach the boundaries of their objects."""

import math
from functools import reduce

import numpy as np
from scipy import ndimage
from scipy.ndimage import gaussian_gradient_magnitude, maximum_filter, minimum_filter
from skimage.measure import label
from skimage.segmentation import clear_border, find_boundaries

from lib.datasets.base import SegmentedImage
from lib.pipeline.preprocessing.resampling import fill_holes
from lib.runtime.defaults import VOID

# Scribbles cover less than this fraction of the image, and are thinner than this fraction of its side.
_MAX_SCRIBBLE_AREA, _MAX_SCRIBBLE_WIDTH = 0.2, 0.06
# The image gradient on the outlines of real objects is at least this many times the gradient nearby.
_MIN_EDGE_RATIO = 1.1
# A wide shape is a sample of its surroundings if their mean colors differ by at most this many standard
# deviations. The second limit applies to shapes that were evidently placed in a homogeneous area. Lower
# limits miss samples in textures, and higher ones reject loose outlines of whole objects.
_MAX_CONTRAST, _MAX_PLACED_CONTRAST = 0.2, 0.5
_MAX_PLACED_RATIO = 0.85  # of the gradient on such outlines to that nearby, or of their spread to the image's
# A shape above this fraction of the image is a whole object, perhaps a camouflaged one, unless its colors
# have less than this fraction of the spread of the image.
_MAX_SAMPLE_AREA, _MAX_LARGE_SPREAD = 0.1, 0.3
_REACH = 7  # pixels from an outline that count as its surroundings


def is_scribbled(
    image: SegmentedImage, background: int, is_object: np.ndarray, *, is_strict: bool = False
) -> bool:
    """Return True if the objects ignore the edges of the image and of any extra channels.

    If `is_strict`, shapes that may well be camouflaged objects do not count.
    """
    labels, extra = image.annotations[0], [] if image.extra is None else [fill_holes(image.extra)]
    return all(
        _are_samples(labels, is_object, labels == background, each, is_strict)
        for each in (image.image_rgb, *extra)
    )


def _are_samples(
    labels: np.ndarray,
    is_object: np.ndarray,
    is_background: np.ndarray,
    channels: np.ndarray,
    is_strict: bool,
) -> bool:
    """Return True for strokes or polygons whose outlines ignore the edges of channels (H, W, C).

    Vessels, roads and small cells are sparse and thin too, but their outlines lie on edges.
    """
    edge_ratio = _edge_ratio(is_object, is_background, channels)
    if edge_ratio > _MIN_EDGE_RATIO:
        return False
    if _are_strokes(is_object):
        return True
    # Coarse masks of roads ignore edges too. Unlike samples, nearly all of them run out of the image.
    if 10 * clear_border(is_object).sum() < is_object.sum():
        return False
    shapes = label(np.where(is_object, labels, VOID), background=VOID)
    if is_strict:
        shapes = _drop_camouflaged(shapes, channels)
    n_alike = _count_alike(shapes, is_background, channels, avoid_edges=edge_ratio < _MAX_PLACED_RATIO)
    return bool(2 * n_alike > np.count_nonzero(is_object))


def _drop_camouflaged(shapes: np.ndarray, channels: np.ndarray) -> np.ndarray:
    """Return the numbered `shapes` (H, W) without those that look like the whole image (H, W, C).

    A sample stands for an area that differs from others. A large shape must also be homogeneous.
    """
    numbers, planes = np.arange(1, shapes.max() + 1), np.moveaxis(channels.astype(np.float64), 2, 0)
    means = np.array([ndimage.mean(each, shapes, numbers) - each.mean() for each in planes])
    spreads = np.array([ndimage.standard_deviation(each, shapes, numbers) for each in planes])
    is_distinct = (np.abs(means) > _MAX_PLACED_CONTRAST * spreads).any(axis=0)
    is_small = np.bincount(shapes.ravel())[1:] < _MAX_SAMPLE_AREA * shapes.size
    is_homogeneous = spreads.sum(axis=0) < _MAX_LARGE_SPREAD * planes.std(axis=(1, 2)).sum()
    return shapes * np.isin(shapes, numbers[is_distinct & (is_small | is_homogeneous)])


def _edge_ratio(is_object: np.ndarray, is_background: np.ndarray, channels: np.ndarray) -> float:
    """Return the mean gradient of channels (H, W, C) on the outlines of objects, relative to that nearby."""
    is_outline = find_boundaries(is_object) & find_boundaries(is_background)
    is_near = maximum_filter(is_outline, 2 * _REACH + 1) & ~maximum_filter(is_outline, 5)
    if not is_near.any():
        return math.inf
    (box,) = ndimage.find_objects(np.uint8(is_near | is_outline))  # The gradient takes most of the time.
    planes = np.moveaxis(channels[box], 2, 0)
    gradient = reduce(np.add, (gaussian_gradient_magnitude(each.astype(np.float32), 1) for each in planes))
    on_outline, nearby = float(gradient[is_outline[box]].mean()), float(gradient[is_near[box]].mean())
    if nearby == 0:  # a drawing without noise
        return math.inf if on_outline else 1
    return on_outline / nearby


def _count_alike(
    shapes: np.ndarray, is_background: np.ndarray, channels: np.ndarray, *, avoid_edges: bool
) -> int:
    """Return the area of the numbered `shapes` (H, W) that look like the background around them."""
    rings = maximum_filter(shapes, 2 * _REACH + 1) * is_background
    numbers = np.unique(rings[rings > 0])
    if len(numbers) == 0:
        return 0

    def compare(planes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the contrast of each shape to its ring, and their common spread, (planes, shapes)."""
        inner, outer = ([ndimage.mean(each, area, numbers) for each in planes] for area in (shapes, rings))
        with np.errstate(invalid="ignore"):  # SciPy also averages over unused numbers.
            spreads = [ndimage.standard_deviation(each, shapes + rings, numbers) for each in planes]
        return np.abs(np.subtract(inner, outer)), np.array(spreads)

    planes = np.moveaxis(channels.astype(np.float64), 2, 0)
    contrasts, spreads = compare(planes)
    is_uniform = spreads.sum(axis=0) < _MAX_PLACED_RATIO * planes.std(axis=(1, 2)).sum()
    limits = spreads * np.where(is_uniform | avoid_edges, _MAX_PLACED_CONTRAST, _MAX_CONTRAST)
    is_alike = (contrasts <= limits).all(axis=0)
    contrasts, spreads = compare(np.abs(np.gradient(planes.mean(axis=0))))  # A texture may set a shape apart.
    is_alike &= (contrasts <= _MAX_PLACED_CONTRAST * spreads).all(axis=0)
    return int(np.count_nonzero(np.isin(shapes, numbers[is_alike])))


def _are_strokes(is_object: np.ndarray) -> bool:
    """Return True if the objects (H, W) are sparse, and mostly thin."""
    max_width = math.ceil(_MAX_SCRIBBLE_WIDTH * min(is_object.shape))
    is_wide = maximum_filter(minimum_filter(is_object, max_width + 1), max_width + 1)
    return bool(is_object.mean() <= _MAX_SCRIBBLE_AREA and 2 * is_wide.sum() <= is_object.sum())
