"""Superpixels of one image, with statistics of each superpixel."""

import copy
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np
import torch
from torch import Tensor

from lib.pipeline.arrays import Array, as_array
from lib.pipeline.merging.hierarchy import Hierarchy
from lib.pipeline.merging.merge_tree import MergeTree
from lib.pipeline.preprocessing.image import Picture, drop_leading_axes
from lib.pipeline.preprocessing.masks import WindowIndex, paste_values
from lib.pipeline.regions.adjacency import measure_boundaries
from lib.pipeline.regions.batch_graph import find_directed_edges
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph, sum_regions
from lib.runtime.device import to_device
from lib.runtime.errors import InputError, need, size_text
from lib.runtime.scalars import to_count
from lib.soft_assignment import SoftAssignment

if TYPE_CHECKING:
    from torch_geometric.data import Data

    from lib.apps.clicks.selector import ObjectSelector

NODE_FEATURES = ("colors", "learned", "pascalvoc_sp")


class SuperpixelGraph(NamedTuple):
    """Superpixels of an image as nodes, joined where they share a boundary; see `Superpixels.to_graph`.

    Attributes
    ----------
    node_features : Tensor, shape (S, F)
        Features of each superpixel.
    positions : Tensor, shape (S, 2), float32
        Mean row and column of each superpixel, in pixels.
    edges : Tensor, shape (2, 2E), int64
        Source and target of each edge, sorted by source, then target. Both directions are included.
    border_lengths : Tensor, shape (2E,), float32
        Number of pixel sides that the superpixels of an edge share.
    """

    node_features: Tensor
    positions: Tensor
    edges: Tensor
    border_lengths: Tensor

    def __repr__(self) -> str:
        n_nodes, n_features = self.node_features.shape
        return f"<SuperpixelGraph: {n_nodes} nodes with {n_features} features, {self.edges.shape[1]} edges>"

    def to_pyg(self) -> "Data":
        """Return a `torch_geometric.data.Data` with `x`, `pos`, `edge_index` and `edge_attr`, (2E, 1).

        Raises an InputError if PyTorch Geometric is not installed.
        """
        hint = "to_pyg needs PyTorch Geometric: pip install torch_geometric; version 2.8 needs torch<2.16"
        return need("torch_geometric.data", hint).Data(
            x=self.node_features,
            pos=self.positions,
            edge_index=self.edges,
            edge_attr=self.border_lengths[:, None],
        )


@dataclass(frozen=True, eq=False)
class Superpixels:
    """Superpixels of one image, as a `Segmenter` returns them.

    Properties are computed on first access. S is the largest label plus 1. Without connectivity, some labels
    may not occur; their rows are NaN.

    Attributes
    ----------
    labels : ndarray, shape (H, W), int32
        Superpixel index of each pixel, starting at 0; -1 outside the mask.
    image_rgb : ndarray, shape (H, W, 3), uint8
        The image. If it has integers of more than 8 bits or a `value_range`, it is scaled as for the model.
    pixel_features : ndarray, shape (C, H, W), float32, optional
        Learned features that do not depend on the position of a pixel, if requested.
    n_base_features : int
        Number of leading `pixel_features` that come from color; the others come from extra channels.
    n_clustered : int
        Number of fine superpixels before region merging. Without merging, the number requested for the grid.
    soft_assignment : SoftAssignment, optional
        Soft assignment of each pixel to its neighboring superpixels, if requested. It comes from the
        clustering, before region merging, and indexes superpixels by grid cell, unlike `labels`.
    hierarchy : Hierarchy, optional
        Superpixel hierarchy that contains `labels` as one level; None if nothing was merged.
    reduced_by : int
        Factor by which the image was downsampled for segmentation.
    within : ndarray, shape (H, W), integer, optional
        Mask constraints: a label map of objects whose boundaries no superpixel crosses.
    """

    labels: np.ndarray
    image_rgb: np.ndarray
    n_clustered: int
    pixel_features: np.ndarray | None = None
    n_base_features: int = 0
    soft_assignment: SoftAssignment | None = None
    hierarchy: Hierarchy | None = None
    reduced_by: int = 1
    within: np.ndarray | None = None

    def __post_init__(self) -> None:
        if np.issubdtype(self.labels.dtype, np.unsignedinteger):  # They cannot hold `OUTSIDE`.
            object.__setattr__(self, "labels", self.labels.astype(np.int32))

    def __repr__(self) -> str:
        features = "" if self.pixel_features is None else f", {len(self.pixel_features)} learned features"
        return f"<Superpixels: {self.n_measured} in {size_text(self.labels.shape)} pixels{features}>"

    @property
    def graph(self) -> RegionGraph | None:
        """Region adjacency graph of the fine superpixels; None if nothing was merged."""
        return None if self.hierarchy is None else self.hierarchy.graph

    @property
    def tree(self) -> MergeTree | None:
        """Merge tree of the superpixel hierarchy; None if nothing was merged."""
        return None if self.hierarchy is None else self.hierarchy.tree

    def at(self, n_spixels: int) -> Self:
        """Return another level of the same superpixel hierarchy.

        Parameters
        ----------
        n_spixels : int
            Exact number of superpixels. If you need several levels, segment the image at the finest one.

        Returns
        -------
        Superpixels
            Each superpixel of a finer level lies within one superpixel of a coarser level.

        Raises
        ------
        InputError
            If nothing was merged, or if `n_spixels` is below the number of connected components of the mask
            or above the number of pixels.
        """
        if self.hierarchy is None:
            raise InputError(
                "levels need a superpixel hierarchy: use `fine_factor` above 1 and connected superpixels"
            )
        return replace(self, labels=self.hierarchy.cut(to_count(n_spixels)))

    def select(
        self, inside: Sequence[tuple[int, int]], outside: Sequence[tuple[int, int]] = ()
    ) -> np.ndarray:
        """Segment an object from positive and negative clicks.

        The two lists do not say how their clicks were interleaved, so the order is guessed. `selector` takes
        the clicks in their true order.

        Parameters
        ----------
        inside, outside : sequence of (row, column)
            Positive and negative clicks, each in click order. Both are points, not labels as in SAM. Place
            each click near the center of the area to add or remove.

        Returns
        -------
        ndarray, shape (H, W), bool
            The mask of the object.

        Raises
        ------
        InputError
            If a point lies outside the image or its mask, or if nothing was merged.
        """
        from lib.apps.clicks.selector import prepare_clicks, select_object

        return select_object(prepare_clicks(self.hierarchy), inside, outside)

    def selector(self, mask: Array | None = None, *, weights: str | Path | None = None) -> "ObjectSelector":
        """Return an `ObjectSelector`, which takes clicks one at a time and can undo them.

        Parameters
        ----------
        mask : ndarray or Tensor, shape (H, W), bool, optional
            An initial mask for the clicks to correct, such as a propagated one. Pixels in the regions that no
            click changes stay as they are.
        weights : str or Path, optional
            A checkpoint from train_clicks.py. Default: the pretrained click network.

        Raises
        ------
        InputError
            If `mask` is not a binary mask of the size of the image, if `weights` is not a click network, or
            if nothing was merged.
        """
        from lib.apps.clicks.selector import create_selector, prepare_clicks

        return create_selector(prepare_clicks(self.hierarchy), mask, weights)

    def overlay(self) -> np.ndarray:
        """Return the image with the superpixel boundaries, (H, W, 3) uint8."""
        from lib.outputs.drawing import draw_boundaries  # the method itself does not depend on outputs

        return draw_boundaries(self.image_rgb, self.labels)

    @cached_property
    def sizes(self) -> np.ndarray:
        """Number of pixels in each superpixel, (S,) int64."""
        return np.bincount(self.labels.ravel() - OUTSIDE)[1:]

    @property
    def n_measured(self) -> int:
        """Number of superpixels that occur."""
        return int(np.count_nonzero(self.sizes))

    @cached_property
    def colors(self) -> np.ndarray:
        """Mean RGB of each superpixel, 0 to 255, (S, 3) float32."""
        return self.mean_of(self.image_rgb)

    @cached_property
    def positions(self) -> np.ndarray:
        """Mean row and column of each superpixel, in pixels, (S, 2) float32."""
        return self.mean_of(np.moveaxis(np.indices(self.labels.shape), 0, -1))

    @cached_property
    def features(self) -> np.ndarray | None:
        """Mean of `pixel_features` in each superpixel, (S, C) float32; None without `pixel_features`."""
        if self.pixel_features is None:
            return None
        return self.mean_of(np.moveaxis(self.pixel_features, 0, -1))

    @cached_property
    def objects(self) -> np.ndarray | None:
        """Object of `within` that each superpixel lies in, (S,) int64; -1 for several, None without it."""
        if self.within is None:
            return None
        labels, within = self.labels[self.labels != OUTSIDE], self.within[self.labels != OUTSIDE]
        objects = np.full(len(self.sizes), -1)
        objects[labels] = within  # the object of one pixel of each superpixel
        objects[labels[objects[labels] != within]] = -1
        return objects

    @property
    def edges(self) -> np.ndarray:
        """Pairs of adjacent superpixels, (E, 2) int32, sorted; the smaller label comes first.

        Two superpixels are adjacent if a pixel of one is a 4-neighbor of a pixel of the other.
        """
        return self._boundaries[0]

    @property
    def border_lengths(self) -> np.ndarray:
        """Number of pixel sides that each pair of `edges` shares, (E,) int64."""
        return self._boundaries[1]

    def to_graph(self, node_features: str | Array = "colors") -> SuperpixelGraph:
        """Return the region adjacency graph as tensors; node s is superpixel s.

        Parameters
        ----------
        node_features : {"colors", "learned", "pascalvoc_sp"}, or Tensor or ndarray of shape (S, F)
            "colors": mean RGB, 0 to 255, (S, 3). "learned": `features`, (S, C). "pascalvoc_sp": mean,
            standard deviation, maximum and minimum of RGB in [0, 1], then the mean row and column, (S, 14),
            as in the Long Range Graph Benchmark. The row of a label that does not occur is NaN, and no edge
            leads to it. A tensor, such as the result of `pool`, keeps its dtype and its gradients.

        Returns
        -------
        SuperpixelGraph
            The graph is on the device of `node_features` if that is a tensor, and on the CPU otherwise.

        Raises
        ------
        InputError
            If `node_features` has another name or shape, or is "learned" without `pixel_features`.
        """
        values = self._check_node_features(node_features)
        edges, lengths = find_directed_edges(self.labels, len(self.sizes))
        arrays = self.positions.copy(), edges, lengths.astype(np.float32)
        return SuperpixelGraph(values, *(to_device(each, values.device) for each in arrays))

    def _check_node_features(self, node_features: str | Array) -> Tensor:
        """Return the argument of `to_graph` as a tensor (S, F)."""
        values = self._named_features(node_features) if isinstance(node_features, str) else node_features
        if not isinstance(values, Tensor):
            values = torch.from_numpy(np.array(values, dtype=np.float32))
        if values.ndim == 3 and len(values) == 1:  # `pool` of a batch of one image
            values = values[0]
        if values.ndim != 2 or len(values) != len(self.sizes):
            text = f"must have one row per superpixel, ({len(self.sizes)}, F), got {tuple(values.shape)}"
            raise InputError(text, parameter="node_features")
        return values

    def _named_features(self, name: str) -> np.ndarray:
        """Return the node features (S, F) of a name in `NODE_FEATURES`."""
        if name == "colors":
            return self.colors
        if name == "pascalvoc_sp":
            return self._pascalvoc_sp_features()
        if name != "learned":
            text = f"must be one of {', '.join(NODE_FEATURES)}, or a tensor, got {name!r}"
            raise InputError(text, parameter="node_features")
        if self.features is None:
            raise InputError("learned features were not computed; segment the image with with_features=True")
        return self.features

    def _pascalvoc_sp_features(self) -> np.ndarray:
        """Return the 14 node features of PascalVOC-SP and COCO-SP of the Long Range Graph Benchmark [1]_.

        They are mean, standard deviation, maximum and minimum of red, green and blue in [0, 1], then the mean
        row and column in pixels, (S, 14) float32, in the order and scales of the benchmark's scripts.

        .. [1] Dwivedi et al., "Long Range Graph Benchmark", NeurIPS 2022 Datasets and Benchmarks.
        """
        colors, is_inside = self.image_rgb / 255, self.labels != OUTSIDE
        highest, lowest = np.full((2, len(self.sizes), 3), np.nan)
        np.fmax.at(highest, self.labels[is_inside], colors[is_inside])  # a value replaces NaN
        np.fmin.at(lowest, self.labels[is_inside], colors[is_inside])
        parts = [self.mean_of(colors), self.std_of(colors), highest, lowest, self.positions]
        return np.concatenate(parts, axis=1, dtype=np.float32)

    def to_pyg(self, node_features: str | Array = "colors") -> "Data":
        """Return the region adjacency graph for PyTorch Geometric; see `SuperpixelGraph.to_pyg`.

        With "pascalvoc_sp", `edge_attr` (2E, 2) is as in the benchmark: the mean Sobel response along the
        boundary, and its length in pixels, including diagonal neighbors. The benchmark considers only two
        neighbors per pixel, and so misses about 1 % of the boundaries, mostly single pixels. These get zeros.

        Parameters
        ----------
        node_features : str, or Tensor or ndarray of shape (S, F)
            Features `x` of the nodes, as in `to_graph`.
        """
        data = self.to_graph(node_features).to_pyg()
        if isinstance(node_features, str) and node_features == "pascalvoc_sp":
            data.edge_attr = torch.zeros(data.num_edges, 2, dtype=torch.float32, device="cpu")
            if data.num_edges:
                from skimage.color import rgb2gray
                from skimage.filters import sobel
                from skimage.graph import rag_boundary  # imports networkx

                sobel_graph = rag_boundary(self.labels - OUTSIDE, sobel(rgb2gray(self.image_rgb)))
                for row, (source, target) in zip(data.edge_attr, data.edge_index.T.tolist(), strict=True):
                    boundary = sobel_graph.get_edge_data(source - OUTSIDE, target - OUTSIDE)
                    if boundary:
                        row[:] = torch.tensor([boundary["weight"], boundary["count"]], device="cpu")
        return data

    def mean_of(self, values: Array) -> np.ndarray:
        """Average per-pixel values in each superpixel.

        Parameters
        ----------
        values : ndarray or Tensor, shape (H, W), (H, W, K) or (K, H, W)
            Numbers or bools. NaN, infinite and masked values are skipped; `valid_share_of` returns the
            fraction that is left. A tensor that requires gradients gives a warning; use `pool` to keep them.

        Returns
        -------
        ndarray, shape (S,) or (S, K), float32
            The mean, or NaN for a superpixel without a valid value.

        Raises
        ------
        InputError
            If `values` have another height or width than the image.
        """
        _warn_of_lost_gradients(values)
        return self._means(*self._find_valid(values)).astype(np.float32)

    def std_of(self, values: Array) -> np.ndarray:
        """Compute the standard deviation of per-pixel values in each superpixel.

        Parameters
        ----------
        values : ndarray or Tensor, shape (H, W), (H, W, K) or (K, H, W)
            Numbers or bools, as in `mean_of`.

        Returns
        -------
        ndarray, shape (S,) or (S, K), float32
            The root of the mean squared deviation of the values that `mean_of` averages.
        """
        _warn_of_lost_gradients(values)
        values, is_valid = self._find_valid(values)
        means = self._means(values, is_valid)
        with np.errstate(invalid="ignore", over="ignore"):  # `_means` skips the invalid values.
            squares = np.square(values - means.take(self.labels, axis=0)) if len(means) else is_valid
        return np.sqrt(self._means(squares, is_valid)).astype(np.float32)

    def valid_share_of(self, values: Array) -> np.ndarray:
        """Compute the fraction of each superpixel's pixels that `mean_of` uses.

        Parameters
        ----------
        values : ndarray or Tensor, shape (H, W), (H, W, K) or (K, H, W)
            Numbers or bools, as in `mean_of`.

        Returns
        -------
        ndarray, shape (S,) or (S, K), float32
            The fraction of values that are finite and not masked.
        """
        return self.mean_of(self._find_valid(values)[1])

    def _find_valid(self, values: Array) -> tuple[np.ndarray, np.ndarray]:
        """Return plain values (H, W[, K]), and where they are finite, unmasked and inside a superpixel."""
        array = drop_leading_axes(as_array(values), 3)
        if array.shape[1:] == self.labels.shape != array.shape[:2]:
            array = np.moveaxis(array, 0, -1)
        if array.shape[:2] != self.labels.shape or array.ndim > 3:
            expected = f"(H, W), (H, W, K) or (K, H, W) of an image {self.labels.shape}"
            raise InputError(f"values must be {expected}, got {array.shape}; for a smaller map, use `pool`")
        is_valid = np.isfinite(np.ma.getdata(array)) & ~np.ma.getmaskarray(array)
        is_valid[self.labels == OUTSIDE] = False
        return np.ma.getdata(array), is_valid

    def _means(self, values: np.ndarray, is_valid: np.ndarray) -> np.ndarray:
        """Average the valid entries of values (H, W[, K]) in each superpixel, (S[, K]) float64."""
        add_up = partial(sum_regions, self.labels, n_regions=len(self.sizes))
        with np.errstate(invalid="ignore"):  # labels that do not occur, or without a valid value
            if is_valid.all():  # This takes less than half the time.
                return (add_up(values).T / self.sizes).T
            return add_up(np.where(is_valid, values, 0)) / add_up(is_valid)

    @cached_property
    def _boundaries(self) -> tuple[np.ndarray, np.ndarray]:
        """Return `edges` and `border_lengths`."""
        return measure_boundaries(self.labels)


def paste_window(part: Superpixels, window: WindowIndex | None, whole: Picture) -> Superpixels:
    """Return the superpixels of `whole.crop(window)` at the size of the whole image."""
    if window is None:
        return part
    paste = partial(paste_values, window=window, shape=whole.shape)
    result = replace(part, labels=paste(part.labels, OUTSIDE), image_rgb=whole.original_rgb)
    if part.hierarchy is not None:
        graph = part.hierarchy.graph._replace(leaves=paste(part.hierarchy.graph.leaves, OUTSIDE))
        hierarchy = Hierarchy(whole.rgb, graph, _merge_cost=part.hierarchy._merge_cost)
        result = replace(result, hierarchy=hierarchy)
    if part.pixel_features is not None:
        result = replace(result, pixel_features=paste(part.pixel_features, 0))
    if part.soft_assignment is not None:
        result = replace(result, soft_assignment=_paste_assignment(part.soft_assignment, window, whole))
    if part.within is not None and whole.within is not None:
        result = replace(result, within=paste(part.within, whole.within))
    return result


def _paste_assignment(part: SoftAssignment, window: WindowIndex, whole: Picture) -> SoftAssignment:
    """Return an assignment whose cells hold the pixels of the whole image, instead of those of a window."""
    grid, slots = copy.copy(part.grid), part.grid.slot_idx.view(part.grid.image_shape)
    # All other pixels share the slot of a pixel outside the mask, which has no affinity.
    outside = int(slots.flatten()[np.argmin(np.asarray(whole.mask)[window])])
    grid.slot_idx = paste_values(slots, outside, window=window, shape=whole.shape).flatten()
    pixels = to_device(np.ravel_multi_index(window, whole.shape).ravel(), slots.device)
    grid.pixel_idx, grid.image_shape = pixels[grid.pixel_idx], whole.shape
    return replace(part, grid=grid)


def _warn_of_lost_gradients(values: Array) -> None:
    """Warn the caller of a statistic that its NumPy result is detached from the graph of `values`."""
    if isinstance(values, Tensor) and values.requires_grad and torch.is_grad_enabled():
        warnings.warn(
            "the result is a NumPy array without gradients; use pool(features, regions.labels) to keep them, "
            "or detach the values to silence this warning",
            stacklevel=3,
        )
