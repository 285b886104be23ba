"""The grid of cells on which SLIC starts, and the nine candidate superpixels of each cell."""

import math
from operator import index

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.hyperparameters import MIN_SIZE_SHARE
from lib.runtime.device import to_device
from lib.runtime.errors import InputError
from lib.runtime.scalars import to_count


def check_n_spixels(
    n_spixels: int, n_pixels: int, image_name: str = "the image", *, parameter: str = "n_spixels"
) -> None:
    """Raise an InputError if a requested number of superpixels is below 1 or above the number of pixels."""
    if n_spixels < 1:
        raise InputError(f"{n_spixels} is below 1", parameter=parameter)
    if n_spixels > n_pixels:
        raise InputError(f"{n_spixels} is above the {n_pixels} pixels of {image_name}", parameter=parameter)


def compute_grid_shape(height: int, width: int, n_spixels: int) -> tuple[int, int]:
    """Compute the number of rows and columns of the superpixel grid, each at least 1."""
    # `torch.compile` may trace sizes as symbols, but the grid needs concrete integers.
    height, width, n_spixels = index(height), index(width), to_count(n_spixels)
    check_n_spixels(n_spixels, height * width)
    # floor(sqrt(q)) = isqrt(floor(q)) is exact; a floating-point root could be rounded to the wrong integer.
    n_rows = max(1, math.isqrt(n_spixels * height // width))
    n_cols = max(1, math.isqrt(n_spixels * width // height))
    return n_rows, n_cols


def fit_grid_to_mask(mask: np.ndarray, n_spixels: int) -> int:
    """Compute the number of superpixels to request for a whole image, to get about `n_spixels` in a mask.

    The grid for that number has at most `n_spixels` cells whose part of the mask (H, W) is large enough to
    stay a superpixel. Scaling by area alone would give thin masks several times too many: they touch more
    cells than they fill. `n_spixels` is at most the number of pixels in the mask.
    """
    low, high = n_spixels, max(n_spixels, math.ceil(n_spixels * mask.size / np.count_nonzero(mask)))
    while low < high:
        middle = (low + high + 1) // 2
        if _count_cells(mask, middle) <= n_spixels:
            low = middle
        else:
            high = middle - 1
    return low


def _count_cells(mask: np.ndarray, n_on_grid: int) -> int:
    """Count the grid cells whose part of a mask is too large for connectivity to merge."""
    height, width = mask.shape
    n_rows, n_cols = compute_grid_shape(height, width, n_on_grid)
    # First row and column of each cell, as in `CellGrid`.
    rows = -(-np.arange(n_rows) * height // n_rows)
    cols = -(-np.arange(n_cols) * width // n_cols)
    row_sums = np.add.reduceat(mask, rows, axis=0, dtype=np.int32)
    n_pixels = np.add.reduceat(row_sums, cols, axis=1)
    return int(np.count_nonzero(n_pixels >= MIN_SIZE_SHARE * mask.size / n_on_grid))


class CellGrid:
    """Layout of an image's pixels in S = n_rows * n_cols cells of at most P pixels.

    Pixel (y, x) lies in cell (floor(y * n_rows / H), floor(x * n_cols / W)). Cells are numbered row by row,
    like pixels. Each cell has P slots; those that its pixels don't need stay empty.

    Candidates beyond the image border do not exist. In the published PyTorch code, column -1 instead wraps
    around to the end of the previous row.

    Attributes
    ----------
    image_shape, grid_shape : tuple of int
        (H, W) in pixels, (n_rows, n_cols) in cells.
    slot_shape : tuple of int
        (rows, columns) of the slots in a cell; their product is P.
    neighbor_idx : Tensor, shape (S, 9), int64
        The 3x3 candidate superpixels of each cell, row by row; -1 beyond the border.
    slot_idx : Tensor, shape (H * W,), int64
        Slot of each pixel, counted through all cells.
    pixel_idx, is_pixel : Tensor, shape (S, P), int64 and bool
        Index of the pixel in each slot; empty slots hold another pixel of the cell again.
    """

    def __init__(self, height: int, width: int, n_spixels: int, device: torch.device | str = "cpu") -> None:
        self.image_shape = height, width
        self.grid_shape = n_rows, n_cols = compute_grid_shape(height, width, n_spixels)
        self.n_cells = n_rows * n_cols
        # The indices are computed on the CPU: on a GPU, they would be 40 small operations.
        rows, is_row, cell_row, slot_row = _split_axis(height, n_rows)
        cols, is_col, cell_col, slot_col = _split_axis(width, n_cols)
        self.slot_shape = n_slot_rows, n_slot_cols = rows.shape[1], cols.shape[1]
        self.n_slots = n_slot_rows * n_slot_cols  # P
        # (n_rows, n_cols, rows of a cell, columns of a cell)
        pixel_idx = width * rows[:, None, :, None] + cols[:, None]
        is_pixel = is_row[:, None, :, None] & is_col[:, None]
        first_slot = cell_row * n_cols * self.n_slots + slot_row * n_slot_cols  # of each row of the image
        slot_idx = first_slot[:, None] + cell_col * self.n_slots + slot_col
        cells = torch.arange(self.n_cells, device="cpu").view(n_rows, n_cols)
        neighbor_idx = F.pad(cells, (1, 1, 1, 1), value=-1).unfold(0, 3, 1).unfold(1, 3, 1)
        self.slot_idx = to_device(slot_idx.flatten(), device)
        self.pixel_idx = to_device(pixel_idx.reshape(self.n_cells, -1), device)
        self.is_pixel = to_device(is_pixel.reshape(self.n_cells, -1), device)
        self.neighbor_idx = to_device(neighbor_idx.reshape(-1, 9), device)

    def to_cells(
        self, pixels: Tensor, cells: slice = slice(None), slots: Tensor | slice = slice(None)
    ) -> Tensor:
        """Group pixels by cell: (B, C, H, W) to (B, n_cells, P, C). Empty slots hold arbitrary values."""
        if pixels.shape[2:] != self.image_shape:
            found = tuple(pixels.shape)
            raise ValueError(f"values and masks must have the features' size {self.image_shape}, got {found}")
        idx = self.pixel_idx[cells, slots]
        return pixels.flatten(2).mT.index_select(1, idx.flatten()).unflatten(1, idx.shape)

    def to_pixels(self, cells: Tensor) -> Tensor:
        """Undo `to_cells`: (B, S, P, C) to (B, C, H, W); empty slots are ignored."""
        return cells.flatten(1, 2).index_select(1, self.slot_idx).mT.unflatten(2, self.image_shape)

    def to_candidates(self, spixels: Tensor) -> Tensor:
        """Gather the values of each cell's candidates: (B, S, C) to (B, S, 9, C), zero beyond the border."""
        grid = F.pad(spixels.unflatten(1, self.grid_shape), (0, 0, 1, 1, 1, 1))
        windows = grid.unfold(1, 3, 1).unfold(2, 3, 1)  # (B, n_rows, n_cols, C, 3, 3)
        return windows.movedim(3, -1).reshape(spixels.shape[0], self.n_cells, 9, -1)

    def sum_over_candidates(self, partial_sums: Tensor) -> Tensor:
        """Sum the contributions of all cells to each superpixel: (B, S, 9, C) to (B, S, C)."""
        n_rows, n_cols = self.grid_shape
        # Adding into slices of one tensor instead would take `torch.compile` many minutes.
        padded = F.pad(partial_sums.flatten(2).unflatten(1, self.grid_shape), (0, 0, 1, 1, 1, 1))
        totals = partial_sums.new_zeros(())
        for number, partial_sum in enumerate(padded.chunk(9, dim=3)):
            top, left = divmod(8 - number, 3)
            totals = totals + partial_sum[:, top : top + n_rows, left : left + n_cols]
        return totals.flatten(1, 2)

    def best_labels(self, scores: Tensor, cells: slice = slice(None)) -> Tensor:
        """Return the candidate with the highest score: (B, n_cells, 9, P) to (B, n_cells, P), int32."""
        # On a CPU, pooling is five times faster than `max` over an axis that is not the last.
        _, choice = F.max_pool2d(scores.flatten(0, 1)[:, None].movedim(3, 1), (1, 9), return_indices=True)
        candidates = self.neighbor_idx[cells].to(torch.int32).expand(scores.shape[0], -1, -1)
        return candidates.gather(2, choice.reshape(*scores.shape[:2], -1))

    def initial_means(self, pixels: Tensor, mask: Tensor | None, step: int, n_chunk_bytes: float) -> Tensor:
        """Average every `step`-th row and column around each cell: (B, C, H, W) to (B, S, C).

        Only pixels in the mask (B, H, W) count, and a cell without any gets zero. The windows are those of
        `F.adaptive_avg_pool2d`, which rejects uneven windows on MPS and has no deterministic CUDA gradient.
        """
        (height, width), (n_rows, n_cols) = self.image_shape, self.grid_shape
        rows, is_row = _pooling_windows(height, n_rows, step, pixels.device)
        cols, is_col = _pooling_windows(width, n_cols, step, pixels.device)
        pixel_idx = (width * rows[:, None, :, None] + cols[:, None]).reshape(self.n_cells, -1)
        is_counted = (is_row[:, None, :, None] & is_col[:, None]).reshape(1, self.n_cells, -1)
        if mask is not None:
            is_counted = is_counted & mask.flatten(1)[:, pixel_idx]
        values, sums = pixels.flatten(2).mT.contiguous(), []
        n_pixel_bytes = pixels.shape[0] * pixels.shape[1] * pixels.element_size()
        for chunk in self.split(n_chunk_bytes, pixel_idx.shape[1] * n_pixel_bytes):
            idx = pixel_idx[chunk]
            windows = values.index_select(1, idx.flatten()).unflatten(1, idx.shape)
            windows = windows.masked_fill_(~is_counted[:, chunk, :, None], 0).movedim(3, 1)
            sums.append(F.avg_pool2d(windows, (1, idx.shape[1]), divisor_override=1).squeeze(3).mT)
        # The sums and divisions round like PyTorch's CPU pooling, so pretrained models keep every label.
        # Its vectorized path divides groups of 8 channels by the area, and its scalar path by each side.
        heights = is_row.sum(dim=1).repeat_interleave(n_cols)[:, None]
        widths = is_col.sum(dim=1).repeat(n_rows)[:, None]
        n_vectorized = 0 if height % step else pixels.shape[1] // 8 * 8
        vectors, rest = torch.cat(sums, dim=1).tensor_split([n_vectorized], dim=2)
        means = torch.cat([vectors / (heights * widths), rest / heights / widths], dim=2)
        if mask is None:
            return means
        n_counted = is_counted.sum(dim=2, keepdim=True).clamp(min=1).to(means.dtype)
        return means / (n_counted / heights / widths)

    def split(self, n_chunk_bytes: float, n_cell_bytes: int) -> list[slice]:
        """Split the cells into chunks of at most `n_chunk_bytes`, but at least one cell each."""
        if n_chunk_bytes == math.inf:  # The division would fix the batch size of an exported network.
            return [slice(None)]
        size = max(1, int(n_chunk_bytes / n_cell_bytes))
        return [slice(first, first + size) for first in range(0, self.n_cells, size)]


def _pooling_windows(length: int, n_cells: int, step: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the coordinates in each window of adaptive pooling, padded to one size, and which are real."""
    n_sampled = -(-index(length) // step)
    edges = torch.arange(n_cells + 1, device="cpu")[:, None] * n_sampled
    size = -(-(n_sampled + n_cells - math.gcd(n_sampled, n_cells)) // n_cells)  # of the largest window
    idx, end = edges[:-1] // n_cells + torch.arange(size, device="cpu"), -(-edges[1:] // n_cells)
    return to_device(step * torch.minimum(idx, end - 1), device), to_device(idx < end, device)


def _split_axis(length: int, n_cells: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the coordinate in each slot of each cell, and if it lies in the cell, both (n_cells, n_slots).

    Slots beyond the end of a cell hold its last coordinate. The cell and the slot of each coordinate follow.
    """
    first = -(-torch.arange(n_cells + 1, device="cpu") * length // n_cells)
    slots, end = first[:-1, None] + torch.arange(-(-length // n_cells), device="cpu"), first[1:, None]
    coordinates = torch.arange(length, device="cpu")
    cells = coordinates * n_cells // length
    return torch.minimum(slots, end - 1), slots < end, cells, coordinates - first[cells]
