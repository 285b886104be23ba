"""Merges and connectivity: compared with slow forms, and their guarantees on random label maps."""

import heapq

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from hypothesis.extra.numpy import arrays
from skimage.measure import label

from lib.hyperparameters import MIN_SIZE_SHARE
from lib.pipeline.merging.merge_tree import merge_graph
from lib.pipeline.regions.adjacency import Boundaries, combine_edges
from lib.pipeline.regions.connectivity import find_components
from lib.pipeline.regions.counts import enforce_connectivity, enforce_count
from lib.pipeline.regions.region_graph import build_region_graph
from lib.runtime.errors import InputError


def build_merge_tree(labels, features):
    return merge_graph(build_region_graph(find_components(labels.numpy()).leaves, features.movedim(0, -1)))


def random_map(height, width, n_labels, *, seed):
    """Return a map of blocks with noise, and features that follow the blocks loosely."""
    rng = np.random.default_rng(seed)
    row, col = np.mgrid[:height, :width]
    side = max(1, int(np.sqrt(height * width / n_labels)))
    labels = (row // side) * (width // side + 1) + col // side
    noisy = rng.random((height, width)) < 0.05
    labels[noisy] = rng.integers(0, labels.max() + 1, noisy.sum())
    colors = rng.normal(size=(labels.max() + 1, 4))[labels] + 0.3 * rng.normal(size=(height, width, 4))
    features = np.concatenate([colors, 0.05 * np.stack([row, col], -1)], axis=-1)
    return torch.from_numpy(labels), torch.from_numpy(np.moveaxis(features, -1, 0).astype(np.float32))


def within_region_squares(labels, features):
    """Sum of squared distances of the pixels to the mean features of their region."""
    values = features.double().numpy().reshape(len(features), -1).T
    sums = np.stack([np.bincount(labels.ravel(), channel) for channel in values.T], axis=1)
    means = sums / np.maximum(np.bincount(labels.ravel()), 1)[:, None]
    return np.square(values - means[labels.ravel()]).sum()


def merge_with_a_heap(labels, features, n_regions):
    """Merge the cheapest pair of neighbours, one at a time."""
    regions = label(labels, background=-1, connectivity=1) - 1
    values = features.double().numpy()
    size = dict(enumerate(np.bincount(regions.ravel()).tolist()))
    mean = {region: values[:, regions == region].mean(axis=1) for region in size}
    neighbors = {region: set() for region in size}
    for one, other in ((regions[:, 1:], regions[:, :-1]), (regions[1:], regions[:-1])):
        for i, j in zip(one[one != other].tolist(), other[one != other].tolist(), strict=True):
            neighbors[i].add(j)
            neighbors[j].add(i)

    def entry(i, j):
        cost = size[i] * size[j] / (size[i] + size[j]) * np.square(mean[i] - mean[j]).sum()
        return cost, i, j, size[i], size[j]

    heap = [entry(i, j) for i in neighbors for j in neighbors[i] if i < j]
    heapq.heapify(heap)
    while len(size) > n_regions:
        _, i, j, size_i, size_j = heapq.heappop(heap)
        if size.get(i) != size_i or size.get(j) != size_j:
            continue  # one of the two has been merged since
        mean[i] = (size_i * mean[i] + size_j * mean[j]) / (size_i + size_j)
        size[i] += size.pop(j)
        regions[regions == j] = i
        for k in neighbors.pop(j) - {i}:
            neighbors[k] = neighbors[k] - {j} | {i}
            neighbors[i].add(k)
        neighbors[i].discard(j)
        for k in neighbors[i]:
            heapq.heappush(heap, entry(i, k))
    return regions


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_merges_to_a_number_are_the_first_of_all(seed):
    labels, features = random_map(40, 50, 60, seed=seed)
    contours = np.random.default_rng(seed).random(labels.shape, np.float32)
    graph = build_region_graph(find_components(labels.numpy()).leaves, features.movedim(0, -1), contours)
    for n_regions in (1, 7, 60):
        expected = merge_graph(graph).cut(n_regions)
        np.testing.assert_array_equal(merge_graph(graph, n_regions).cut(n_regions), expected)


@pytest.mark.slow
def test_rounds_are_as_good_as_a_heap(device):
    labels, features = random_map(80, 121, 500, seed=0)
    tree = build_merge_tree(labels, features.to(device))
    for n_spixels in (600, 100):
        merged = merge_with_a_heap(labels.numpy(), features, n_spixels)
        ours = within_region_squares(tree.cut(n_spixels), features)
        assert ours <= 1.01 * within_region_squares(merged, features)


def test_first_merge_is_wards():
    labels = torch.tensor([[0, 0, 0, 1, 2, 2]])
    tree = build_merge_tree(labels, torch.tensor([[[0.0, 0, 0, 2, 5, 7]]]))
    # {0, 0, 0} and {2}: 3 * 1 / 4 * 2^2 = 3. Then {0, 0, 0, 2}, mean 0.5, and {5, 7}, mean 6.
    np.testing.assert_array_equal(tree.merges, [[0, 1], [3, 2]])
    np.testing.assert_allclose(tree.costs, [3, 4 * 2 / 6 * 5.5**2])
    np.testing.assert_array_equal(tree.cut(2), [[0, 0, 0, 0, 1, 1]])


def test_merges_cross_contours_last():
    leaves = np.arange(4).repeat(8)[None].repeat(8, axis=0).astype(np.int32)
    features = torch.tensor([0.0, 2, 3, 5]).repeat_interleave(8).expand(1, 8, 32)  # the middle ones are alike
    contours = np.zeros(leaves.shape, np.float32)
    contours[:, 15:17] = 1
    without = merge_graph(build_region_graph(leaves, features.movedim(0, -1))).cut(3)
    across = merge_graph(build_region_graph(leaves, features.movedim(0, -1), contours)).cut(2)
    assert without[0, ::8].tolist() == [0, 1, 1, 2]
    assert across[0, ::8].tolist() == [0, 0, 1, 1]


def test_costs_never_fall():
    tree = build_merge_tree(torch.tensor([[0, 1, 2]]), torch.tensor([[[0.0, 10, 0]]]))
    # {0} and {10}: 1 / 2 * 10^2. The merge with the other {0}, 2 / 3 * 5^2, is cheaper but needs the first.
    np.testing.assert_array_equal(tree.costs, [50, 50])


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(
    height=st.integers(1, 24),
    width=st.integers(1, 24),
    n_labels=st.integers(1, 60),
    masked_share=st.sampled_from([0.0, 0.1, 0.5]),
    is_constant=st.booleans(),
    seed=st.integers(0, 99),
)
def test_every_cut_has_its_number_and_nests(height, width, n_labels, masked_share, is_constant, seed):
    labels, features = random_map(height, width, n_labels, seed=seed)
    mask = np.random.default_rng(seed).random((height, width)) >= masked_share
    mask[0, 0] = True
    labels = torch.where(torch.from_numpy(mask), labels, -1)
    tree = build_merge_tree(labels, torch.zeros_like(features) if is_constant else features)
    assert tree.n_pieces == label(mask, connectivity=1).max()
    finer = tree.cut(tree.n_leaves)
    np.testing.assert_array_equal(finer, tree.leaves)
    for n_spixels in range(tree.n_leaves, tree.n_pieces - 1, -1):
        coarser = tree.cut(n_spixels)
        check_regions(coarser, mask, n_spixels)
        assert len(np.unique(np.stack([finer[mask], coarser[mask]]), axis=1).T) == finer.max() + 1
        finer = coarser


def check_regions(labels, mask, n_regions):
    """Check that labels are exactly `n_regions` connected regions in a mask, numbered in reading order."""
    assert labels.dtype == np.int32
    np.testing.assert_array_equal(labels == -1, ~mask)
    values, first = np.unique(labels[mask], return_index=True)
    np.testing.assert_array_equal(values, np.arange(n_regions))
    assert (np.diff(first) > 0).all()
    assert label(labels, background=-1, connectivity=1).max() == n_regions


def test_cuts_outside_the_tree_and_infinite_features_are_refused():
    tree = build_merge_tree(torch.tensor([[0, 1, -1, 3]]), torch.rand(2, 1, 4))
    assert (tree.n_leaves, tree.n_pieces) == (3, 2)
    for n_spixels in (1, 4):
        with pytest.raises(ValueError, match=f"between 2 and 3, got {n_spixels}"):
            tree.cut(n_spixels)
    with pytest.raises(InputError, match=r"too large .*`merge_pos_scale`"):
        build_merge_tree(torch.tensor([[0, 1]]), torch.tensor([[[np.inf, 1.0]]]))


def test_small_component_joins_neighbour_with_longest_border():
    labels = np.zeros((20, 20), dtype=np.int64)
    labels[:, 10:] = 1
    expected = labels.copy()
    expected[5, 9] = 1
    labels[5, 9:12] = 2  # borders 0 with three pixel sides and 1 with five
    np.testing.assert_array_equal(enforce_connectivity(labels, 4), expected)


def test_small_components_join_each_other_first():
    # Two components of 3 pixels in the corner, below the minimum of 0.06 * 100 = 6. Together they reach it.
    labels = np.zeros((10, 10), dtype=np.int64)
    labels[0, :3] = 1
    labels[1, :3] = 2
    result = enforce_connectivity(labels, 1)
    assert result.max() == 1
    assert (result[:2, :3] == result[0, 0]).all()


def maps_with_masks(n_labels):
    def both(shape):
        labels = arrays(np.int64, shape, elements=st.integers(0, n_labels))
        return st.tuples(labels, arrays(bool, shape, elements=st.booleans()))

    return st.tuples(st.integers(1, 12), st.integers(1, 12)).flatmap(both)


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(maps=maps_with_masks(4), n_spixels=st.integers(1, 20))
def test_connectivity_guarantees(maps, n_spixels):
    labels, mask = maps
    mask[0, 0] = True
    result = enforce_connectivity(labels, n_spixels, mask=mask)
    check_regions(result, mask, result.max() + 1)
    islands = label(mask, connectivity=1)
    for number, size in enumerate(np.bincount(result[mask])):
        island = islands[result == number][0]
        assert size >= MIN_SIZE_SHARE * labels.size / n_spixels or size == (islands == island).sum()
    # No component is split: each lies in one superpixel.
    components = label(np.where(mask, labels, -1), background=-1, connectivity=1)
    assert len(np.unique(np.stack([components[mask], result[mask]]), axis=1).T) == components.max()


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(maps=maps_with_masks(3), n_requested=st.integers(1, 144))
def test_exact_count_guarantees(maps, n_requested):
    labels, mask = maps
    mask |= labels > 0  # few islands
    mask[0, 0] = True
    connected = enforce_connectivity(labels, 5, mask=mask)
    if not label(mask, connectivity=1).max() <= n_requested <= mask.sum():
        with pytest.raises(ValueError, match=r"n_spixels must lie between|cannot cover"):
            enforce_count(connected, n_requested)
        return
    result = enforce_count(connected, n_requested)
    check_regions(result, mask, n_requested)
    # Superpixels are only merged or only split, never both.
    n_pairs = len(np.unique(np.stack([connected[mask], result[mask]]), axis=1).T)
    assert n_pairs == max(connected.max() + 1, n_requested)


@pytest.mark.parametrize("n_regions", [5, 2**31])
def test_duplicate_edges_are_combined_for_any_number_of_regions(n_regions):
    pairs = n_regions - np.array([[1, 3, 2, 1], [2, 4, 1, 4]])
    edges, boundaries = combine_edges(pairs, n_regions, Boundaries(np.array([1.0, 2, 4, 8])))
    assert (n_regions - edges.T).tolist() == [[4, 3], [4, 1], [2, 1]]
    assert boundaries.lengths.tolist() == [2, 8, 5]
