"""Region merging: build a superpixel hierarchy by greedily merging the cheapest pair of adjacent regions."""

from copy import copy
from dataclasses import dataclass

import numpy as np

from lib.pipeline.merging.merge_cost import MergeCost, merge_cost
from lib.pipeline.regions.adjacency import combine_edges
from lib.pipeline.regions.connectivity import OUTSIDE, number_by_first
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.errors import InputError

# The cost of a merge is multiplied by 1 + _FOCUS_WEIGHT * focus. An object in focus that covers an eighth of
# the image then gets about 25 of 60 superpixels instead of 5.
_FOCUS_WEIGHT = 100.0

_AVERAGED = ("means", "tracked_means", "focus")  # fields of the graph that a merge averages


@dataclass(frozen=True, eq=False)
class MergeTree:
    """Superpixel hierarchy, as returned by `merge_graph`.

    Attributes
    ----------
    leaves : ndarray, shape (H, W), int32
        Regions before any merge, 4-connected and numbered from 0 by first pixel in raster order; -1 outside
        the mask.
    merges : ndarray, shape (M, 2), int64
        The two nodes of each merge, cheapest first. Nodes 0 to n_leaves - 1 are leaves, node n_leaves + m is
        the result of merge m.
    costs : ndarray, shape (M,), float64
        Cost of each merge, never below the cost of an earlier one.
    """

    leaves: np.ndarray
    merges: np.ndarray
    costs: np.ndarray

    @property
    def n_leaves(self) -> int:
        """Number of regions before any merge, which is the finest level of the hierarchy."""
        return int(self.leaves.max()) + 1

    @property
    def n_pieces(self) -> int:
        """Number of regions after all merges, which is the number of connected components of the mask."""
        return self.n_leaves - len(self.merges)

    @property
    def table(self) -> np.ndarray:
        """Merges and costs, (M, 3) float64: child, child, cost."""
        return np.column_stack([self.merges, self.costs])

    def cut(self, n_spixels: int) -> np.ndarray:
        """Return the label map of exactly `n_spixels` regions.

        The levels are nested: each region is a union of regions of every finer level.

        Returns
        -------
        ndarray, shape (H, W), int32
            4-connected regions, numbered from 0 by first pixel in raster order; -1 outside the mask.

        Raises
        ------
        ValueError
            If `n_spixels` is not between `n_pieces` and `n_leaves`.
        """
        return np.append(self.region_of_leaf(n_spixels), np.int32(OUTSIDE))[self.leaves]  # -1 maps to itself

    def region_of_leaf(self, n_spixels: int) -> np.ndarray:
        """Return the region of `cut(n_spixels)` that each leaf lies in, (n_leaves,) int32."""
        n_leaves = self.n_leaves
        if not self.n_pieces <= n_spixels <= n_leaves:
            raise ValueError(f"n_spixels must lie between {self.n_pieces} and {n_leaves}, got {n_spixels}")
        done = self.merges[: n_leaves - n_spixels]
        parent = np.arange(n_leaves + len(done))
        parent[done] = n_leaves + np.arange(len(done))[:, None]
        grandparent = parent[parent]
        while not np.array_equal(parent, grandparent):
            parent, grandparent = grandparent, grandparent[grandparent]
        # Leaves are in raster order, so the first leaf of a region holds the first pixel of the region.
        return number_by_first(parent[:n_leaves])


def merge_graph(
    graph: RegionGraph, n_least: int | np.ndarray = 1, *, cost_function: MergeCost | None = None
) -> MergeTree:
    """Merge regions until no adjacent regions remain, or until `n_least` regions are left.

    Each round merges all pairs of mutual nearest neighbors, because the order of distant merges does not
    matter. A merge can create a pair that is cheaper than an earlier merge. The cost of that pair is raised
    to the cost of the merges that it depends on.

    Merges are ordered by rank before cost. The rank is 0 within a refined superpixel, 1 within an object of
    the mask constraints, and 2 or 3 across objects.

    If the graph has `parts`, each of them is merged as if it were alone, and may have its own `n_least`.

    `cost_function` replaces `merge_cost`. It is called once per round, with the graph of that round.

    Raises an InputError if a mean of the features is not finite, or if the costs are invalid.
    """
    if not np.isfinite(graph.means).all():
        raise InputError("the features are too large to be merged; lower `merge_pos_scale`")
    graph = graph._replace(**{name: copy(getattr(graph, name)) for name in ("sizes", *_AVERAGED)})
    n_regions = len(graph.sizes)
    parts = np.zeros(n_regions, np.int64) if graph.parts is None else graph.parts
    rank, n_wanted = 0, np.bincount(parts) - n_least  # merges in each part
    height = np.zeros(n_regions)  # cost of the last merge of a region
    absorbed_at = np.full(n_regions, np.nan)  # cost of the merge that ended a region; 0 if its rank is lower
    rounds: list[tuple[np.ndarray, ...]] = []  # cost, rank, round, surviving region, absorbed region
    # Indexing with `take` and `compress` keeps the rows of `edges` contiguous, which halves the total time.
    while graph.edges.shape[1] > 0:
        cost, edges = _compute_costs(graph, cost_function or merge_cost), graph.edges
        if graph.settled is not None or graph.objects is not None:
            ranks = _rank_merges(graph, edges)
            if ranks.min() > rank:
                rank, height[:], absorbed_at = ranks.min(), 0, np.minimum(absorbed_at, 0)
            cost, edges = cost[ranks <= rank], edges.compress(ranks <= rank, axis=1)
        merged = _find_mutual_nearest(cost, edges, parts, len(rounds))
        kept, absorbed = edges.take(merged, axis=1)
        lowest = np.full(len(n_wanted), np.inf)  # No later merge of a part costs less.
        np.minimum.at(lowest, parts[kept], cost[merged])
        n_final = np.bincount(parts[absorbed_at <= lowest.take(parts)], minlength=len(n_wanted))
        if (n_final >= n_wanted).all():
            break
        height[kept] = absorbed_at[absorbed] = np.maximum.reduce(
            [cost[merged], height[kept], height[absorbed]]
        )
        rounds.append(
            (height[kept], np.full(len(kept), rank), np.full(len(kept), len(rounds)), kept, absorbed)
        )
        graph = _contract(graph, kept, absorbed)
    if not rounds:
        return MergeTree(graph.leaves, np.empty((0, 2), np.int64), np.empty(0))
    cost, ranks, round_idx, kept, absorbed = (np.concatenate(values) for values in zip(*rounds, strict=True))
    order = np.lexsort([kept, round_idx, cost, ranks, parts[kept]])  # ties go to the earlier round
    part = parts[kept[order]]
    order = order[np.arange(len(order)) - np.searchsorted(part, part) < n_wanted[part]]
    node_at = list(range(n_regions))  # current tree node of each region
    children: list[int] = []
    for node, (one, other) in enumerate(
        zip(kept[order].tolist(), absorbed[order].tolist(), strict=True), n_regions
    ):
        children += node_at[one], node_at[other]
        node_at[one] = node
    costs = np.maximum.accumulate(cost[order])
    return MergeTree(graph.leaves, np.array(children, dtype=np.int64).reshape(-1, 2), costs)


def _compute_costs(graph: RegionGraph, cost_function: MergeCost) -> np.ndarray:
    """Return the validated cost of each edge, (E,), weighted by the focus."""
    costs, shape = np.asarray(cost_function(graph), np.float64), (graph.edges.shape[1],)
    if costs.shape != shape:
        raise InputError(f"must return one cost per edge, {shape}, got {costs.shape}", parameter="merge_cost")
    if not costs.min() >= 0:  # With NaN, no edge would be the cheapest, and merging would never end.
        raise InputError(f"must return costs of at least 0, got {costs.min():g}", parameter="merge_cost")
    if graph.focus is None:
        return costs
    return costs * (1 + _FOCUS_WEIGHT * np.maximum(*graph.focus.take(graph.edges)))


def _contract(graph: RegionGraph, kept: np.ndarray, absorbed: np.ndarray) -> RegionGraph:
    """Merge pairs of regions. Their sizes and means change in place, and all regions keep their index."""
    sizes = graph.sizes
    sizes[kept] += sizes[absorbed]
    fraction = sizes[absorbed] / sizes[kept]
    for values in (getattr(graph, name) for name in _AVERAGED):
        if values is not None:
            own = values.take(kept, axis=0)
            values[kept] = own + (fraction * (values.take(absorbed, axis=0) - own).T).T
    target = np.arange(len(sizes))
    target[absorbed] = kept
    return relabel_edges(graph, target)


def relabel_edges(graph: RegionGraph, target: np.ndarray) -> RegionGraph:
    """Move the edges of each region to its `target`, and drop those within a target."""
    edges = target.take(graph.edges)
    is_edge = edges[0] != edges[1]
    boundaries = graph.boundaries.apply(lambda sums: sums.compress(is_edge))
    edges, boundaries = combine_edges(edges.compress(is_edge, axis=1), len(target), boundaries)
    return graph._replace(edges=edges, boundaries=boundaries)


def _rank_merges(graph: RegionGraph, edges: np.ndarray) -> np.ndarray:
    """Return the rank of merging the two regions of each edge, (E,); see `merge_graph`."""
    ranks = np.zeros(edges.shape[1], np.int64)
    for weight, whole in ((1, graph.settled), (2, graph.objects)):
        if whole is not None:
            ranks += weight * (whole[edges[0]] != whole[edges[1]])
    return ranks


def _find_mutual_nearest(
    cost: np.ndarray, edges: np.ndarray, parts: np.ndarray, round_idx: int
) -> np.ndarray:
    """Return indices of edges that are the cheapest of both their regions, at most one for each region."""
    cheapest = np.full(len(parts), np.inf)
    for ends in edges:
        np.minimum.at(cheapest, ends, cost)
    candidates = np.flatnonzero(cost <= np.minimum(*cheapest.take(edges)))
    edges = edges.take(candidates, axis=1)
    tied = np.flatnonzero(np.bincount(edges.ravel()) > 1)
    if len(tied) == 0:
        return candidates
    # Ties are broken at random in each round. If they were broken by index, a row of equal regions would
    # merge only one pair per round.
    priority, part_of_edge = np.zeros_like(candidates), parts.take(edges[0])
    for part in np.unique(parts[tied]):
        in_part = np.flatnonzero(part_of_edge == part)
        priority[in_part] = np.random.default_rng(round_idx).permutation(len(in_part))
    first = np.full(len(parts), len(candidates))
    for ends in edges:
        np.minimum.at(first, ends, priority)
    return candidates[priority == np.minimum(*first.take(edges))]
