"""The default cost of a merge follows the formula in docs/method.md, and users can replace it."""

import numpy as np
import pytest
import torch
from skimage.data import coffee

from lib.evaluation.methods import NetworkMethod
from lib.pipeline.merging.merge_cost import merge_cost
from lib.pipeline.regions.region_graph import Columns, build_region_graph
from ssn_superpixels import InputError, Segmenter

IMAGE = coffee()[::8, ::8]


@pytest.fixture
def graph():
    """Return two regions of 4x2 and 4x6 pixels, with the features [learned, L, a, b, y, x, extra]."""
    leaves = np.int32([0, 1]).repeat([2, 6])[None].repeat(4, axis=0)
    values = torch.tensor([[0.0, 0, 0, 0, 0, 0, 0], [12, 3, 0, 4, 6, 8, 84]])
    graph = build_region_graph(leaves, values[leaves], np.full((4, 8), 0.45, np.float32))
    columns = Columns.from_groups(1, {"base": slice(0, 6), "guide": slice(6, 7)})
    return graph._replace(columns=columns, thin_width=8, uses_ward=False, contour_weight=2)


def test_the_cost_equals_the_formula(graph):
    distance, boundary, thickness, color, position = 85, 0.5, (2 * 8 / 4) / 8, 5, 10
    across = distance * boundary ** (1.3 * 2) * thickness**2
    expected = 8 * 24 / 32 * (across + 0.003 * color**2 + 0.0006 * position**2)
    assert merge_cost(graph) == pytest.approx([expected])


def test_a_graph_without_a_boundary_map_has_lengths_and_neutral_strengths(graph):
    plain = build_region_graph(graph.leaves, torch.zeros(4, 8, 5))
    assert (plain.boundaries.lengths, plain.boundary_strengths(), plain.thinner_widths()) == (4, 1, 4)


def test_tracks_that_agree_with_the_frame_do_not_change_the_cost(graph):
    tracked = np.stack([0.6 * graph.means, 0.8 * graph.means], axis=1)
    assert merge_cost(graph._replace(tracked_means=tracked)) == pytest.approx(merge_cost(graph))


def merged_area(graph):
    """Merge the smallest regions first, whatever their features and boundaries are."""
    return graph.sizes[graph.edges].sum(axis=0)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "n_spixels"), [("fast", 20), ("fast", 100), ("base", 20)])
def test_a_given_cost_applies_to_every_model_count_and_level(name, n_spixels):
    default, same, even = (
        Segmenter.from_checkpoint(name, merge_cost=cost)(IMAGE, n_spixels)
        for cost in (None, merge_cost, merged_area)
    )
    np.testing.assert_array_equal(same.labels, default.labels)
    assert even.sizes.std() < 0.8 * default.sizes.std()
    assert even.tree.costs[-1] == even.labels.size


def test_an_evaluation_records_a_given_cost():
    method = NetworkMethod("even", Segmenter.from_checkpoint("none", merge_cost=merged_area))
    assert method.description["merge_cost"] == "merged_area"


@pytest.mark.parametrize(
    ("cost", "message"),
    [
        ("ward", "must be a function"),
        (lambda graph: graph.sizes, "one cost per edge"),
        (lambda graph: -merged_area(graph), "at least 0"),
        (lambda graph: np.nan * merged_area(graph), "got nan"),
    ],
)
def test_an_invalid_cost_is_rejected(cost, message):
    with pytest.raises(InputError, match=f"`merge_cost` .*{message}"):
        Segmenter.from_checkpoint("none", merge_cost=cost)(IMAGE, 20)
