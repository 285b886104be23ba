"""The superpixels of all frames as the nodes of one graph, for graph neural networks."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.apps.video_masks.regions import FrameRegions
from lib.pipeline.arrays import Array
from lib.pipeline.merging.merge_cost import MergeCost, choose_thin_width
from lib.pipeline.merging.merge_tree import merge_graph
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.connectivity import number_by_first, order_by_first
from lib.runtime.errors import InputError
from lib.segmentation.result import SuperpixelGraph, Superpixels
from lib.video.tracks import average_features, count_overlaps

if TYPE_CHECKING:
    from torch_geometric.data import Data


class SpaceTimeGraph(NamedTuple):
    """Superpixels of a video as nodes, joined in space and time; see `VideoGraph.to_graph`.

    With T frames of S superpixels, there are N = T S nodes. Node t S + s is superpixel s of frame t.

    Attributes
    ----------
    node_features : Tensor, shape (N, F)
        Features of each node.
    positions : Tensor, shape (N, 2), float32
        Mean row and column of each node, in pixels.
    frames : Tensor, shape (N,), int64
        Frame of each node.
    flow : Tensor, shape (N, 2), float32
        Mean optical flow (dx, dy) to the next frame that is not a repeat, in pixels. In the last frame of a
        shot, it is the negated flow to the previous frame.
    edges : Tensor, shape (2, 2E), int64
        Source and target of each edge, sorted by source, then target. Both directions are included.
    is_temporal : Tensor, shape (2E,), bool
        True for an edge between consecutive frames, and False for an edge within a frame.
    border_lengths : Tensor, shape (2E,), float32
        Number of pixel sides that the nodes of a spatial edge share; 0 for a temporal edge.
    overlaps : Tensor, shape (2E,), float32
        Number of pixels that the nodes of a temporal edge share along the flow; 0 for a spatial edge. Pixels
        that fail the forward-backward consistency check do not count.
    labels : Tensor, shape (T, H, W), int32
        Superpixel of each pixel, from 0 in every frame, as `pool` takes it.
    """

    node_features: Tensor
    positions: Tensor
    frames: Tensor
    flow: Tensor
    edges: Tensor
    is_temporal: Tensor
    border_lengths: Tensor
    overlaps: Tensor
    labels: Tensor

    def __repr__(self) -> str:
        nodes = f"{len(self.frames)} nodes in {len(self.labels)} frames"
        return f"<SpaceTimeGraph: {nodes}, {self.edges.shape[1]} edges>"

    def to_pyg(self) -> "Data":
        """Return a `torch_geometric.data.Data`; see `VideoGraph.to_pyg`."""
        data = SuperpixelGraph(self.node_features, self.positions, self.edges, self.border_lengths).to_pyg()
        data.edge_attr = torch.stack([self.border_lengths, self.overlaps], dim=1)
        data.edge_type, data.frame, data.flow = self.is_temporal.long(), self.frames, self.flow
        return data


def connect_superpixels(
    frames: Sequence[FrameRegions],
    pictures: Iterable[Picture],
    shape: tuple[int, int, int],
    n_spixels: int,
    feature_name: str,
    merge_cost: MergeCost | None,
) -> SpaceTimeGraph:
    """Merge each frame of a video (T, H, W) to `n_spixels` superpixels, and connect them along the flow."""
    labels, nodes, edges, previous = np.empty(shape, np.int32), [], [], None
    for idx, (frame, picture) in enumerate(zip(frames, pictures, strict=True)):
        small, labels[idx] = _merge_frame(frame, picture, n_spixels, merge_cost)
        regions = count_overlaps(small, frame.graph.leaves, (n_spixels, len(frame)))
        features: str | np.ndarray = feature_name
        if feature_name == "learned" and frame.learned is not None:
            features = average_features(regions, frame.learned)
        spatial = Superpixels(labels[idx], picture.original_rgb, len(frame)).to_graph(features)
        flow = frame.factor * average_features(regions, frame.forward[:, ::-1])
        nodes.append((spatial.node_features.numpy(), spatial.positions.numpy(), flow.astype(np.float32)))

        first = idx * n_spixels
        edges.append((*spatial.edges.numpy() + first, spatial.border_lengths.numpy()))
        if previous is not None:
            shared = frame.overlaps(small, previous).tocoo()
            later, earlier = shared.row + first, shared.col + first - n_spixels
            n_pixels = (shared.data * labels[idx].size / small.size).astype(np.float32)
            edges += [(earlier, later, n_pixels), (later, earlier, n_pixels)]
        previous = small

    features, positions, flow = map(np.concatenate, zip(*nodes, strict=True))
    sources, targets, weights = map(np.concatenate, zip(*edges, strict=True))
    order, frame_of = np.lexsort([targets, sources]), np.arange(len(frames)).repeat(n_spixels)
    ends, weights = np.stack([sources[order], targets[order]]), weights[order]
    is_temporal = frame_of[ends[0]] != frame_of[ends[1]]
    of_edges = ends, is_temporal, weights * ~is_temporal, weights * is_temporal
    return SpaceTimeGraph(*map(torch.from_numpy, (features, positions, frame_of, flow, *of_edges, labels)))


def check_node_features(values: Array, n_frames: int, n_spixels: int) -> Tensor:
    """Return given features (N, F) or (T, S, F) as a tensor (N, F)."""
    if not isinstance(values, Tensor):
        values = torch.from_numpy(np.array(values, np.float32))
    if values.shape[:-1] not in ((n_frames * n_spixels,), (n_frames, n_spixels)):
        expected = f"({n_frames * n_spixels}, F) or ({n_frames}, {n_spixels}, F)"
        raise InputError(
            f"must have the shape {expected}, got {tuple(values.shape)}", parameter="node_features"
        )
    return values.flatten(end_dim=-2)


def _merge_frame(
    frame: FrameRegions, picture: Picture, n_spixels: int, merge_cost: MergeCost | None
) -> tuple[np.ndarray, np.ndarray]:
    """Return the superpixels of a frame at the working resolution and at its own size."""
    graph = frame.graph._replace(thin_width=choose_thin_width(frame.graph.leaves.size / n_spixels))
    small = frame.smooth(merge_graph(graph, n_spixels, cost_function=merge_cost).region_of_leaf(n_spixels))
    labels = frame.upsample(small, picture)
    order = order_by_first(labels)
    return number_by_first(small, order), number_by_first(labels, order)
