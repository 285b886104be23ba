"""A soft edge gets one outline, and thin structures that are not rims survive."""

from functools import cache

import numpy as np
import pytest
import torch
from scipy.ndimage import gaussian_filter

from lib.checkpoints.composite_1_8.gated_model import GatedCompositeModel
from lib.metrics import score_label_maps
from lib.pipeline.oversegmentation.rims import dissolve_rims
from lib.pipeline.regions.connectivity import find_components
from lib.pipeline.regions.region_graph import Columns, build_region_graph
from ssn_superpixels import Segmenter, Tracker

load = cache(Segmenter.from_checkpoint)

ROWS, COLS = np.indices((100, 150))
DISKS = (np.hypot(ROWS % 50 - 25, COLS % 50 - 25) < 17) * (1 + COLS // 50)
COLORS = np.array([(30, 40, 50), (230, 150, 120), (120, 220, 180), (150, 160, 240)], float)
NOISE = np.random.default_rng(0).normal(0, 1.5, (*DISKS.shape, 3))
IMAGE = (gaussian_filter(COLORS[DISKS], (1.5, 1.5, 0)) + NOISE).astype(np.uint8)


def measure_rims(labels):
    (scores,) = score_label_maps([labels - labels.min()], IMAGE, [], ["rim_fraction"])
    return scores.spixels["rim_fraction"]


def dissolve_stripe(lightness, extra=(0, 0, 0, 0), objects=None):
    """Return a row of the labels after dissolving, for the columns: left area, stripe, stripe, right area."""
    widths = [10, 1, 1, 10]
    leaves = np.tile(np.int32([0, 1, 1, 2]).repeat(widths), (12, 1))
    features = torch.zeros(6, *leaves.shape)  # L, a, b, y, x, extra
    features[0], features[5] = (torch.tensor(np.repeat(values, widths)) for values in (lightness, extra))
    features[4] = 50 * (torch.arange(22) > 9)  # The position alone would give the stripe to the right area.
    columns = Columns.from_groups(0, {"base": slice(0, 5), "guide": slice(5, 6)})
    graph = build_region_graph(leaves, features.movedim(0, -1))._replace(columns=columns, objects=objects)
    return dissolve_rims(graph, features.movedim(0, -1), cell_width=10).leaves[0, 9:13].tolist()


@pytest.mark.parametrize(
    ("lightness", "expected"),
    [([0, 3, 7, 10], [0, 0, 1, 1]), ([0, 3, 4, 10], [0, 0, 0, 1]), ([0, 6, 7, 10], [0, 1, 1, 1])],
)
def test_the_pixels_of_a_rim_join_the_most_similar_side(lightness, expected):
    assert dissolve_stripe(lightness) == expected


def test_a_line_in_the_color_or_in_the_extra_features_is_kept():
    assert dissolve_stripe([0, 9, 9, 1]) == [0, 1, 1, 2]
    assert dissolve_stripe([0, 3, 7, 10], extra=[0, 1, 1, 0]) == [0, 1, 1, 2]


def test_the_pixels_of_a_rim_stay_in_their_object():
    assert dissolve_stripe([0, 3, 4, 10], objects=np.int32([0, 1, 1])) == [0, 1, 1, 1]
    assert dissolve_stripe([0, 3, 4, 10], objects=np.int32([0, 1, 2])) == [0, 1, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "inputs", "limit"),
    [
        ("fast", {}, 0.1),
        ("fast", {"mask": ROWS + COLS > 40}, 0.1),
        ("fast", {"within": COLS // 70}, 0.1),
        ("fast", {"extra": 3.0 - (DISKS > 0)}, 0.3),
        ("fast_flow", {"flow": (DISKS > 0)[..., None] * np.float32([3, 1])}, 0.25),
    ],
    ids=["plain", "mask", "within", "depth", "flow"],
)
def test_soft_disks_get_few_rims_and_accurate_outlines(name, inputs, limit):
    regions = load(name)(IMAGE, 40, **inputs)
    np.testing.assert_array_equal(find_components(regions.labels).leaves, regions.labels)
    assert measure_rims(regions.labels) < limit
    is_selected = (regions.mean_of(DISKS > 0) > 0.5)[regions.labels]
    assert np.mean(is_selected == (DISKS > 0), where=regions.labels >= 0) > 0.97


def test_tracked_soft_disks_get_few_rims():
    tracker, flow = Tracker(load("fast"), 40), np.zeros((*DISKS.shape, 2), np.float32)
    tracker(IMAGE)
    assert measure_rims(tracker(IMAGE, flow=flow).labels) < 0.1


def test_the_count_is_exact_if_too_few_regions_remain():
    assert load("fast", fine_factor=1.01)(IMAGE, 130).n_measured == 130


def test_gpu_dissolves_rims_without_a_boundary_map(gpu):
    on_cpu, on_gpu = (load("fast", device=device)(IMAGE, 300) for device in ("cpu", gpu))
    assert on_gpu.n_clustered == pytest.approx(on_cpu.n_clustered, rel=0.01)


def test_gated_and_full_resolution_models_keep_their_rims():
    fast = load("fast")
    gated = GatedCompositeModel.on_top_of(fast.model, n_extra_channels=1, n_descriptors=5)
    composite = Segmenter(gated, fast.scales._replace(extra_scale=1.0), merging=fast.merging, extra_weight=0)
    assert measure_rims(composite(IMAGE, 40, extra=1.0 + DISKS).labels) > 0.1
    assert measure_rims(load("base")(IMAGE, 40).labels) > 0.15
