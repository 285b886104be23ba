"""Describe the fine regions of an image in the same terms, whichever model has segmented it.

R is the number of regions, and E the number of pairs of adjacent regions.
"""

import math
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from PIL import Image
from scipy.sparse import csr_array
from scipy.sparse.csgraph import dijkstra
from skimage.color import rgb2lab

from lib.apps.on_regions import sample_context
from lib.checkpoints.weights import read_checkpoint
from lib.networks.detector import ContourNetwork
from lib.pipeline.merging.merge_tree import merge_graph
from lib.pipeline.regions.adjacency import BOUNDARY_OFFSET
from lib.pipeline.regions.connectivity import OUTSIDE, look_up
from lib.pipeline.regions.region_graph import RegionGraph, sum_regions
from lib.runtime.defaults import SHIPPED_WEIGHTS
from lib.runtime.device import network_inference

LEVELS = (768, 384, 192, 96, 48, 24, 12, 6, 3)  # numbers of superpixels at which the hierarchy is cut
# An embedding comes from a fusion network with or without flow, or from the features of extra channels.
EMBEDDING_KINDS = ("motion", "learned", "channels")

_CONTEXT_SIDE = 224  # The detector takes every image at the area of this square, in pixels.
_CONTEXT_STRIDES = (4, 8, 16)
_MIDDLE_GRAY = 50  # lightness in CIELAB


class ClickRegions(NamedTuple):
    """The fine regions of an image. Lengths are fractions of `side`, so they apply at any resolution."""

    leaves: np.ndarray  # (H, W): the region of each pixel; -1 outside the mask
    sizes: np.ndarray  # (R,), in pixels
    centers: np.ndarray  # (R, 2): mean row and column
    colors: np.ndarray  # (R, 3): CIELAB, scaled so that the lightness runs from -1 to 1
    at_border: np.ndarray  # (R,), bool: touches the border of the image or of its mask
    context: np.ndarray  # (R, 448), float16: ResNet features of the boundary detector of `fast`
    embedding: np.ndarray  # (R, D): different objects are about 1 apart; 0 if there is none
    embedding_kind: str | None
    edges: np.ndarray  # (2, E), int32
    lengths: np.ndarray  # (E,): of the shared boundary
    strengths: np.ndarray  # (E,): of the boundary map along it
    levels: np.ndarray  # (len(LEVELS), R): the superpixel of each region at each level

    @property
    def side(self) -> float:
        """The square root of the segmented area, in pixels."""
        return math.sqrt(self.sizes.sum())

    def coverage(self, mask: np.ndarray) -> np.ndarray:
        """Return the fraction (R,) of each region that a mask (H, W) covers."""
        return np.bincount(self.leaves[mask], minlength=len(self.sizes)) / self.sizes

    def to_pixels(self, is_member: np.ndarray) -> np.ndarray:
        """Return the mask (H, W) of a set of regions, which is given as booleans (R,)."""
        return look_up(is_member, self.leaves, False)

    def contrasts(self, values: np.ndarray) -> np.ndarray:
        """Return the distance (E,) between the values (R, C) of adjacent regions."""
        first, second = values.take(self.edges, axis=0)
        return np.linalg.norm(first - second, axis=1)

    def to_sparse(self, costs: np.ndarray) -> csr_array:
        """Return the symmetric matrix (R, R) of costs (E,). In `scipy.sparse.csgraph`, a 0 is an edge too."""
        ends = tuple(np.hstack([self.edges, self.edges[::-1]]))
        return csr_array((np.tile(costs, 2), ends), shape=2 * self.sizes.shape, dtype=float)

    def measure_gaps(self, start: int, is_gap: np.ndarray, limit: float = math.inf) -> np.ndarray:
        """Return the least width of gaps (R,) on a path from a region to each one; infinity above a limit."""
        steps = np.maximum(self.contrasts(self.centers), 1 / self.side)
        return dijkstra(self.to_sparse(steps * is_gap[self.edges].mean(axis=0)), indices=start, limit=limit)


def describe_regions(graph: RegionGraph, image_rgb: np.ndarray) -> ClickRegions:
    """Describe the regions of a graph, given its image (H, W, 3), uint8."""
    leaves, n_regions, side = graph.leaves, len(graph.sizes), math.sqrt(graph.sizes.sum())
    maps = np.broadcast_arrays(*np.indices(leaves.shape, sparse=True), *np.moveaxis(image_rgb, 2, 0))
    means = np.column_stack([sum_regions(leaves, each, n_regions) / graph.sizes for each in maps])
    centers, colors = means[:, :2], rgb2lab(means[:, 2:] / 255) / _MIDDLE_GRAY - (1, 0, 0)

    outside = np.pad(leaves == OUTSIDE, 1, constant_values=True)
    border = outside[:-2, 1:-1] | outside[2:, 1:-1] | outside[1:-1, :-2] | outside[1:-1, 2:]
    tree = merge_graph(graph._replace(focus=None))
    counts = np.clip(LEVELS, tree.n_pieces, n_regions)
    embedding, embedding_kind = _find_embedding(graph)
    return ClickRegions(
        leaves=leaves,
        sizes=graph.sizes,
        centers=(centers / side).astype(np.float32),
        colors=colors.astype(np.float32),
        at_border=np.isin(np.arange(n_regions), leaves[border]),
        context=_detect_context(image_rgb, centers),
        embedding=embedding.astype(np.float32),
        embedding_kind=embedding_kind,
        edges=graph.edges.astype(np.int32),
        lengths=(graph.boundaries.lengths / side).astype(np.float32),
        strengths=_find_strengths(graph, colors).astype(np.float32),
        levels=np.array([tree.region_of_leaf(count) for count in counts]),
    )


def _find_embedding(graph: RegionGraph) -> tuple[np.ndarray, str | None]:
    """Return the embedding (R, D) of a graph, and its kind."""
    if graph.embedding is not None and graph.embedding.any():
        return graph.embedding, "motion" if graph.embeds_motion else "learned"
    features = graph.means[:, graph.columns.extra]
    if extent := np.linalg.norm(np.ptp(features, axis=0)):
        return features / extent, "channels"
    return np.zeros((len(features), 1)), None


def _find_strengths(graph: RegionGraph, colors: np.ndarray) -> np.ndarray:
    """Return the strength (E,) of each boundary. Mask constraints count as certain boundaries."""
    first, second = graph.edges
    if graph.boundaries.log_strengths is None:  # Without a detector, black next to white counts as certain.
        strengths = (np.linalg.norm(colors[first] - colors[second], axis=1) / 2).clip(max=1)
    else:
        strengths = (graph.boundary_strengths() - BOUNDARY_OFFSET).clip(min=0)
    if graph.objects is not None:
        strengths = np.maximum(strengths, graph.objects[first] != graph.objects[second])
    return strengths


@network_inference()
def _detect_context(image_rgb: np.ndarray, centers: np.ndarray) -> np.ndarray:
    """Return the features of the detector at points (R, 2), which are given in pixels."""
    shape = np.array(image_rgb.shape[:2])
    height, width = np.ceil(shape * _CONTEXT_SIDE / math.sqrt(shape.prod())).astype(int).tolist()
    small = np.array(Image.fromarray(image_rgb).resize((width, height), Image.Resampling.BILINEAR))
    pyramid = _load_detector().detect(torch.from_numpy(small).movedim(2, 0)[None], 1).pyramid
    points = (centers + 1 / 2) * (height, width) / shape - 1 / 2
    return sample_context(list(zip(pyramid, _CONTEXT_STRIDES, strict=True)), points).half().numpy()


@cache
def _load_detector() -> ContourNetwork:
    """Load the boundary detector of `fast` onto the CPU, without drawing random numbers."""
    with torch.device("meta"):
        model = torch.nn.ModuleDict({"contours": ContourNetwork()})
    model.load_state_dict(read_checkpoint(SHIPPED_WEIGHTS["fast"])["weights"], strict=False, assign=True)
    return model["contours"].eval().to(dtype=torch.float32, memory_format=torch.channels_last)
