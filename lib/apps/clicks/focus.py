"""Select the objects at the `focus` points of an image, which then get more superpixels."""

import math

import numpy as np

from lib.apps.clicks.selector import ClickedImage, select_object
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph

_MAX_FOCUS = 0.1  # fraction of the image for one point; a larger focus would be spread too thinly


def select_focus(graph: RegionGraph, picture: Picture) -> np.ndarray:
    """Return the mask (H, W) of the objects at the points of an image.

    Each point selects an object of its own. Of a large object, it keeps only the nearest pixels.
    """
    assert picture.points is not None
    focus, image = np.zeros(picture.shape, bool), ClickedImage(graph, picture.rgb)
    for point in picture.points[graph.leaves[tuple(picture.points.T)] != OUTSIDE]:
        pixels = np.argwhere(select_object(image, point))
        nearest = np.argsort(np.linalg.norm(pixels - point, axis=1), kind="stable")
        pixels = pixels[nearest[: math.ceil(_MAX_FOCUS * picture.n_inside)]]
        focus[tuple(pixels.T)] = True
    return focus
