"""Region merging: build a superpixel hierarchy by greedily merging the cheapest pair of adjacent regions."""

import math
from dataclasses import dataclass

import numpy as np

from lib.pipeline.arrays import (
    Array,
    arange,
    as_labels,
    cast,
    copy,
    full,
    min_at,
    namespace,
    nonzero,
    order_by,
    sum_at,
    take,
)
from lib.pipeline.merging.merge_cost import MergeCost, merge_cost
from lib.pipeline.regions.adjacency import combine_edges
from lib.pipeline.regions.connectivity import find_roots, look_up, number_by_first
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.errors import InputError

# The cost of a merge is multiplied by 1 + _FOCUS_WEIGHT * focus. An object in focus that covers an eighth of
# the image then gets about 25 of 60 superpixels instead of 5.
_FOCUS_WEIGHT = 100.0

_AVERAGED = ("means", "tracked_means", "focus")  # fields of the graph that a merge averages
_PRIME = 2**31 - 1  # modulus of the hash that breaks ties; its square fits int64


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
        return look_up(self.region_of_leaf(n_spixels), self.leaves)

    def region_of_leaf(self, n_spixels: int) -> np.ndarray:
        """Return the region of `cut(n_spixels)` that each leaf lies in, (n_leaves,) int32."""
        n_leaves = self.n_leaves
        if not self.n_pieces <= n_spixels <= n_leaves:
            raise ValueError(f"n_spixels must lie between {self.n_pieces} and {n_leaves}, got {n_spixels}")
        done = self.merges[: n_leaves - n_spixels]
        parent = np.arange(n_leaves + len(done))
        parent[done] = n_leaves + np.arange(len(done))[:, None]
        # Leaves are in raster order, so the first leaf of a region holds the first pixel of the region.
        return number_by_first(find_roots(parent)[:n_leaves])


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
    kept, absorbed, costs = _find_merges(graph, n_least, cost_function or merge_cost)
    node_at = list(range(len(graph.sizes)))  # current tree node of each region
    children: list[int] = []
    for node, (one, other) in enumerate(zip(kept.tolist(), absorbed.tolist(), strict=True), len(node_at)):
        children += node_at[one], node_at[other]
        node_at[one] = node
    merges = np.array(children, dtype=np.int64).reshape(-1, 2)
    return MergeTree(graph.leaves, merges, np.maximum.accumulate(costs))


def merge_regions(graph: RegionGraph, n_least: int | np.ndarray, cost_function: MergeCost | None) -> Array:
    """Return the superpixel of each region after `merge_graph`, (n_regions,), without building its tree."""
    kept, absorbed, _ = _find_merges(graph, n_least, cost_function or merge_cost)
    regions = arange(len(graph.sizes), like=kept)
    parent = copy(regions)
    parent[absorbed] = kept  # The first region of a superpixel is its root.
    return as_labels((parent == regions).cumsum(0) - 1).take(find_roots(parent))


def _find_merges(
    graph: RegionGraph, n_least: int | np.ndarray, cost_function: MergeCost
) -> tuple[Array, Array, Array]:
    """Return the surviving region, the absorbed region and the cost of each merge, in their order."""
    xp, n_regions, like = namespace(graph.sizes), len(graph.sizes), graph.sizes
    if not xp.isfinite(graph.means).all():
        raise InputError("the features are too large to be merged; lower `merge_pos_scale`")
    if not xp.isfinite(graph.boundary_strengths()).all():
        raise InputError("the boundary map must be finite and at least 0; check the weights of the model")
    changed = {name: getattr(graph, name) for name in ("sizes", *_AVERAGED)}
    graph = graph._replace(**{name: copy(each) for name, each in changed.items() if each is not None})
    parts = full(n_regions, 0, like) if graph.parts is None else cast(graph.parts, "int64")
    rank, n_parts = 0, int(parts.max()) + 1
    n_wanted = sum_at(parts, None, n_parts) - n_least  # merges in each part
    regions = arange(n_regions, like)
    in_part = regions - min_at(full(n_parts, n_regions, like), parts, regions).take(parts)
    height = full(n_regions, 0.0, like)  # cost of the last merge of a region
    absorbed_at = full(n_regions, math.nan, like)  # cost of the merge that ended a region; 0 at a lower rank
    rounds = [(regions[:0], regions[:0], height[:0], regions[:0])]  # kept, absorbed, cost, rank
    # Indexing with `take` keeps the rows of `edges` contiguous, which halves the total time.
    while graph.edges.shape[1] > 0:
        cost, edges = _compute_costs(graph, cost_function), graph.edges
        if graph.settled is not None or graph.objects is not None:
            ranks = _rank_merges(graph, edges)
            if ranks.min() > rank:
                rank, height[:], absorbed_at = int(ranks.min()), 0, absorbed_at.clip(max=0)
            cost, edges = cost[ranks <= rank], take(edges, nonzero(ranks <= rank), axis=1)
        merged = _find_mutual_nearest(cost, edges, in_part, len(rounds))
        (kept, absorbed), cost = take(edges, merged, axis=1), cost.take(merged)
        lowest = min_at(full(n_parts, math.inf, like), parts.take(kept), cost)  # No later merge costs less.
        if (sum_at(parts, absorbed_at <= lowest.take(parts), n_parts) >= n_wanted).all():
            break
        cost = xp.maximum(cost, xp.maximum(height.take(kept), height.take(absorbed)))
        height[kept] = absorbed_at[absorbed] = cost
        rounds.append((kept, absorbed, cost, full(len(kept), rank, like)))
        graph = _contract(graph, kept, absorbed)
    kept, absorbed, cost, ranks = (xp.concatenate(values) for values in zip(*rounds, strict=True))
    order = order_by(parts.take(kept), ranks, cost)  # Ties go to the earlier round.
    part = parts.take(kept.take(order))
    order = order[arange(len(order), like) - xp.searchsorted(part, part) < n_wanted.take(part)]
    return kept.take(order), absorbed.take(order), cost.take(order)


def _compute_costs(graph: RegionGraph, cost_function: MergeCost) -> Array:
    """Return the validated cost of each edge, (E,), weighted by the focus."""
    xp, shape = namespace(graph.edges), (graph.edges.shape[1],)
    costs = xp.asarray(cost_function(graph), dtype=xp.float64, device=graph.edges.device)
    if costs.shape != shape:
        raise InputError(f"must return one cost per edge, {shape}, got {costs.shape}", parameter="merge_cost")
    # With NaN, no edge would be the cheapest, and merging would never end. Tensors are not tested, because
    # they have the default cost of finite maps, and the host would wait for the result in each round.
    if xp is np and not costs.min() >= 0:
        raise InputError(f"must return costs of at least 0, got {costs.min():g}", parameter="merge_cost")
    if graph.focus is None:
        return costs
    return costs * (1 + _FOCUS_WEIGHT * xp.maximum(*graph.focus.take(graph.edges)))


def _contract(graph: RegionGraph, kept: Array, absorbed: Array) -> RegionGraph:
    """Merge pairs of regions. Their sizes and means change in place, and all regions keep their index."""
    added = graph.sizes.take(absorbed)
    graph.sizes[kept] = total = graph.sizes.take(kept) + added
    for values in (getattr(graph, name) for name in _AVERAGED):
        if values is not None:
            own, fraction = take(values, kept), (added / total).reshape(-1, *[1] * (values.ndim - 1))
            values[kept] = own + fraction * (take(values, absorbed) - own)
    target = arange(len(graph.sizes), like=kept)
    target[absorbed] = kept
    return relabel_edges(graph, target)


def relabel_edges(graph: RegionGraph, target: Array) -> RegionGraph:
    """Move the edges of each region to its `target`, and drop those within a target."""
    edges = target.take(graph.edges)
    remaining = nonzero(edges[0] != edges[1])
    boundaries = graph.boundaries.apply(lambda sums: sums.take(remaining))
    edges, boundaries = combine_edges(take(edges, remaining, axis=1), len(target), boundaries)
    return graph._replace(edges=edges, boundaries=boundaries)


def _rank_merges(graph: RegionGraph, edges: np.ndarray) -> np.ndarray:
    """Return the rank of merging the two regions of each edge, (E,); see `merge_graph`."""
    ranks = np.zeros(edges.shape[1], np.int64)
    for weight, whole in ((1, graph.settled), (2, graph.objects)):
        if whole is not None:
            ranks += weight * (whole[edges[0]] != whole[edges[1]])
    return ranks


def _find_mutual_nearest(cost: Array, edges: Array, in_part: Array, round_idx: int) -> Array:
    """Return indices of edges that are the cheapest of both their regions, at most one for each region.

    `in_part` is the index of each region within its part, so that other parts do not affect a tie.
    """
    n_regions = len(in_part)
    candidates = _find_minima(cost, edges, full(n_regions, math.inf, like=cost))
    edges = take(edges, candidates, axis=1)
    if sum_at(edges.ravel(), None, n_regions).max() <= 1:
        return candidates
    # Ties are broken by a hash that changes in each round. If they were broken by index, a row of equal
    # regions would merge only one pair per round. The sum differs among the edges of a region.
    one, other = in_part.take(edges)
    seed = (1_000_003 * one + other + 7919 * round_idx) % _PRIME * 48271 % _PRIME
    priority = seed * seed % _PRIME * 2**31 + one + other
    return candidates.take(_find_minima(priority, edges, full(n_regions, 2**62, like=cost)))


def _find_minima(values: Array, edges: Array, limits: Array) -> Array:
    """Return the edges whose value is the lowest at both regions. `limits` (n_regions,) are overwritten."""
    for ends in edges:
        min_at(limits, ends, values)
    return nonzero(values <= namespace(values).minimum(*limits.take(edges)))
