"""Segment an image of any size in tiles, as a graph of Dask tasks.

Each tile is segmented with a margin. It keeps the superpixels that reach into its core, and later tiles
exclude these through their mask. A superpixel that is longer than the margin is cut straight at its end. The
tiles run in four phases, like the colors of a 2x2 checkerboard, so a tile waits only for its neighbors of
earlier phases. Each task reads its own input, so that no pixels wait in memory for it.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from dask import delayed

from lib.apps.large_images.grid import Tile, TileLabels, assemble, relative_to
from lib.datasets.sources import Sources, read_inputs
from lib.pipeline.preprocessing.contrast import join_contrasts, measure_contrast
from lib.pipeline.preprocessing.raw_image import Contrast
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.threads import one_thread
from lib.segmentation.segmenter import Segmenter


def measure_tiles(sources: Sources, tiles: Sequence[Tile]) -> list[Any]:
    """Return a task for the contrast of each tile, which gives None if the tile has nothing to segment."""
    return [delayed(_measure_tile)(sources._replace(extra=None).crop(tile.core)) for tile in tiles]


def segment_tiles(
    segmenter: Segmenter,
    sources: Sources,
    tiles: Sequence[Tile],
    contrasts: Sequence[Any],
    spixel_size: float,
) -> list[Any]:
    """Return a task for the `TileLabels` of each tile. `contrasts` are `measure_tiles`, or its results."""
    shared = delayed(_Shared)(
        delayed(segmenter, traverse=False), spixel_size, delayed(join_contrasts)(contrasts)
    )
    tasks: dict[tuple[int, int], Any] = {}
    for tile, contrast in sorted(zip(tiles, contrasts, strict=True), key=lambda pair: pair[0].phase):
        earlier = [tasks[cell] for cell in tile.neighborhood if cell in tasks]
        tasks[tile.cell] = delayed(_segment_tile)(shared, tile, sources.crop(tile.window), contrast, earlier)
    return [tasks[tile.cell] for tile in tiles]


class _Shared(NamedTuple):
    """What all tiles share. Dask sends it to each worker once."""

    segmenter: Segmenter
    spixel_size: float
    contrast: tuple[Contrast, ...]


def _measure_tile(sources: Sources) -> tuple[Contrast, ...] | None:
    mask = sources.load(sources.mask)
    if mask is not None and not mask.any():  # Most of a slide is glass, which need not be decoded.
        return None
    inputs = read_inputs(sources._replace(mask=mask))
    is_empty = inputs.inside is not None and not inputs.inside.any()
    return None if is_empty else measure_contrast(inputs.image, inputs.inside)


@one_thread()  # Workers then do not compete, and all of them round in the same way.
def _segment_tile(
    shared: _Shared,
    tile: Tile,
    sources: Sources,
    contrast: tuple[Contrast, ...] | None,
    earlier: Sequence[TileLabels],
) -> TileLabels:
    """Segment what earlier tiles have left of a window, and keep the superpixels that reach into its core."""
    if contrast is None:
        return TileLabels(tile.window)
    segmenter, core = shared.segmenter, relative_to(tile.core, tile.window)
    inputs = read_inputs(sources)
    picture = segmenter.prepare(replace(inputs, image=replace(inputs.image, contrast=shared.contrast)))
    is_free = assemble(tile.window, earlier) == OUTSIDE
    if picture.mask is not None:
        is_free &= picture.mask
    if not is_free[core].any():
        return TileLabels(tile.window)
    # Unlike the pixels outside the user's mask, those of earlier tiles remain context for the networks.
    picture = replace(picture, mask=None if is_free.all() else is_free)
    regions = segmenter(picture, spixel_size=shared.spixel_size)
    kept = np.flatnonzero(np.bincount(regions.labels[core][is_free[core]]))
    numbers = np.full(len(regions.sizes) + 1, OUTSIDE, np.int32)  # The last entry is for `OUTSIDE`.
    numbers[kept] = np.arange(len(kept))
    return TileLabels.compress(tile.window, numbers[regions.labels], regions.colors[kept])
