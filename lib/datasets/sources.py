"""The one way from files and arrays to the `Inputs` of an image, or of a region of it."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from lib.datasets.constraints import read_focus, read_inside, read_objects
from lib.datasets.labels import Label
from lib.files.geotiff import read_each_band
from lib.files.images import DEFAULT_READER, ImageReader, accept_image, read_mask
from lib.outputs.geopackage import bands_of
from lib.preprocessing.flow import channel_inputs
from lib.preprocessing.inputs import Inputs
from lib.preprocessing.points import check_points
from lib.runtime.defaults import Region


class Sources(NamedTuple):
    """Where the inputs of an image come from. A function without arguments may stand for an array."""

    image: Any  # a file, a `RawImage` or an array
    reader: ImageReader = DEFAULT_READER
    mask: Any = None  # a sequence of `Label`, a TIFF file that `has_windows`, or an array
    extra: Any = None  # `ChannelFiles`, a source of flow, or an array
    within: Sequence[Label] = ()
    focus: Sequence[Label] = ()
    points: Sequence[tuple[float, float]] = ()  # (x, y) on objects in focus, instead of `focus`
    needs_focus: bool = False  # True if an empty focus map is an error
    bands: dict[int, np.ndarray] | None = None  # of a file that has already been read
    window: Region | None = None  # of the files; by default, they are read whole

    def crop(self, region: Region) -> "Sources":
        """Return the sources of a region, without reading. A cluster then gets only that part of an array."""
        arrays = {name: each[region] for name, each in self._asdict().items() if hasattr(each, "shape")}
        bands = self.bands and {band: values[region] for band, values in self.bands.items()}
        return self._replace(**arrays, bands=bands, window=region)

    def load(self, source: Any) -> Any:
        """Return the array that a function or a mask file stands for, and any other source as it is."""
        if isinstance(source, Path):
            return read_mask(source, self.window)
        return source() if callable(source) else source


def read_inputs(sources: Sources, *, with_bands: bool = False) -> Inputs:
    """Read an image with its mask, extra channels and constraints, and optionally all of its stored bands."""
    file = sources.image if isinstance(sources.image, Path) else None
    reader, window, bands = sources.reader, sources.window, sources.bands or {}
    image = (
        reader.read(file, window) if file else accept_image(sources.load(sources.image), reader.value_range)
    )
    if with_bands and file:
        bands = dict(read_each_band(file, window) if window else bands_of(file))
    mask, extra = sources.load(sources.mask), sources.load(sources.extra)
    if isinstance(mask, Sequence):
        mask = read_inside(mask, image.shape, sources.image)
    within = read_objects(sources.within, image.shape, file)
    focus = read_focus(sources.focus, image.shape, file, may_be_dark=not sources.needs_focus)
    if sources.points:
        focus = check_points(sources.points, image.shape, parameter="focus", order="xy").tolist()
    channels = {"extra": extra}
    if extra is not None and not isinstance(extra, np.ndarray):
        values = extra.read(image.shape) if window is None else extra.read_window(window)
        channels = channel_inputs(values, extra.n_vector_channels)
    return Inputs(
        image, mask, **channels, within=within, focus=focus, value_range=reader.value_range, bands=bands
    )
