"""Remove the thin fragments that clustering produces along strong edges."""

import numpy as np
import skimage  # Its submodules are loaded when they are first used.
from PIL import Image

from lib.pipeline.regions.connectivity import (
    OUTSIDE,
    fill_from_neighbors,
    find_components,
    label_of_regions,
    number_by_first,
)

# A region is thin if none of its pixels is farther from its boundary than a radius. The radius is the
# requested superpixel width divided by this number, but at most 2 pixels.
_WIDTH_TO_RADIUS = 13
# Offset of the boundary map, so that the image gradient also counts where no boundary is detected.
_BOUNDARY_OFFSET = 0.1


def dissolve_strips(
    leaves: np.ndarray,
    image_rgb: np.ndarray,
    contours: np.ndarray,
    spixel_width: float,
    objects: np.ndarray | None = None,
    *,
    only_lines: bool = False,
) -> np.ndarray:
    """Reassign the pixels of thin regions to their wider neighbors.

    A blurred edge has a color of its own, which the clustering turns into thin superpixels. They are flooded
    with a watershed, so that the new boundary follows the image gradient and the boundary map.

    Parameters
    ----------
    leaves : ndarray, shape (H, W), int32
        Connected regions, numbered from 0 by first pixel; -1 outside the mask.
    image_rgb, contours : ndarray, shape (H, W, 3) uint8 and (H, W) float32
        The image and its boundary map.
    spixel_width : float
        Width of the requested superpixels, in pixels.
    objects : ndarray, shape (H, W), integer, optional
        Mask constraints. Pixels are only reassigned within their own object.
    only_lines : bool
        Dissolve only the regions without a block of 2x2 pixels, whatever `spixel_width` is.

    Returns
    -------
    ndarray, shape (H, W), int32
        The remaining regions, numbered by first pixel. A thin region without a wide neighbor is kept.
    """
    core = _find_blocks(leaves) if only_lines else _find_cores(leaves, spixel_width / _WIDTH_TO_RADIUS)
    is_thin = np.ones(leaves.max() + 2, bool)
    is_thin[leaves[core]] = is_thin[OUTSIDE] = False
    in_fragment = is_thin.take(leaves)
    near = ~_erode(~in_fragment) & (leaves != OUTSIDE)  # flooding the full image is ten times slower
    markers = np.where(near & ~in_fragment, leaves + 1, 0)
    gray = np.pad(np.asarray(Image.fromarray(image_rgb).convert("L"), np.float32), 1, mode="edge")
    gradient = np.abs(gray[1:-1, 2:] - gray[1:-1, :-2]) + np.abs(gray[2:, 1:-1] - gray[:-2, 1:-1])
    flooded = skimage.segmentation.watershed(gradient * (_BOUNDARY_OFFSET + contours), markers, mask=near)
    joined = np.where(in_fragment & (flooded > 0), flooded - 1, leaves)
    if objects is None:
        return number_by_first(joined)
    object_of = label_of_regions(leaves, objects)
    strays = in_fragment & (object_of[joined] != objects)
    return find_components(fill_from_neighbors(np.where(strays, leaves, joined), strays, object_of)).leaves


def _find_blocks(leaves: np.ndarray) -> np.ndarray:
    """Return a mask of the top left pixels of all 2x2 blocks that lie within one region."""
    is_block, corner = np.zeros(leaves.shape, bool), leaves[:-1, :-1]
    is_block[:-1, :-1] = (
        (corner == leaves[1:, :-1]) & (corner == leaves[:-1, 1:]) & (corner == leaves[1:, 1:])
    )
    return is_block


def _find_cores(leaves: np.ndarray, radius: float) -> np.ndarray:
    """Return a mask of the pixels that are farther from the boundary of their region than a radius."""
    core = np.zeros(leaves.shape, bool)
    center, inner = leaves[1:-1, 1:-1], core[1:-1, 1:-1]
    inner[:] = center != OUTSIDE
    for neighbor in (leaves[:-2, 1:-1], leaves[2:, 1:-1], leaves[1:-1, :-2], leaves[1:-1, 2:]):
        inner &= center == neighbor
    if radius >= 1:
        core = _erode(core, with_corners=2**0.5 <= radius < 2)
    if radius >= 2:
        core = _erode(core)
    return core


def _erode(inside: np.ndarray, *, with_corners: bool = False) -> np.ndarray:
    """Erode a mask (H, W) with the 4- or 8-neighborhood. Pixels on the image border are always removed."""
    core = np.zeros_like(inside)
    center = core[1:-1, 1:-1]
    center[:] = (
        inside[1:-1, 1:-1] & inside[:-2, 1:-1] & inside[2:, 1:-1] & inside[1:-1, :-2] & inside[1:-1, 2:]
    )
    if with_corners:
        center &= inside[:-2, :-2] & inside[:-2, 2:] & inside[2:, :-2] & inside[2:, 2:]
    return core
