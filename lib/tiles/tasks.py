"""Segment an image of any size in tiles without seams, as a graph of Dask tasks.

Each tile is segmented with a margin. It keeps the superpixels that reach into its core, whole, and later
tiles exclude these through their mask. Every boundary is therefore a boundary of the method, and every
superpixel belongs to one tile. The tiles run in four phases, like the colors of a 2x2 checkerboard, so a tile
waits only for its neighbors of earlier phases.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from dask import delayed

from lib.postprocessing.connectivity import OUTSIDE
from lib.preprocessing.contrast import join_contrasts, measure_contrast
from lib.preprocessing.extra_channels import fill_absent
from lib.preprocessing.raw_image import Contrast, RawImage
from lib.preprocessing.scaling import ValueRange
from lib.runtime.defaults import Region
from lib.segmenter import Segmenter
from lib.tiles.grid import Tile, TileLabels, assemble, relative_to

# Takes a region, and returns a function without arguments that reads it, or a Dask task for such a function.
# A task reads its own input, so that no pixels wait in memory for it.
Source = Callable[[Region], Any]


class TiledImage(NamedTuple):
    """The sources of an image, its mask and its extra channels."""

    image: Source  # of a `RawImage`
    mask: Source | None = None  # of bools (h, w)
    extra: Source | None = None  # of values (h, w, C)
    value_range: ValueRange | None = None

    def readers(self, region: Region) -> list[Any]:
        """Return the functions that read the image, the mask and the extra channels of a region, or None."""
        return [source and source(region) for source in (self.image, self.mask, self.extra)]


def measure_tiles(image: TiledImage, tiles: Sequence[Tile]) -> list[Any]:
    """Return a task for the contrast of each tile, which gives None if the tile has nothing to segment."""
    return [delayed(_measure_tile)(image.readers(tile.core)) for tile in tiles]


def segment_tiles(
    segmenter: Segmenter,
    image: TiledImage,
    tiles: Sequence[Tile],
    contrasts: Sequence[Any],
    spixel_size: float,
) -> list[Any]:
    """Return a task for the `TileLabels` of each tile. `contrasts` are `measure_tiles`, or its results."""
    shared = delayed(_Shared)(
        delayed(segmenter, traverse=False), spixel_size, image.value_range, delayed(join_contrasts)(contrasts)
    )
    tasks: dict[tuple[int, int], Any] = {}
    for tile, contrast in sorted(zip(tiles, contrasts, strict=True), key=lambda pair: pair[0].phase):
        earlier = [tasks[cell] for cell in tile.neighborhood if cell in tasks]
        tasks[tile.cell] = delayed(_segment_tile)(shared, tile, image.readers(tile.window), contrast, earlier)
    return [tasks[tile.cell] for tile in tiles]


class _Shared(NamedTuple):
    """What all tiles share. Dask sends it to each worker once."""

    segmenter: Segmenter
    spixel_size: float
    value_range: ValueRange | None
    contrast: tuple[Contrast, ...]


def _measure_tile(readers: Sequence[Any]) -> tuple[Contrast, ...] | None:
    read_image, read_mask, _ = readers
    mask = read_mask and read_mask()
    if mask is not None and not mask.any():
        return None
    image = read_image()
    return measure_contrast(image, mask) if _find_inside(image, mask).any() else None


def _segment_tile(
    shared: _Shared,
    tile: Tile,
    readers: Sequence[Any],
    contrast: tuple[Contrast, ...] | None,
    earlier: Sequence[TileLabels],
) -> TileLabels:
    """Segment what earlier tiles have left of a window, and keep the superpixels that reach into its core."""
    if contrast is None:
        return TileLabels(tile.window)
    segmenter, core = shared.segmenter, relative_to(tile.core, tile.window)
    image, mask, extra = (read and read() for read in readers)
    extra = fill_absent(extra, image.shape, segmenter.model, segmenter.scales)
    image = replace(image, contrast=shared.contrast)
    picture = segmenter.prepare(image, mask=mask, extra=extra, value_range=shared.value_range)
    is_free = assemble(tile.window, earlier) == OUTSIDE
    if picture.mask is not None:
        is_free &= picture.mask
    if not is_free[core].any():
        return TileLabels(tile.window)
    # Unlike the pixels outside the user's mask, those of earlier tiles remain context for the networks.
    picture = replace(picture, mask=None if is_free.all() else is_free)
    with _one_thread():
        regions = segmenter(picture, spixel_size=shared.spixel_size)
    kept = np.flatnonzero(np.bincount(regions.labels[core][is_free[core]]))
    numbers = np.full(len(regions.sizes) + 1, OUTSIDE, np.int32)  # The last entry is for `OUTSIDE`.
    numbers[kept] = np.arange(len(kept))
    return TileLabels.compress(tile.window, numbers[regions.labels], regions.colors[kept])


def _find_inside(image: RawImage, mask: np.ndarray | None) -> np.ndarray:
    inside = np.ones(image.shape, bool) if image.has_data is None else image.has_data
    return inside if mask is None else inside & mask


@contextmanager
def _one_thread() -> Iterator[None]:
    """Let PyTorch use one thread, so that workers do not compete, and all of them round in the same way."""
    n_before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(n_before)
