"""Segment a Dask, Zarr or NumPy array of any size into a lazy array of labels."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from lib.apps.large_images.grid import assemble, plan_tiles, shape_of
from lib.files.images import ImageReader
from lib.pipeline.plan import check_spixel_size
from lib.pipeline.preprocessing.scaling import ValueRange, check_value_range
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

if TYPE_CHECKING:
    import dask.array as da

_MAX_CHANNELS = 4  # RGB and alpha


def segment_in_tiles(
    image: Any,
    spixel_size: float,
    *,
    segmenter: Segmenter | None = None,
    extra: Any = None,
    mask: Any = None,
    value_range: ValueRange | None = None,
) -> da.Array:
    """Segment an image of any size in tiles. Only very long superpixels are cut at the margin of a tile.

    Nothing is read until the result is computed or stored. All tiles share one scaling of the values, and
    the labels depend neither on the chunks of the input nor on the Dask scheduler.

    Parameters
    ----------
    image : Dask, Zarr or NumPy array, shape (H, W), (H, W, C), (3, H, W) or (1, H, W)
        Gray or RGB, as integers or floats in [0, 1]. NaN and masked pixels get the label -1.
    spixel_size : float
        Mean width of a superpixel, in pixels.
    segmenter : Segmenter, optional
        Segments each tile. Default: the default model on the CPU.
    extra : Dask, Zarr or NumPy array, shape (H, W) or (H, W, C), optional
        Elevation or other extra channels, at the resolution of the image.
    mask : Dask, Zarr or NumPy array, shape (H, W), optional
        Pixels to segment. The others get the label -1.
    value_range : pair of float, optional
        Values that become black and white; see `Segmenter.__call__`.

    Returns
    -------
    dask.array.Array, shape (H, W), int32
        Consecutive labels from 0, with one chunk per tile. A chunk depends on all tiles before it, so store
        the array once instead of computing its parts one by one.

    Raises
    ------
    InputError
        If an argument has another shape or value. Errors in the pixels are raised when they are computed.

    Examples
    --------
    >>> from skimage.data import astronaut
    >>> labels = segment_in_tiles(astronaut(), 32)
    >>> labels.shape, int(labels.max().compute()) + 1
    ((512, 512), 256)
    """
    import dask.array as da  # These imports take time.
    from dask import delayed

    from lib.apps.large_images.tasks import measure_tiles, segment_tiles
    from lib.apps.large_images.windows import open_array
    from lib.datasets.sources import Sources

    spixel_size = check_spixel_size(spixel_size)
    check_value_range(value_range)
    shape, is_channels_first = _check_arrays(image, extra, mask)
    image = open_array(image, is_channels_first=is_channels_first)
    sources = Sources(image, ImageReader(value_range), open_array(mask), open_array(extra))
    tiles, segmenter = plan_tiles(shape, spixel_size), segmenter or Segmenter.from_checkpoint()
    results = segment_tiles(segmenter, sources, tiles, measure_tiles(sources, tiles), spixel_size)
    firsts = accumulate((result.n_spixels for result in results), initial=0)
    numbered = {
        tile.cell: delayed(replace)(result, first=first)
        for tile, result, first in zip(tiles, results, firsts, strict=False)
    }
    rows = defaultdict(list)
    for tile in tiles:
        labels = delayed(assemble)(tile.core, [numbered[at] for at in tile.neighborhood if at in numbered])
        rows[tile.cell[0]].append(da.from_delayed(labels, shape_of(tile.core), np.int32))
    return da.block(list(rows.values()))


def _check_arrays(image: Any, extra: Any, mask: Any) -> tuple[tuple[int, int], bool]:
    """Return the height and width of an image, and whether its channels come first."""
    shape = tuple(getattr(image, "shape", ()))
    has_layout = len(shape) == 2 or (len(shape) == 3 and (shape[0] in (1, 3) or shape[2] <= _MAX_CHANNELS))
    if not (has_layout and all(length > 0 for length in shape)):
        found = shape or type(image)
        raise InputError(
            f"the image must be an array (H, W), (H, W, 1 to 4), (3, H, W) or (1, H, W), got {found}"
        )
    is_channels_first = len(shape) == 3 and shape[2] > _MAX_CHANNELS
    height, width = shape[1:] if is_channels_first else shape[:2]
    for name, values, max_dims in (("extra", extra, 3), ("mask", mask, 2)):
        if values is not None and (
            tuple(values.shape[:2]) != (height, width) or len(values.shape) > max_dims
        ):
            raise InputError(f"is {tuple(values.shape)}, but the image is {(height, width)}", parameter=name)
    return (height, width), is_channels_first
