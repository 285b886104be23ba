"""The result of differentiable SLIC, which maps values from pixels to superpixels and back."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from lib.cell_grid import CellGrid
from lib.runtime.device import describe_argument, full_precision
from lib.runtime.errors import InputError

_EPSILON = 1e-16  # gives a superpixel without pixels a mean of 0 instead of NaN


@dataclass(frozen=True, eq=False)
class SoftAssignment:
    """Soft assignment of every pixel to its nine candidate superpixels (Q in the paper).

    The methods return floating-point values in their given dtype, and integers in that of the affinity. The
    class is a pytree node, so `DistributedDataParallel` and `torch.export` find its tensors.

    Attributes
    ----------
    grid : CellGrid
        Grid of S cells, one per superpixel, each of which has slots for P pixels.
    affinity : Tensor, shape (B, S, 9, P)
        Differentiable assignment weights. The weights of a pixel sum to 1 over its nine candidates.
        Candidates beyond the border have at most exp(-55). Pixels outside the mask, and empty slots, have 0.
    """

    grid: CellGrid
    affinity: Tensor

    @property
    def n_spixels(self) -> int:
        """The actual number S of superpixels, which is usually a little below the requested one."""
        return self.grid.n_cells

    def labels(self) -> Tensor:
        """Return the most likely superpixels (H in the paper), (B, H, W) int64, and -1 outside the mask."""
        affinity = self.affinity.detach()
        labels = self.grid.best_labels(affinity).masked_fill(affinity.sum(dim=2) == 0, -1)
        return self.grid.to_pixels(labels[..., None]).squeeze(1).long()

    def spixel_means(self, values: Tensor) -> Tensor:
        """Average per-pixel values in each superpixel, weighted by affinity.

        Parameters
        ----------
        values : Tensor, shape (B, K, H, W)
            Values of each pixel. Values outside the mask are ignored and may be NaN.

        Returns
        -------
        Tensor, shape (B, K, S)
            The means, which are differentiable in the values and in the affinity.

        Raises
        ------
        InputError
            If the shape is wrong. If your network has a stride, resize its output to (H, W) first.
        """
        self._check_shape(values, self.grid.image_shape, parameter="values")
        affinity = self.affinity.to(torch.promote_types(self.affinity.dtype, values.dtype))
        cells = self._zero_outside(self.grid.to_cells(values.to(affinity.dtype)))
        with full_precision(values.device):
            sums = affinity @ cells
        weight = affinity.sum(dim=3, keepdim=True)
        totals = self.grid.sum_over_candidates(torch.cat([sums, weight], dim=3))
        means = (totals[..., :-1] / (totals[..., -1:] + _EPSILON)).mT
        return means.to(values.dtype) if values.is_floating_point() else means

    def to_pixels(self, spixel_values: Tensor) -> Tensor:
        """Blend the values of superpixels at each pixel, weighted by affinity.

        Parameters
        ----------
        spixel_values : Tensor, shape (B, K, S)
            Values of each superpixel, such as the result of `spixel_means`. Transpose a result of `pool`.

        Returns
        -------
        Tensor, shape (B, K, H, W)
            Differentiable values of each pixel, and zeros outside the mask.
        """
        self._check_shape(spixel_values, (self.n_spixels,), parameter="spixel_values")
        affinity = self.affinity.to(torch.promote_types(self.affinity.dtype, spixel_values.dtype))
        candidates = self.grid.to_candidates(spixel_values.mT)  # (B, S, 9, K)
        with full_precision(candidates.device):
            cells = affinity.mT @ candidates.to(affinity.dtype)
        pixels = self.grid.to_pixels(self._zero_outside(cells))
        return pixels.to(spixel_values.dtype) if spixel_values.is_floating_point() else pixels

    def reconstruct(self, values: Tensor) -> Tensor:
        """Apply `spixel_means` and then `to_pixels`, which keeps the shape of the values.

        Parameters
        ----------
        values : Tensor, shape (B, K, H, W)
            Values of each pixel, such as a one-hot encoding of the ground truth.
        """
        return self.to_pixels(self.spixel_means(values))

    def to_sparse(self) -> Tensor:
        """Return the affinity as a sparse COO tensor of shape (B, S, H * W), differentiable.

        A column holds the weights of one pixel for its existing candidates and sums to 1.
        """
        grid, batch = self.grid, len(self.affinity)
        exists = (grid.neighbor_idx >= 0)[:, :, None] & grid.is_pixel[:, None]  # (S, 9, P)
        spixel = grid.neighbor_idx[:, :, None].expand_as(exists)[exists]
        pixel = grid.pixel_idx[:, None].expand_as(exists)[exists]
        item = torch.arange(batch, device=pixel.device).repeat_interleave(len(pixel))
        indices = torch.stack([item, spixel.repeat(batch), pixel.repeat(batch)])
        size = (batch, grid.n_cells, math.prod(grid.image_shape))
        values = self.affinity[:, exists].flatten()
        return torch.sparse_coo_tensor(indices, values, size, check_invariants=True)

    def _check_shape(self, values: Tensor, size: tuple[int, ...], *, parameter: str) -> None:
        """Raise an InputError unless `values` is a tensor (B, K, *size). A batch of 1 is broadcast."""
        batch = self.affinity.shape[0]
        if not isinstance(values, Tensor) or values.shape[2:] != size or values.shape[0] not in (batch, 1):
            shape = ", ".join(map(str, (batch, "K", *size)))
            raise InputError(
                f"must be a tensor ({shape}), got {describe_argument(values)}; the assignment has "
                f"{self.n_spixels} superpixels and the features' size {self.grid.image_shape}",
                parameter=parameter,
            )

    def _zero_outside(self, cells: Tensor) -> Tensor:
        """Zero values (B, S, P, K) and their gradients outside the mask, because 0 * NaN would be NaN."""
        return torch.where(self.affinity.detach().sum(dim=2)[..., None] == 0, 0, cells)


def _flatten(assignment: SoftAssignment) -> tuple[list[Tensor], list[list[int]]]:
    """Return the tensors of an assignment, and the shapes of its grid as lists, which survive JSON."""
    grid = assignment.grid
    tensors = [assignment.affinity, grid.slot_idx, grid.pixel_idx, grid.is_pixel, grid.neighbor_idx]
    return tensors, [list(grid.image_shape), list(grid.grid_shape), list(grid.slot_shape)]


def _flatten_with_keys(assignment: SoftAssignment) -> tuple[list[tuple[Any, Tensor]], list[list[int]]]:
    tensors, shapes = _flatten(assignment)
    return [(pytree.SequenceKey(idx), tensor) for idx, tensor in enumerate(tensors)], shapes


def _unflatten(tensors: Iterable[Tensor], shapes: list[Any]) -> SoftAssignment:
    grid = CellGrid.__new__(CellGrid)
    affinity, grid.slot_idx, grid.pixel_idx, grid.is_pixel, grid.neighbor_idx = tensors
    grid.image_shape, grid.grid_shape, grid.slot_shape = map(tuple, shapes)
    grid.n_cells, grid.n_slots = math.prod(grid.grid_shape), math.prod(grid.slot_shape)
    return SoftAssignment(grid, affinity)


pytree.register_pytree_node(
    SoftAssignment,
    _flatten,
    _unflatten,
    serialized_type_name="ssn_superpixels.SoftAssignment",
    flatten_with_keys_fn=_flatten_with_keys,
)
