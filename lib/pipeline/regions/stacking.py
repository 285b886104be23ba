"""Stack the maps of a batch vertically, so that the graph stages treat it as one image in several parts."""

import math
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.regions.region_graph import RegionGraph


class Stack(NamedTuple):
    """Layout of images with empty rows between them. The maps of a single image stay as they are."""

    n_images: int
    height: int  # of each image
    sample_step: int = 1

    @property
    def period(self) -> int:
        """Rows from one image to the next. All images start at rows that are sampled."""
        return math.ceil((self.height + 1) / self.sample_step) * self.sample_step

    def rows(self, idx: int) -> slice:
        """Return the rows of an image."""
        return slice(idx * self.period, idx * self.period + self.height)

    def join(self, maps: Sequence[Any], fill: int = 0) -> Any:
        """Stack arrays (H, W, ...), or tensors (1, C, H, W). Maps that are None give None."""
        first, n_rows = maps[0], self.period - self.height
        if self.n_images == 1 or first is None:
            return first
        if isinstance(first, Tensor):
            gap = first.new_full((1, n_rows, first.shape[3], first.shape[1]), fill)
            return torch.cat([part for each in maps for part in (each.movedim(1, -1), gap)], 1).movedim(-1, 1)
        gap = np.full((n_rows, *first.shape[1:]), fill, first.dtype)
        return np.concatenate([part for each in maps for part in (each, gap)])

    def find_parts(self, leaves: np.ndarray) -> np.ndarray | None:
        """Return the image of each region, given that the regions are numbered by their first pixel."""
        if self.n_images == 1:
            return None
        return np.arange(self.n_images).repeat(np.diff(leaves[:: self.period, 0], append=leaves.max() + 1))

    def split(self, graph: RegionGraph) -> Iterator[tuple[slice, RegionGraph]]:
        """Yield the indices of the regions of each image, and its own graph without the pixel features."""
        graph = graph._replace(features=None)
        if graph.parts is None:
            yield slice(0, None), graph
            return
        starts = np.searchsorted(graph.parts, np.arange(self.n_images + 1)).tolist()
        first_edges = np.searchsorted(graph.edges[0], starts).tolist()
        for idx in range(self.n_images):
            rows = self.rows(idx)
            regions, edges = slice(*starts[idx : idx + 2]), slice(*first_edges[idx : idx + 2])
            own = graph._replace(
                leaves=graph.leaves[rows] - regions.start,
                sizes=graph.sizes[regions],
                means=graph.means[regions],
                edges=graph.edges[:, edges] - regions.start,
                boundaries=graph.boundaries.apply(itemgetter(edges)),
                embedding=None if graph.embedding is None else graph.embedding[regions],
                contours=None if graph.contours is None else graph.contours[rows],
                extra_contours=None if graph.extra_contours is None else graph.extra_contours[rows],
                parts=None,
            )
            yield regions, own
