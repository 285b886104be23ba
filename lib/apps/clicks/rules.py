"""The rules that turn the logits of the click network into a mask. They hold for any weights.

A positive click only adds pixels, and a negative click only removes pixels. In the regions that a click does
not change, the mask stays exactly as it was. Each clicked pixel keeps its label, if necessary as a detail
within its region. Lengths are fractions of the square root of the segmented area.
"""

import math
from collections.abc import Sequence

import numpy as np
from scipy.ndimage import binary_dilation, binary_erosion, label
from skimage.draw import disk

from lib.apps.clicks.cues import Click
from lib.apps.clicks.regions import ClickRegions
from lib.pipeline.regions.connectivity import OUTSIDE

# A detail is a component that is smaller than a region: within this radius of the click, less than 15 % of
# the pixels have its color, up to an RGB distance of 70.
_DETAIL_RADIUS, _DETAIL_FRACTION, _DETAIL_TOLERANCE = 0.0132, 0.15, 70.0
# A detail thus covers less than 0.01 % of an image. A first click on one, such as a nostril, selects the
# object around it, if there is one. It must cover this fraction of the image, and at least half of its
# outline must have this strength in the boundary map.
_MIN_OBJECT_AREA, _MIN_OUTLINE_STRENGTH = 0.002, 0.01
# An object covers at most this fraction of the image border, and any other area counts as background. Texture
# does not separate the two. On training images of DAVIS and BSDS500, a higher limit admits more backgrounds
# than close-ups. Missing a close-up is also the smaller harm, because a second click selects it.
_MAX_BORDER_FRACTION = 0.1
_MIN_CHANGEABLE = 1 / 2  # fraction of a region; a click does not spread through one that changes less
_FRAGMENT_PIXELS = 64  # A smaller component is a fragment.


def apply_click(
    regions: ClickRegions,
    image_rgb: np.ndarray,
    before: np.ndarray,
    initial: np.ndarray,
    clicks: Sequence[Click],
    logits: np.ndarray,
    max_gap: float = 0,
) -> np.ndarray:
    """Return the mask (H, W) after the last of some clicks, given the logits (R,) of the network.

    `before` (H, W) is the mask before that click, and `initial` (R,) the coverage of the first mask. See
    `change_regions` for `max_gap`.
    """
    click = clicks[-1]
    mask = change_regions(regions, before, click, logits, max_gap)
    is_detail = _find_detail(regions, image_rgb, click.point)[1] < _DETAIL_FRACTION
    if is_detail and (before.any() or not _is_object(regions, mask)):
        mask = before
    # Regions only change in the direction of the click, but the details of earlier clicks might not.
    mask = _set_details(regions, image_rgb, mask, clicks)
    mask = before | mask if click.is_positive else before & mask
    if not click.is_positive and initial.any():
        mask = _drop_fragments(mask, before & ~mask, clicks)
    return mask


def change_regions(
    regions: ClickRegions, mask: np.ndarray, click: Click, logits: np.ndarray, max_gap: float = 0
) -> np.ndarray:
    """Return the mask (H, W) in which the regions follow the logits (R,), in the direction of a click.

    Only regions that are connected to the click change, so it neither undoes distant work nor takes another
    object. The connection may cross unchanged regions of a total width of `max_gap`.
    """
    coverage = regions.coverage(mask)
    changeable = 1 - coverage if click.is_positive else coverage
    is_changed = (changeable > 0) & ((logits > 0) == click.is_positive)
    if is_changed.any():
        clicked = regions.leaves[click.point]
        # A given mask cuts through regions. Their thin remainders would carry a click along its outline.
        is_remainder = changeable < _MIN_CHANGEABLE
        is_gap = ~is_changed | is_remainder
        is_gap[clicked] = False
        is_reached = np.isfinite(regions.measure_gaps(clicked, is_gap, max_gap))
        is_adjacent = np.zeros_like(is_reached)
        is_adjacent[regions.edges[:, is_reached[regions.edges].any(axis=0)]] = True
        is_changed &= is_reached | (is_adjacent & is_remainder)
    if not is_changed.any():
        return mask.copy()
    changed = regions.to_pixels(is_changed)
    return mask | changed if click.is_positive else mask & ~changed


def _is_object(regions: ClickRegions, mask: np.ndarray) -> bool:
    """Return False if a mask of whole regions is tiny, runs out of the image, or lacks a visible outline."""
    is_inside = regions.leaves != OUTSIDE
    is_tiny = mask.sum() < _MIN_OBJECT_AREA * regions.sizes.sum()
    if is_tiny or mask[is_inside & ~binary_erosion(is_inside)].mean() > _MAX_BORDER_FRACTION:
        return False
    is_outline = np.not_equal(*(regions.coverage(mask) > 0)[regions.edges])
    is_visible = is_outline & (regions.strengths >= _MIN_OUTLINE_STRENGTH)
    return bool(regions.lengths[is_visible].sum() > regions.lengths[is_outline].sum() / 2)


def _set_details(
    regions: ClickRegions, image_rgb: np.ndarray, mask: np.ndarray, clicks: Sequence[Click]
) -> np.ndarray:
    """Return a copy of a mask, in which each click that disagrees with it has set its detail."""
    mask = mask.copy()
    for click in clicks:
        if mask[click.point] != click.is_positive:
            opposite = [other.point for other in clicks if other.is_positive != click.is_positive]
            gap = min((math.dist(click.point, point) for point in opposite), default=math.inf)
            detail, _ = _find_detail(regions, image_rgb, click.point, gap)
            mask.put(detail, click.is_positive)
    return mask


def _drop_fragments(mask: np.ndarray, removed: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Remove the tiny components without a click that a removed area leaves behind.

    They remain where an initial mask does not follow the boundaries of the regions.
    """
    components, _ = label(mask)
    adjacent = np.unique(components[binary_dilation(removed, np.ones((3, 3)))])
    tiny = adjacent[np.bincount(components.ravel())[adjacent] < _FRAGMENT_PIXELS]
    return mask & ~np.isin(components, np.setdiff1d(tiny, [components[click.point] for click in clicks]))


def _find_detail(
    regions: ClickRegions, image_rgb: np.ndarray, point: tuple[int, int], gap: float = math.inf
) -> tuple[np.ndarray, float]:
    """Return the flat indices of similar colors in a disk around a point, and their fraction of it.

    The disk stays clear of an opposite click that is `gap` pixels away.
    """
    radius = max(1, min(_DETAIL_RADIUS * regions.side, gap - 1))
    pixels = disk(point, radius, shape=regions.leaves.shape)
    differences = image_rgb[pixels] - image_rgb[point].astype(float)
    is_similar = np.linalg.norm(differences, axis=1) < _DETAIL_TOLERANCE
    is_similar &= regions.leaves[pixels] != OUTSIDE
    return np.ravel_multi_index(pixels, regions.leaves.shape)[is_similar], is_similar.mean()
