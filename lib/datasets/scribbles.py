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
_REACH = 7  # pixels from an outline that count as its surroundings


def is_scribbled(image: SegmentedImage, background: int, is_object: np.ndarray) -> bool:
    """Return True if neither the image nor its extra channels show that the first annotation is complete."""
    labels = image.annotations[0]
    if not _ignores_edges(labels, is_object, labels == background, image.image_rgb):
        return False
    return image.extra is None or _ignores_edges(
        labels, is_object, labels == background, fill_holes(image.extra)
    )


def may_be_camouflaged(image_rgb: np.ndarray, is_object: np.ndarray) -> bool:
    """Return True for wide shapes with the mean color of their image, which stand for no part of it."""
    shapes, planes = label(is_object), np.moveaxis(image_rgb, 2, 0).astype(np.float32)
    means, spreads = _measure_shapes(planes, shapes, shapes.max() + 1)
    is_distinct = (np.abs(means - planes.mean(axis=(1, 2))) > _MAX_PLACED_CONTRAST * spreads).any(axis=1)
    return bool(2 * is_distinct[shapes].sum() <= is_object.sum()) and not _are_strokes(is_object)


def _ignores_edges(
    labels: np.ndarray, is_object: np.ndarray, is_background: np.ndarray, channels: np.ndarray
) -> bool:
    """Look for strokes or polygons whose outlines ignore the edges of channels (H, W, C).

    Vessels, roads and small cells are sparse and thin too, but their outlines lie on edges.
    """
    window = _find_surroundings(is_object)
    edge_ratio = _edge_ratio(is_object[window], is_background[window], channels[window])
    if edge_ratio > _MIN_EDGE_RATIO:
        return False
    if _are_strokes(is_object):
        return True
    # Coarse masks of roads ignore edges too. Unlike samples, nearly all of them run out of the image.
    if 10 * clear_border(is_object).sum() < is_object.sum():
        return False

    planes = np.moveaxis(channels, 2, 0).astype(np.float32, order="C")
    image_spreads = planes.std(axis=(1, 2))
    planes, shapes = planes[:, *window], label(np.where(is_object, labels, VOID)[window], background=VOID)
    areas = np.bincount(shapes[shapes > 0])
    max_spread = math.inf if edge_ratio < _MAX_PLACED_RATIO else _MAX_PLACED_RATIO * image_spreads.sum()
    is_alike = _resemble_surroundings(shapes, is_background[window], planes, max_spread)
    return bool(2 * areas[is_alike].sum() > areas.sum())


def _find_surroundings(is_object: np.ndarray) -> tuple[slice, ...]:
    """Return the window that holds the objects (H, W) and the pixels within their reach."""
    (box,) = ndimage.find_objects(is_object.view(np.uint8))
    margin = _REACH + 1  # An outline includes the first pixel outside its object.
    return tuple(slice(max(0, each.start - margin), each.stop + margin) for each in box)


def _edge_ratio(is_object: np.ndarray, is_background: np.ndarray, channels: np.ndarray) -> float:
    """Return the mean gradient of channels (H, W, C) on the outlines of objects, relative to that nearby."""
    is_outline = find_boundaries(is_object) & find_boundaries(is_background)
    is_near = maximum_filter(is_outline, 2 * _REACH + 1) & ~maximum_filter(is_outline, 5)
    if not is_near.any():
        return math.inf
    planes = np.moveaxis(channels, 2, 0).astype(np.float32, order="C")
    gradient = reduce(np.add, (gaussian_gradient_magnitude(each, 1) for each in planes))
    on_outline, nearby = float(gradient[is_outline].mean()), float(gradient[is_near].mean())
    if nearby == 0:  # a drawing without noise
        return math.inf if on_outline else 1
    return on_outline / nearby


def _resemble_surroundings(
    shapes: np.ndarray, is_background: np.ndarray, planes: np.ndarray, max_spread: float
) -> np.ndarray:
    """Return for each number in `shapes` (H, W) whether it looks like its surroundings in planes (C, H, W).

    A shape was placed in a homogeneous area if its colors and those around it spread less than `max_spread`.
    """
    rings = maximum_filter(shapes, 2 * _REACH + 1) * is_background
    texture = np.abs(np.gradient(planes.mean(axis=0)))  # It may set a shape apart.
    features, n_numbers = np.concatenate([planes, texture]), shapes.max() + 1
    inner, _ = _measure_shapes(features, shapes, n_numbers)
    outer, _ = _measure_shapes(features, rings, n_numbers)
    _, spreads = _measure_shapes(features, shapes + rings, n_numbers)
    colors = slice(len(planes))
    limits = np.full_like(spreads, _MAX_PLACED_CONTRAST)
    limits[spreads[:, colors].sum(axis=1) >= max_spread, colors] = _MAX_CONTRAST
    return (np.abs(inner - outer) <= limits * spreads).all(axis=1)


def _measure_shapes(planes: np.ndarray, shapes: np.ndarray, n_numbers: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the means and the deviations (n_numbers, C) of planes (C, H, W) in numbered shapes (H, W).

    They are NaN for 0 and for unused numbers. `ndimage.mean` would also visit the background, which is slow.
    """
    is_inside = shapes > 0
    numbers, values = shapes[is_inside], planes[:, is_inside]
    areas = np.bincount(numbers, minlength=n_numbers)
    with np.errstate(invalid="ignore"):
        means = np.array([np.bincount(numbers, each, n_numbers) for each in values]) / areas
        squares = np.square(values - means[:, numbers])
        variances = np.array([np.bincount(numbers, each, n_numbers) for each in squares]) / areas
    return means.T, np.sqrt(variances.T)


def _are_strokes(is_object: np.ndarray) -> bool:
    """Return True if the objects (H, W) are sparse, and mostly thin."""
    max_width = math.ceil(_MAX_SCRIBBLE_WIDTH * min(is_object.shape))
    is_wide = maximum_filter(minimum_filter(is_object, max_width + 1), max_width + 1)
    return bool(is_object.mean() <= _MAX_SCRIBBLE_AREA and 2 * is_wide.sum() <= is_object.sum())
