"""Merge the regions of all frames into a hierarchy of supervoxels.

A pixel that two regions share along the flow counts as a pixel side between them, on which no boundary was
detected. Region merging then runs as in an image. The constants were chosen on the DAVIS training videos.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from scipy.sparse import coo_array, csr_array

from lib.apps.video_masks.regions import FrameRegions, count_embedding
from lib.pipeline.merging.merge_cost import COLOR_WEIGHT
from lib.pipeline.merging.merge_tree import MergeTree, merge_graph, relabel_edges
from lib.pipeline.regions.adjacency import BOUNDARY_OFFSET, Boundaries, combine_edges
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.signals import stop_flag
from lib.video.tracks import average_features

# Blocks of frames are first merged on their own, to a fraction of their regions, so that the edges of all
# fine regions are never in memory together. Lower fractions make the labels flicker where two blocks meet.
_BLOCK_LENGTH, _KEPT_FRACTION = 8, 1 / 3
_OCCLUDED_WEIGHT = 0.2  # of a pixel with inconsistent flow; with 0, an error of the flow would end a label
_BOUNDARY_POWER = 1.6  # It is higher than in images, because temporal contacts dilute a boundary.
_MIN_DISSIMILARITY = 0.01  # In flat areas, only the sizes and the contact then decide.
_EMBEDDING_WEIGHT = 200.0  # Higher values keep moving objects apart better, but shorten the supervoxels.
_CHUNK_EDGES = 2**13  # The feature differences of this many edges stay in the processor's cache.


def merge_video(frames: Sequence[FrameRegions]) -> MergeTree:
    """Return a hierarchy whose `cut` labels the regions of all frames in order, except those of repeats."""
    distinct = [frame for frame in frames if not frame.is_repeat]
    return merge_graph(_merge_blocks(distinct), cost_function=supervoxel_cost)


def _merge_blocks(frames: Sequence[FrameRegions]) -> RegionGraph:
    """Return the graph of the video after the merges within each block of frames."""
    n_embedding = count_embedding(frames)
    blocks, seams = [], []
    for start in range(0, len(frames), _BLOCK_LENGTH):
        stop_flag.raise_if_set()
        block = frames[start : start + _BLOCK_LENGTH]
        graphs = [_describe(frame, n_embedding) for frame in block]
        graph = _join(graphs, [_contacts(*pair) for pair in pairwise(block)])
        n_kept = max(*map(len, block), int(_KEPT_FRACTION * len(graph.sizes)))
        tree = merge_graph(graph, n_kept, cost_function=supervoxel_cost)
        blocks.append(_contract(graph, tree.region_of_leaf(tree.n_pieces)))
        if start > 0:
            seams.append(_contacts(frames[start - 1], block[0]))
    return _join(blocks, seams)


def supervoxel_cost(graph: RegionGraph) -> np.ndarray:
    """Return `boundary_cost`, in which the contact of two regions replaces their position and thinness."""
    distance, color = np.empty((2, graph.edges.shape[1]), np.float32)
    for start in range(0, len(distance), _CHUNK_EDGES):
        chunk = slice(start, start + _CHUNK_EDGES)
        squares = graph._replace(edges=graph.edges[:, chunk]).squared_differences()
        distance[chunk] = np.sqrt(np.einsum("ec->e", squares))
        color[chunk] = np.einsum("ec->e", squares[:, graph.columns.color])
    boundary = graph.boundary_strengths() ** _BOUNDARY_POWER
    dissimilarity = distance * boundary + COLOR_WEIGHT * color + _MIN_DISSIMILARITY
    contact = graph.boundaries.lengths / np.minimum(*graph.perimeters().take(graph.edges))
    one, other = graph.sizes.take(graph.edges)
    return one * other / (one + other) * dissimilarity / contact


def _describe(frame: FrameRegions, n_embedding: int) -> RegionGraph:
    """Return the graph of a frame with the features that all frames have. Its `leaves` list its regions.

    Motion only strengthens boundaries within the frame. As a feature, it would split an object that turns.
    """
    graph, lengths = frame.graph, frame.graph.boundaries.lengths
    steady, motion = np.hsplit(frame.embedding(n_embedding), [n_embedding - graph.n_motion_features])
    means = np.hstack([frame.appearance, _EMBEDDING_WEIGHT * steady, np.zeros_like(motion)])
    one, other = motion[graph.edges]
    strengths = graph.boundary_strengths() + np.linalg.norm(one - other, axis=1)
    boundaries = Boundaries(lengths, lengths * np.log(strengths))
    return RegionGraph(np.arange(len(frame)), graph.sizes, means, graph.edges, boundaries, graph.columns)


def _contacts(previous: FrameRegions, frame: FrameRegions) -> coo_array:
    """Return the weighted number of pixels that the regions of a frame share with the previous ones."""
    leaves = frame.graph.leaves, previous.graph.leaves
    consistent, unchecked = frame.overlaps(*leaves), frame.overlaps(*leaves, checked=False)
    return ((1 - _OCCLUDED_WEIGHT) * consistent + _OCCLUDED_WEIGHT * unchecked).tocoo()


def _join(graphs: Sequence[RegionGraph], contacts: Sequence[coo_array]) -> RegionGraph:
    """Join consecutive graphs, given the contacts from the first frame of each to the frame before it."""
    *starts, n_regions = np.cumsum([0, *(len(graph.sizes) for graph in graphs)])
    leaves = [graph.leaves + start for graph, start in zip(graphs, starts, strict=True)]
    parts = [(graph.edges + start, graph.boundaries) for graph, start in zip(graphs, starts, strict=True)]
    for (earlier, later), shared in zip(pairwise(leaves), contacts, strict=True):
        pairs = np.stack([earlier[shared.col - shared.shape[1]], later[shared.row]])
        parts.append(
            combine_edges(pairs, n_regions, Boundaries(shared.data, np.log(BOUNDARY_OFFSET) * shared.data))
        )
    return graphs[0]._replace(
        leaves=np.concatenate(leaves),
        sizes=np.concatenate([graph.sizes for graph in graphs]),
        means=np.concatenate([graph.means for graph in graphs]),
        edges=np.hstack([edges for edges, _ in parts]),
        boundaries=Boundaries(*np.hstack([np.array(boundaries) for _, boundaries in parts])),
    )


def _contract(graph: RegionGraph, labels: np.ndarray) -> RegionGraph:
    """Return the graph of merged regions, given the label of each region."""
    members = csr_array((graph.sizes, (labels, np.arange(len(labels)))))
    sizes, means = members.sum(axis=1), average_features(members, graph.means).astype(np.float32)
    return relabel_edges(graph._replace(leaves=labels, sizes=sizes, means=means), labels)
