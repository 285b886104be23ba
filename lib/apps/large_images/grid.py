"""The tiles of a large image, and their compressed label maps."""

import math
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise, product
from typing import NamedTuple, Self

import numpy as np

from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.defaults import Region

_MAX_WHOLE_PIXELS = 2**22  # A smaller image is a single tile.

# These are in widths of a superpixel. A narrower margin would cut off superpixels. Tiles below the smallest
# side would spend much time on margins, and give too few superpixels.
_MARGIN, _USUAL_SIDE, _MIN_SIDE = 3, 56, 16
_PREFERRED_LIMIT = 2048  # pixels per side, which take about 1 GB; only `_MIN_SIDE` overrides it


class Tile(NamedTuple):
    """A part of an image. The cores of all tiles cover the image once."""

    cell: tuple[int, int]  # row and column in the grid of tiles
    core: Region
    window: Region  # the core with its margin

    @property
    def phase(self) -> tuple[int, int]:
        """The windows of tiles with the same phase do not overlap."""
        return self.cell[0] % 2, self.cell[1] % 2

    @property
    def neighborhood(self) -> list[tuple[int, int]]:
        """The cells of this tile and the eight around it, including those beyond the grid."""
        row, col = self.cell
        return list(product(range(row - 1, row + 2), range(col - 1, col + 2)))


@dataclass(frozen=True, eq=False)
class TileLabels:
    """The superpixels that belong to a tile. They take about a tenth of a byte per pixel."""

    window: Region
    colors: np.ndarray = field(default_factory=lambda: np.empty((0, 3), np.float32))  # (S, 3): mean RGB
    _compressed: bytes = b""
    first: int = 0  # The labels are counted from this number.

    @classmethod
    def compress(cls, window: Region, labels: np.ndarray, colors: np.ndarray) -> Self:
        """Store a label map (h, w) that is counted from 0, and is `OUTSIDE` for the pixels of other tiles."""
        return cls(window, colors, zlib.compress(labels.astype(_label_type(len(colors))).tobytes(), 3))

    @property
    def n_spixels(self) -> int:
        return len(self.colors)

    def decompress(self) -> np.ndarray:
        """Return the label map that `compress` was given."""
        labels = np.frombuffer(zlib.decompress(self._compressed), _label_type(self.n_spixels))
        return labels.reshape(shape_of(self.window))


def plan_tiles(shape: tuple[int, int], spixel_size: float) -> list[Tile]:
    """Divide an image into tiles of equal size, row by row. They depend on nothing but these arguments."""
    side = max(min(_USUAL_SIDE * spixel_size, _PREFERRED_LIMIT), _MIN_SIDE * spixel_size)
    if math.prod(shape) <= _MAX_WHOLE_PIXELS:
        side = max(shape)
    margin, parts = math.ceil(_MARGIN * spixel_size), []
    for length in shape:
        ends = np.linspace(0, length, math.ceil(length / side) + 1).round().astype(int).tolist()
        parts.append(enumerate(slice(start, stop) for start, stop in pairwise(ends)))
    return [
        Tile((row, col), (rows, cols), widen((rows, cols), margin, shape))
        for (row, rows), (col, cols) in product(*parts)
    ]


def assemble(region: Region, tiles: Iterable[TileLabels]) -> np.ndarray:
    """Return the labels (h, w) int32 of some tiles in a region; `OUTSIDE` where these have none."""
    labels = np.full(shape_of(region), OUTSIDE, np.int32)
    for tile in overlapping(region, tiles):
        common = _intersect(region, tile.window)
        part = tile.decompress()[relative_to(common, tile.window)].astype(np.int32)
        np.copyto(labels[relative_to(common, region)], part + tile.first, where=part != OUTSIDE)
    return labels


def overlapping(region: Region, tiles: Iterable[TileLabels]) -> list[TileLabels]:
    """Return the tiles that may have superpixels in a region."""
    return [tile for tile in tiles if tile.n_spixels and min(shape_of(_intersect(region, tile.window))) > 0]


def widen(region: Region, margin: int, shape: tuple[int, int]) -> Region:
    """Add a margin to a region, as far as an image (H, W) reaches."""
    rows, cols = (slice(each.start - margin, each.stop + margin) for each in region)
    return _intersect((rows, cols), whole(shape))


def whole(shape: tuple[int, int]) -> Region:
    """Return the region that covers an image (H, W)."""
    return slice(0, shape[0]), slice(0, shape[1])


def relative_to(region: Region, outer: Region) -> Region:
    """Return the position of a region in an array that holds the `outer` region."""
    rows, cols = (slice(a.start - b.start, a.stop - b.start) for a, b in zip(region, outer, strict=True))
    return rows, cols


def shape_of(region: Region) -> tuple[int, int]:
    """Return the height and width of a region."""
    rows, cols = region
    return rows.stop - rows.start, cols.stop - cols.start


def _intersect(region: Region, other: Region) -> Region:
    rows, cols = (
        slice(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(region, other, strict=True)
    )
    return rows, cols


def _label_type(n_spixels: int) -> np.dtype:
    return np.min_scalar_type(-n_spixels)
