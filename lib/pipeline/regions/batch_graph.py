"""The region adjacency graph of a batch of label maps, as a graph network takes it."""

from typing import NamedTuple

import torch
from torch import Tensor

from lib.pipeline.arrays import Array, arange, as_array, as_labels, cast, namespace, take
from lib.pipeline.regions.adjacency import find_edges
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.neighborhoods import Neighborhoods
from lib.pipeline.regions.pooling import accept_labels, check_labels_below, count_spixels
from lib.pipeline.regions.region_graph import sum_moments
from lib.runtime.device import is_discrete_gpu, to_device


class BatchGraph(NamedTuple):
    """Result of `batch_graph`. Node `b * N + s` is superpixel s of image b.

    The names follow PyTorch Geometric, so `Data(x=nodes, **graph._asdict())` is a graph for that library.

    Attributes
    ----------
    edge_index : Tensor, shape (2, 2E), int64
        Source and target of each edge, sorted by source, then target. Both directions are included.
    edge_attr : Tensor, shape (2E, 1), float32
        Length of the boundary of each edge, in pixel sides.
    pos : Tensor, shape (B * N, 2), float32
        Mean row and column of each superpixel, in pixels; zeros for a label that does not occur.
    sizes : Tensor, shape (B * N,), int64
        Number of pixels of each superpixel.
    batch : Tensor, shape (B * N,), int64
        Image of each node.
    """

    edge_index: Tensor
    edge_attr: Tensor
    pos: Tensor
    sizes: Tensor
    batch: Tensor


def batch_graph(labels: Array, n_spixels: int | None = None) -> BatchGraph:
    """Return the region adjacency graph of a batch of label maps, on their device.

    Two superpixels are adjacent if a pixel of one is a 4-neighbor of a pixel of the other. The nodes are in
    the order of ``pool(features, labels, n_spixels).flatten(0, 1)``.

    Parameters
    ----------
    labels : Tensor or ndarray, shape (B, H, W) or (H, W), integer
        Superpixel of each pixel, from 0. A superpixel may be disconnected. Pixels with a negative label are
        ignored, and a label that does not occur has a node without edges.
    n_spixels : int, optional
        Number N of nodes per image. Default: the largest label plus 1.

    Returns
    -------
    BatchGraph
        One graph, in which no edge joins two images.

    Raises
    ------
    InputError
        If `labels` has another shape or type, or if a label is not below `n_spixels`.

    Examples
    --------
    >>> graph = batch_graph(torch.tensor([[[0, 0, 1]], [[1, -1, 0]]]))
    >>> graph.edge_index.tolist(), graph.sizes.tolist(), graph.batch.tolist()
    ([[0, 1], [1, 0]], [2, 1, 1, 1], [0, 0, 1, 1])
    """
    labels = accept_labels(labels)
    n_spixels, device = count_spixels(labels, n_spixels), labels.device
    check_labels_below(labels, n_spixels)
    labels = labels if labels.ndim == 3 else labels[None]
    if not is_discrete_gpu(device):  # Arrays are faster on a CPU, and MPS has no float64.
        labels = as_array(labels)
    n_nodes, grid = len(labels) * n_spixels, Neighborhoods(labels.shape, like=labels)
    nodes = as_labels(labels) + as_labels(n_spixels * arange(len(labels), like=labels))[:, None, None]
    nodes[labels < 0] = OUTSIDE
    moments = sum_moments(grid.pad(nodes, OUTSIDE), grid, n_nodes)
    sizes = moments[:, :1]
    edges, lengths = find_directed_edges(nodes, n_nodes)
    return BatchGraph(
        edge_index=to_device(edges, device),
        edge_attr=to_device(cast(lengths[:, None], "float32"), device),
        pos=to_device(cast((moments[:, 1:] - sizes) / sizes.clip(min=1), "float32"), device),
        sizes=to_device(cast(sizes[:, 0], "int64"), device),
        batch=torch.arange(len(labels), device=device).repeat_interleave(n_spixels),
    )


def find_directed_edges(labels: Array, n_regions: int) -> tuple[Array, Array]:
    """Return both directions of each edge, (2, 2E), sorted by source and target, and their lengths."""
    xp, ((one, other), (lengths, _)) = namespace(labels), find_edges(labels, n_regions)
    edges = xp.stack([xp.concatenate([one, other]), xp.concatenate([other, one])])
    order = (edges[0] * n_regions + edges[1]).argsort()
    return take(edges, order, axis=1), xp.concatenate([lengths, lengths]).take(order)
