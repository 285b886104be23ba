"""The cost of a merge follows the formula in docs/method.md, for images and for tracks."""

import numpy as np
import pytest
import torch
from skimage.data import coffee

from lib.postprocessing.merge_cost import merge_cost
from lib.postprocessing.region_graph import Columns, build_region_graph
from lib.runtime.pipeline_settings import PipelineSettings
from ssn_superpixels import Segmenter


@pytest.fixture
def graph():
    """Return two regions of 4x2 and 4x6 pixels, with the features [learned, L, a, b, y, x, extra]."""
    leaves = np.int32([0, 1]).repeat([2, 6])[None].repeat(4, axis=0)
    values = torch.tensor([[0.0, 0, 0, 0, 0, 0, 0], [12, 3, 0, 4, 6, 8, 84]])
    graph = build_region_graph(leaves, values[leaves].movedim(-1, 0), np.full((4, 8), 0.45, np.float32))
    columns = Columns.from_counts(n_learned=1, n_pixel_features=7)
    return graph._replace(columns=columns, settings=PipelineSettings(thin_width=8), contour_weight=2)


def test_the_cost_equals_the_formula(graph):
    distance, boundary, thickness, color, position = 85, 0.5, (2 * 8 / 4) / 8, 5, 10
    across = distance * boundary ** (1.3 * 2) * thickness**2
    expected = 8 * 24 / 32 * (across + 0.003 * color**2 + 0.0006 * position**2)
    assert merge_cost(graph) == pytest.approx([expected])


def test_tracks_that_agree_with_the_frame_do_not_change_the_cost(graph):
    tracked = np.stack([0.6 * graph.means, 0.8 * graph.means], axis=1)
    assert merge_cost(graph._replace(tracked_means=tracked)) == pytest.approx(merge_cost(graph))


def test_a_checkpoint_with_the_removed_settings_gives_the_same_labels():
    segmenter, image = Segmenter.from_checkpoint(), coffee()[::4, ::4]
    labels = segmenter(image, 30).labels
    segmenter.model.pipeline = segmenter.model.pipeline._replace(small_area=0.5, guided_small_area=0.5)
    np.testing.assert_array_equal(segmenter(image, 30).labels, labels)
