"""The one way from files and arrays to the `Inputs` of an image, or of a region of it."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from lib.files.images import DEFAULT_READER, ImageReader, read_mask
from lib.files.values import read_bands
from lib.pipeline.preprocessing.flow import FrameFlow
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.points import check_points
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError

if TYPE_CHECKING:
    from lib.datasets.channels import ChannelFiles
    from lib.files.ground_truth.labels import Label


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

    def crop(self, region: Region) -> Sources:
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
    mask, extra = sources.load(sources.mask), sources.load(sources.extra)
    if hasattr(extra, "bands"):  # `ChannelFiles` may take channels from the image itself.
        reader = reader._replace(extra_bands=extra.bands)
    if file is None:
        image = accept_image(sources.load(sources.image), reader.value_range, mask)
    else:
        image, bands = reader.read(file, window), read_bands(file, window, reader) if with_bands else {}
    within = focus = None
    if isinstance(mask, Sequence) or sources.within or sources.focus:
        from lib.datasets.constraints import read_focus, read_inside, read_objects  # These take time to load.

        mask = read_inside(mask, image.shape, sources.image) if isinstance(mask, Sequence) else mask
        within = read_objects(sources.within, image.shape, file)
        focus = read_focus(sources.focus, image.shape, file, may_be_dark=not sources.needs_focus)
    if sources.points:
        focus = check_points(sources.points, image.shape, parameter="focus", order="xy").tolist()
    channels = {"extra": extra}
    if extra is not None and not isinstance(extra, np.ndarray):
        values = extra.read(image.shape) if window is None else extra.read_window(window)
        channels = {"flow" if isinstance(values, FrameFlow) else "extra": values}
    return Inputs(
        image, mask, **channels, within=within, focus=focus, value_range=reader.value_range, bands=bands
    )


def measure_channels(
    extras: Sequence[ChannelFiles], reader: ImageReader = DEFAULT_READER
) -> tuple[list[float], list[float]]:
    """Return the mean and standard deviation of each extra channel over the valid pixels of all images.

    All files are read. Raises `InputError` if a file cannot be used, if the images differ in their number of
    channels, or if a channel has no valid value in any image.
    """
    sums = []  # Each image adds the number of its valid values, their sum, and the sum of their squares.
    for extra in extras:
        inputs = read_inputs(Sources(extra.image, reader, extra=extra))
        values = inputs.blank(np.asarray(inputs.extra, np.float64))
        known = np.isfinite(values).sum(axis=(0, 1))
        sums.append([known, np.nansum(values, axis=(0, 1)), np.nansum(values**2, axis=(0, 1))])
        if len(known) != len(sums[0][0]):
            raise InputError(f"{extra}: found {len(known)}, but {extras[0].image} has {len(sums[0][0])}")
    n_pixels, total, total_squared = np.sum(sums, axis=0)
    if not n_pixels.all():
        text = f"{extras[0]}, and those of all other images,"
        raise InputError(f"{text} have a channel without valid values; check the files and `extra_missing`")
    mean = total / n_pixels
    std = np.sqrt(np.maximum(total_squared / n_pixels - mean**2, 0))
    return mean.tolist(), np.where(std > 0, std, 1).tolist()
