"""Strong boundaries in the extra channels guide a click, but do not cut the rim off its object."""

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter

from scenes import make_scene
from ssn_superpixels import Segmenter


@pytest.mark.parametrize("seed", [2, 4])
def test_a_click_includes_the_rim_of_an_object_with_blurred_depth(seed):
    scene = make_scene("depth", seed=seed)
    disk, depth = scene.annotations[0] > 0, gaussian_filter(scene.extra[..., 0], 4)
    segmenter = Segmenter.from_checkpoint("fast", extra_weight=3)
    regions = segmenter(np.full_like(scene.image_rgb, 90), 50, extra=depth)
    selected = regions.select([np.argwhere(disk).mean(axis=0).astype(int)])
    assert (selected & disk).sum() / (selected | disk).sum() > 0.895
