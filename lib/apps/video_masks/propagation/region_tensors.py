"""The regions of a frame, and their links to an adjacent frame, as the `Propagator` takes them.

Both are oriented along a sweep, which runs forward or backward in time. R is the number of regions, and
lengths are in pixels of the working resolution.
"""

import math
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import Tensor

from lib.apps.video_masks.regions import FrameRegions
from lib.video.tracks import count_overlaps

_COLOR_WEIGHT = 0.1  # Different objects are then about 1 apart, as in the embedding.


class Regions(NamedTuple):
    """The regions of a frame, on the CPU."""

    sizes: Tensor  # (R,), pixels
    centers: Tensor  # (R, 2)
    color: Tensor  # (R, 3)
    embedding: Tensor  # (R, D): output of the fusion network; D is 0 for a model without one
    context: Tensor  # (R, K): see `FrameRegions`
    incoming: Tensor  # (R, 2): displacement since the previous frame of the sweep
    outgoing: Tensor  # (R, 2): displacement until the next one
    edges: Tensor  # (2, E), int64: pairs of adjacent regions
    boundaries: Tensor  # (E, 2): logarithms of the length of each boundary, in `width`, and of its strength
    width: float  # of a typical region; this unit makes models of any resolution alike
    diagonal: float  # of the frame

    @classmethod
    def from_frame(cls, frame: FrameRegions, n_embedding: int) -> Self:
        """Return the regions of a frame for a forward sweep."""
        graph = frame.graph
        width = math.sqrt(np.average(graph.sizes, weights=graph.sizes))
        return cls(
            to_tensor(graph.sizes),
            to_tensor(frame.centers),
            to_tensor(_COLOR_WEIGHT * graph.means[:, graph.columns.color]),
            to_tensor(frame.embedding(n_embedding)),
            to_tensor(frame.context),
            to_tensor(-frame.backward),
            to_tensor(frame.forward),
            torch.from_numpy(graph.edges.astype(np.int64)),
            to_tensor(np.log([graph.boundaries.lengths / width, graph.boundary_strengths()]).T),
            width,
            math.hypot(*graph.leaves.shape),
        )

    def reverse(self) -> Self:
        """Return the regions for a sweep in the other direction."""
        return self._replace(incoming=-self.outgoing, outgoing=-self.incoming)

    def margins(self) -> Tensor:
        """Return the distance of each region from the border, (R,), which the outermost centers mark."""
        centers = self.centers.T.contiguous()
        first, last = centers.aminmax(dim=1, keepdim=True)
        return torch.minimum(centers - first, last - centers).amin(dim=0)


class Links(NamedTuple):
    """The pairs of regions of two adjacent frames that share pixels."""

    pairs: Tensor  # (2, L), int64: a region of this frame, and one of the previous frame of the sweep
    overlaps: Tensor  # (L, 3): pixels that they share along consistent flow, along any flow, and at rest

    @classmethod
    def between(cls, previous: FrameRegions, frame: FrameRegions) -> Self:
        """Return the links of two consecutive frames for a forward sweep."""
        origins, shape = (
            [*frame.trace(previous.graph.leaves), previous.graph.leaves],
            (len(frame), len(previous)),
        )
        counts = [count_overlaps(frame.graph.leaves, each, shape) for each in origins]
        rows, cols = (counts[1] + counts[2]).nonzero()
        overlaps = np.column_stack([each[rows, cols] for each in counts])
        return cls(torch.from_numpy(np.array([rows, cols], np.int64)), to_tensor(overlaps))

    @classmethod
    def to_itself(cls, regions: Regions) -> Self:
        """Return the links of each region of a frame to itself."""
        indices = torch.arange(len(regions.sizes), device=regions.sizes.device)
        return cls(indices.expand(2, -1), regions.sizes[:, None].expand(-1, 3))

    def reverse(self) -> Self:
        """Return the links for a sweep in the other direction."""
        return self._replace(pairs=self.pairs.flip(0))


def to_tensor(values: np.ndarray) -> Tensor:
    """Copy an array to a float32 tensor on the CPU."""
    return torch.from_numpy(np.array(values, np.float32, order="C"))
