"""Differentiable pooling of feature maps over superpixels, and its inverse.

A feature map may have a lower resolution than the label map. Each of its cells then stands for the pixels
that nearest-neighbor upsampling would copy it to. Instead of upsampling all channels, the functions list
which cells overlap which superpixels, and by how many pixels. Most cells overlap only one.
"""

import math
import operator
from typing import Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.pipeline.arrays import Array, order_by
from lib.pipeline.regions.layouts import check_channels_first
from lib.runtime.device import describe_argument, is_discrete_gpu, to_device
from lib.runtime.errors import InputError

_NO_CLASS = -100  # The classification losses of PyTorch ignore this target by default.
_IGNORED = -1  # index of the row that takes what ignored pixels contribute


def pool(
    features: Tensor,
    labels: Array,
    n_spixels: int | None = None,
    *,
    reduce: Literal["mean", "max", "majority"] = "mean",
    ignore_index: int | None = None,
) -> Tensor:
    """Pool a feature map over superpixels.

    The result equals that of upsampling `features` to the size of `labels` with
    ``F.interpolate(mode="nearest")``, and reducing the pixels of each superpixel. So a superpixel that is
    smaller than a feature cell gets the features of the cells that it overlaps.

    Parameters
    ----------
    features : Tensor, shape (B, C, h, w) or (C, h, w)
        Feature map of the whole image, at the resolution of `labels` or at any lower one. With `reduce`
        "majority", it is a map of integer classes, (B, h, w) or (h, w).
    labels : Tensor or ndarray, shape (B, H, W) or (H, W), integer
        Superpixel of each pixel, from 0. Pixels with a negative label are ignored.
    n_spixels : int, optional
        Number N of rows in the result. Default: the largest label plus 1. Pass it under `torch.compile`,
        and to save a wait for a GPU.
    reduce : {"mean", "max", "majority"}
        Reduction over the pixels of a superpixel. "majority" gives the most frequent class, and the lowest
        one in a tie.
    ignore_index : int, optional
        With `reduce` "majority", pixels of this class do not vote. A superpixel without any other pixel gets
        this class, and so does a label that does not occur. Pass the same value to your loss.

    Returns
    -------
    Tensor, shape (B, N, C) or (N, C)
        Features of each superpixel, and zeros for a label that does not occur. They are differentiable in
        `features`, and have the same device and dtype. Integer features give float32. Majority classes have
        the shape (B, N) or (N,) and the dtype int64. Without `ignore_index`, a label that does not occur gets
        the class -100, which `cross_entropy` ignores.

    Raises
    ------
    InputError
        If the shapes do not match, if they show that `features` are channels-last or tokens, or if a label
        is not below `n_spixels`.

    Examples
    --------
    >>> labels = torch.tensor([[[0, 0, 0, 1], [0, -1, 1, 1]]])
    >>> pool(torch.tensor([[[[4.0, 8.0]]]]), labels)
    tensor([[[5.],
             [8.]]])
    >>> pool(torch.tensor([[[3, 3, 7, 7], [3, 3, 7, 3]]]), labels, reduce="majority")
    tensor([[3, 7]])
    """
    if reduce not in ("mean", "max", "majority"):
        raise InputError(f"must be 'mean', 'max' or 'majority', got {reduce!r}", parameter="reduce")
    labels = accept_labels(labels)
    n_spixels = count_spixels(labels, n_spixels)
    if ignore_index is not None:
        if reduce != "majority":
            raise InputError(
                "needs reduce='majority'; to ignore pixels, set their labels to -1", parameter="ignore_index"
            )
        ignore_index = _as_integer(ignore_index, parameter="ignore_index")
    if reduce == "majority":
        return _pool_classes(features, labels, n_spixels, ignore_index)
    if not isinstance(features, Tensor) or features.ndim not in (3, 4):
        text = "must be a tensor with a channel axis, (B, C, h, w) or (C, h, w), got"
        advice = "for a class map, pass reduce='majority'"
        raise InputError(f"{text} {describe_argument(features)}; {advice}", parameter="features")
    check_channels_first(features.shape, labels.shape)
    if features.ndim == 3:
        return _pool_features(features[None], labels, n_spixels, reduce)[0]
    return _pool_features(features, labels, n_spixels, reduce)


def unpool(values: Tensor, labels: Array, size: tuple[int, int] | None = None) -> Tensor:
    """Copy the values of superpixels to their pixels.

    Parameters
    ----------
    values : Tensor, shape (B, N, C) or (N, C), or (B, N) or (N,)
        Values of each superpixel, such as the result of `pool` or class scores. Values without a channel
        axis, such as predicted classes, need `labels` of shape (B, H, W) or (H, W), respectively. With a
        batch of labels, the nodes of `batch_graph`, (B * N, C) or (B * N,), are accepted too.
    labels : Tensor or ndarray, shape (B, H, W) or (H, W), integer
        Superpixel of each pixel, from 0. Pixels with a negative label are ignored.
    size : pair of int, optional
        Height and width of the result, if it is to be smaller than `labels`, for example those of a feature
        map. Each cell then gets the mean of its pixels, or the majority class for integers without a channel
        axis.

    Returns
    -------
    Tensor, shape (B, C, H, W) or (C, H, W), or (B, H, W) or (H, W)
        Values of each pixel, and zeros where the label is negative. They are differentiable in `values`, and
        have the same device and dtype. The means of integers are float32.

    Raises
    ------
    InputError
        If the shapes do not match, or if a label is not below N.

    Examples
    --------
    >>> labels = torch.tensor([[[0, 0, 0, 1], [0, -1, 1, 1]]])
    >>> unpool(torch.tensor([[[5.0], [8.0]]]), labels)
    tensor([[[[5., 5., 5., 8.],
              [5., 0., 8., 8.]]]])
    """
    if not isinstance(values, Tensor) or values.ndim not in (1, 2, 3):
        text = f"must be a tensor (B, N, C), (N, C), (B, N) or (N,), got {describe_argument(values)}"
        raise InputError(text, parameter="values")
    labels = accept_labels(labels)
    if size is not None:
        if not hasattr(size, "__len__") or len(size) != 2:
            raise InputError(f"must be a pair (height, width), got {size!r}", parameter="size")
        size = _as_integer(size[0], parameter="size"), _as_integer(size[1], parameter="size")
    if values.ndim < 3 and labels.ndim == 2:
        return unpool(values[None], labels[None], size)[0]
    if values.ndim == 1 or (values.ndim == 2 and len(values) != len(labels)):  # the nodes of `batch_graph`
        if len(values) % len(labels):
            text = f"has {len(values)} rows, which is not a multiple of the batch size {len(labels)}"
            raise InputError(text, parameter="values")
        values = values.unflatten(0, (len(labels), -1))
    return (_unpool_scalars if values.ndim == 2 else _unpool_vectors)(values, labels, size)


def _pool_features(features: Tensor, labels: Tensor, n_spixels: int, reduce: str) -> Tensor:
    """Reduce a feature map (B, C, h, w) to (B, N, C)."""
    batch, n_channels, height, width = features.shape
    labels = _match_labels(labels, features, n_spixels, name="features")
    grid = _number_cells(labels, (height, width), parameter="features")
    spixel_idx, cell_idx, areas = _find_overlaps(labels, grid)
    cells = features.movedim(1, -1).reshape(-1, n_channels)  # (B * h * w, C)
    pooled = _reduce_rows(cells, cell_idx, spixel_idx, areas, n_spixels * batch, reduce)
    return pooled.view(n_spixels, batch, n_channels).transpose(0, 1).contiguous()


def _pool_classes(classes: Tensor, labels: Tensor, n_spixels: int, ignore_index: int | None) -> Tensor:
    """Reduce a class map (B, h, w) or (h, w) to the majority classes, (B, N) or (N,)."""
    if not isinstance(classes, Tensor) or classes.ndim not in (2, 3) or classes.is_floating_point():
        text = f"must be a tensor of integer classes, (B, h, w) or (h, w), got {describe_argument(classes)}"
        raise InputError(text, parameter="features")
    if classes.ndim == 2:
        return _pool_classes(classes[None], labels, n_spixels, ignore_index)[0]
    batch, height, width = classes.shape
    labels = _match_labels(labels, classes, n_spixels, name="features")
    # A run of cells with the same class votes as its first cell, so few values are sorted.
    is_first = F.pad(classes[..., 1:] != classes[..., :-1], (1, 0), value=True)
    runs = _number_cells(labels, (height, width), parameter="features").mul_(is_first).cummax(2).values
    spixel_idx, cell_idx, areas = _find_overlaps(labels, runs)
    votes, default = classes.flatten()[cell_idx].long(), _NO_CLASS
    if ignore_index is not None:
        spixel_idx, default = spixel_idx.masked_fill(votes == ignore_index, _IGNORED), ignore_index
    majority = _vote(votes, spixel_idx, areas, n_spixels * batch, default=default)
    return majority.view(n_spixels, batch).T.contiguous()


def _unpool_vectors(values: Tensor, labels: Tensor, size: tuple[int, int] | None) -> Tensor:
    """Copy values (B, N, C) to their pixels or cells, (B, C, H, W)."""
    batch, n_spixels, n_channels = values.shape
    labels = _match_labels(labels, values, n_spixels, name="values")
    if size is None:
        row_idx = (labels.clamp(min=-1) + 1).flatten(1)[:, None].expand(-1, n_channels, -1)
        rows = F.pad(_at_least_float32(values) if values.requires_grad else values, (0, 0, 1, 0))
        pixels = rows.transpose(1, 2).gather(2, row_idx)  # The added row of zeros is that of the label -1.
        return pixels.view(batch, n_channels, *labels.shape[1:]).to(values.dtype)

    height, width = size
    spixel_idx, cell_idx, areas = _find_overlaps(labels, _number_cells(labels, size, parameter="size"))
    spixels = values.transpose(0, 1).reshape(-1, n_channels)  # (N * B, C)
    cells = _reduce_rows(spixels, spixel_idx, cell_idx, areas, batch * height * width, "mean")
    return cells.view(batch, height, width, n_channels).movedim(-1, 1).contiguous()


def _unpool_scalars(values: Tensor, labels: Tensor, size: tuple[int, int] | None) -> Tensor:
    """Copy values (B, N) to their pixels or cells, (B, H, W). Integers are classes, which have no mean."""
    if size is None or values.is_floating_point():
        return _unpool_vectors(values[..., None], labels, size)[:, 0]
    batch, n_spixels = values.shape
    labels = _match_labels(labels, values, n_spixels, name="values")
    spixel_idx, cell_idx, areas = _find_overlaps(labels, _number_cells(labels, size, parameter="size"))
    cells = _vote(
        F.pad(values.T.flatten().long(), (0, 1))[spixel_idx],
        cell_idx,
        areas,
        batch * math.prod(size),
        default=0,
    )
    return cells.view(batch, *size).to(values.dtype)


def _as_integer(value: Any, *, parameter: str) -> int:
    """Convert an integer to `int`. Products of small NumPy integers would overflow."""
    try:
        return value if isinstance(value, int) else operator.index(value)
    except TypeError:
        raise InputError(f"must have an integer type, got {value!r}", parameter=parameter) from None


def accept_labels(labels: Array) -> Tensor:
    """Validate a label map or a batch of them, and return it as an int64 tensor."""
    if not isinstance(labels, Tensor):
        array = np.array(labels)  # The copy is writable and has no negative strides.
        if array.dtype.kind not in "biuf":
            text = f"must be a tensor or an array, got {describe_argument(labels)}"
            raise InputError(
                f"{text}; of a Superpixels object, pass the attribute labels", parameter="labels"
            )
        labels = torch.from_numpy(array)
    if labels.is_floating_point() or labels.ndim not in (2, 3):
        text = f"must be integers of shape (B, H, W) or (H, W), got {describe_argument(labels)}"
        raise InputError(text, parameter="labels")
    return labels.long()


def _match_labels(labels: Tensor, batch: Tensor, n_spixels: int, *, name: str) -> Tensor:
    """Return a label map for each entry of a batch, (B, H, W), on its device. `name` is its parameter."""
    if labels.ndim == 3 and len(labels) != len(batch):
        text = f"has the batch size {len(labels)}, but `{name}` has the batch size {len(batch)}"
        raise InputError(text, parameter="labels")
    labels = to_device(labels, batch.device)
    check_labels_below(labels, n_spixels)
    return labels.expand(len(batch), -1, -1)


def count_spixels(labels: Tensor, n_spixels: int | None) -> int:
    """Return the given number of superpixels, or else the largest label plus 1."""
    if n_spixels is None:
        return int(labels.max().clamp(min=-1)) + 1
    return _as_integer(n_spixels, parameter="n_spixels")


def check_labels_below(labels: Tensor, n_spixels: int) -> None:
    """Raise an InputError if a label is not below the number of superpixels."""
    # A compiled graph cannot branch on values. There, such a label fails as an index.
    if not torch.compiler.is_compiling() and labels.max() >= n_spixels:
        text = f"must be below the number of superpixels, {n_spixels}, but reach {int(labels.max())}"
        raise InputError(text, parameter="labels")


def _find_overlaps(labels: Tensor, cells: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """List the P pairs of a superpixel and a cell that share pixels.

    `cells` (B, h, w) holds the flat index that each cell counts as, and may be overwritten.

    Returns three tensors (P,): the flat index of the superpixel in (N, B), the flat index of the cell in
    (B, h, w), and the number of shared pixels. Pixels with a negative label have `_IGNORED` as both indices,
    because the host would have to wait for a GPU to remove them.
    """
    batch, height, width = cells.shape
    n_cells = height * width
    if cells.shape != labels.shape:
        rows = _nearest_cells(height, labels.shape[1], labels.device)
        cols = _nearest_cells(width, labels.shape[2], labels.device)
        cells = cells.gather(2, cols.expand(batch, height, -1)).index_select(1, rows)
    keys = cells.add_(labels, alpha=batch * n_cells)  # flat index in (N, B, h, w), negative if ignored

    keys = keys.flatten().clamp_(min=_IGNORED)
    if is_discrete_gpu(keys.device):
        pair_keys, areas = torch.unique(keys, return_counts=True)
    else:  # Neighbors in a row mostly have the same key, so sorting runs of pixels is several times faster.
        run_keys, run_lengths = torch.unique_consecutive(keys, return_counts=True)
        pair_keys, pair_idx = torch.unique(run_keys, return_inverse=True)
        areas = torch.zeros_like(pair_keys).index_add(0, pair_idx, run_lengths)
    return pair_keys // n_cells, (pair_keys % (batch * n_cells)).masked_fill(pair_keys < 0, _IGNORED), areas


def _number_cells(labels: Tensor, size: tuple[int, int], *, parameter: str) -> Tensor:
    """Return the flat index of each cell, (B, h, w), for a grid of `size` (h, w) over each label map."""
    (batch, image_height, image_width), (height, width) = labels.shape, size
    if not (0 < height <= image_height and 0 < width <= image_width):
        raise InputError(
            f"must have at most the height and width of the labels, ({image_height}, {image_width}), "
            f"got ({height}, {width})",
            parameter=parameter,
        )
    return torch.arange(batch * height * width, device=labels.device).view(batch, height, width)


def _nearest_cells(n_cells: int, n_pixels: int, device: torch.device) -> Tensor:
    """Return the cell that nearest-neighbor upsampling copies to each pixel along an axis, int64."""
    cell_idx = torch.arange(n_cells, dtype=torch.float32, device=device)
    return F.interpolate(cell_idx[None, None], size=n_pixels, mode="nearest")[0, 0].long()


def _reduce_rows(
    source: Tensor, source_idx: Tensor, target_idx: Tensor, weights: Tensor, n_targets: int, reduce: str
) -> Tensor:
    """Reduce the rows `source_idx` of `source` into the rows `target_idx` of a result (n_targets, C).

    `weights` apply to the mean. A row that receives nothing is zero.
    """
    if len(source) == 0:  # No pixel has a label.
        source = F.pad(source, (0, 0, 0, 1))
    rows = _at_least_float32(source).contiguous().index_select(0, source_idx.clamp(min=0))  # (P, C)
    target_idx, shape = target_idx - _IGNORED, (n_targets + 1, source.shape[1])
    totals = weights.new_zeros(n_targets + 1).index_add(0, target_idx, weights)[:, None]
    target_idx = target_idx[:, None].expand_as(rows)
    if reduce == "mean":
        rows *= weights[:, None].to(rows.dtype)
        reduced = rows.new_zeros(shape).scatter_add(0, target_idx, rows) / totals.clamp(min=1)
    else:
        rows = rows.masked_fill_(source_idx[:, None] == _IGNORED, 0)  # NaN would reach the gradient.
        maxima = rows.new_full(shape, -math.inf).scatter_reduce(0, target_idx, rows, "amax")
        reduced = maxima.masked_fill(totals == 0, 0)
    return reduced[1:].to(source.dtype) if source.is_floating_point() else reduced[1:]


def _vote(classes: Tensor, target_idx: Tensor, weights: Tensor, n_targets: int, *, default: int) -> Tensor:
    """Return the class with the largest total weight at each target, (n_targets,) int64.

    `classes`, `target_idx` and `weights` have the shape (P,). A target without a vote gets `default`.
    """
    order = order_by(target_idx, classes)  # Unlike `unique`, sorting lets the host continue without a wait.
    classes, targets = classes[order], target_idx[order] - _IGNORED
    # `torch.compile` cannot trace `roll` if the length depends on the data.
    previous = torch.arange(order.shape[0], device=order.device) - 1
    pair_idx = ((classes != classes[previous]) | (targets != targets[previous])).cumsum(0)
    totals = weights.new_zeros(pair_idx.shape[0] + 1).index_add(0, pair_idx, weights[order])[pair_idx]
    largest = totals.new_zeros(n_targets + 1).scatter_reduce(0, targets, totals, "amax")
    targets = targets.masked_fill(totals < largest[targets], 0)
    winners = classes.new_full((n_targets + 1,), default)
    return winners.scatter_reduce(0, targets, classes, "amin", include_self=False)[1:]


def _at_least_float32(values: Tensor) -> Tensor:
    """Promote values for sums over thousands of pixels, which overflow or stall in half precision."""
    return values.to(torch.promote_types(values.dtype, torch.float32))
