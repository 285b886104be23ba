"""Read images and masks in any common format."""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np
from PIL import ExifTags, Image

from lib.files import jpeg2000, pillow, tiff
from lib.files.edge_fit import find_winners, measure_fit, spread_sample
from lib.files.gdal import IN_QGIS, Georeference, check_same_grid, read_georeference
from lib.files.reading import Bands, StoredImage, check_bands, is_tiff, named_errors
from lib.pipeline.preprocessing.contrast import measure_contrast
from lib.pipeline.preprocessing.in_memory import separate_colors, split_alpha, top_of
from lib.pipeline.preprocessing.pil_images import turn, turn_upright
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange, check_value_range, show_image
from lib.runtime.defaults import Region
from lib.runtime.errors import InputError, size_text
from lib.runtime.memory import check_memory
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_MIN_FIT_TO_TURN = 0.2  # Coarse outlines reach a lower `measure_fit` by chance when they are turned.
_HARMLESS_PIXELS = 2**25  # These are decoded within 1 GB.
# Even a blank image in these formats has fewer pixels per byte.
_PLAIN_SUFFIXES, _MAX_PIXELS_PER_BYTE = (".png", ".jpg", ".jpeg", ".gif", ".bmp"), 10_000
# Pillow only writes or only identifies these formats, or needs another program for them.
_OTHER_FORMATS = ("BUFR", "EPS", "GRIB", "HDF5", "MPEG", "PALM", "PDF", "WMF")
# These TIFF files hold the raw values of a camera, or the overviews and masks that GDAL adds to an image.
_OTHER_TIFF_SUFFIXES = (
    *(".3fr", ".arw", ".cr2", ".dcr", ".dng", ".erf", ".fff", ".gpr", ".iiq", ".k25", ".kdc", ".mef", ".mos"),
    *(".nef", ".nrw", ".orf", ".pef", ".raw", ".rw2", ".rwl", ".sr2", ".srf", ".srw", ".msk", ".ovr"),
)


class ImageReader(NamedTuple):
    """Settings that the images of a run share."""

    value_range: ValueRange | None = None  # the values that become black and white; see `scale_image`
    bands: Bands | None = None  # Files of more than three bands need them, unless tags name the three colors.
    extra_bands: Bands = ()  # These are used as extra channels, so none of them is an alpha channel.
    pixel_spacing: float | None = None  # side of a pixel in micrometers, instead of the scale of a file

    def check(self) -> None:
        """Raise `InputError` if a setting cannot be used for any image."""
        check_value_range(self.value_range)
        check_bands(self.bands)

    def read(self, path: Path, window: Region | None = None) -> RawImage:
        """Read the stored values of the selected bands, or a `window` of a TIFF file that `has_windows`."""
        with named_errors(path, "image"):
            stored = read_stored(path, self.bands, window=window).in_whole_bytes()
            if stored.alpha_band in self.extra_bands:
                whole = self.read_whole(path, window)
                others = [band for band in whole.split_bands() if band != stored.alpha_band]
                stored = whole.with_bands(self.bands or tuple(others[:3]))
            return to_raw_image(stored, str(path), bands=self.bands)

    def read_whole(self, path: Path, window: Region | None = None) -> StoredImage:
        """Read all bands. A band that is selected is data, even if the file tags it as the alpha channel."""
        with named_errors(path, "image"):
            stored = read_stored(path, whole=True, window=window)
        is_data = stored.alpha_band in (*(self.bands or ()), *self.extra_bands)
        return stored._replace(alpha_band=None) if is_data else stored

    def described(self) -> dict[str, str]:
        """Return the range and the bands as text by name, to compare runs."""
        settings = {"value_range": self.value_range, "bands": self.bands}
        return {name: " ".join(map(str, values or ["default"])) for name, values in settings.items()}


DEFAULT_READER = ImageReader()


def read_image(path: Path) -> np.ndarray:
    """Read an image as RGB, (H, W, 3) uint8, upright, and on white where it is transparent.

    An 8-bit image keeps its values, and any other is scaled by `scale_image`. Raises `InputError` if the file
    is missing or is not a readable image.
    """
    image = _unwrap_bytes(DEFAULT_READER.read(path))
    if image.has_data is not None:  # Nodata is shown as a color here, but does not affect the scaling.
        if np.isnan(image.colors).any():
            raise InputError(f"{path} has NaN pixels")
        image = replace(image, has_data=None, contrast=measure_contrast(image))
    return show_image(image)


def read_mask(
    path: Path, window: Region | None = None, *, shape: tuple[int, int] | None = None
) -> np.ndarray:
    """Read an image as a mask, (H, W) bool: True where a pixel is neither black, transparent nor NaN.

    Pixels of less than half the largest opacity count as transparent. Formats such as JPEG do not keep black:
    there, pixels of less than half the brightness count as black, unless all are so dark. Pixels without data
    in a TIFF file are outside. `shape` is that of the image of the mask; see `check_header`.
    """
    with named_errors(path, "mask"):
        if shape is not None:
            check_header(path, shape)
        colors, opacity, picture = _read_marks(path, window)
        is_inside = colors != 0
        if picture.is_lossy:
            is_bright = colors > (picture.white or top_of(colors)) // 2
            is_inside = is_bright if is_bright.any() else is_inside
        return is_inside.any(axis=2) & (opacity > 0.5)


def read_brightness(path: Path, shape: tuple[int, int] | None = None) -> np.ndarray:
    """Read how bright each pixel of an image is, (H, W), 0 where it is transparent or has no data."""
    with named_errors(path, "image"):
        check_header(path, shape)
        colors, opacity, _ = _read_marks(path)
        return colors.mean(axis=2) * opacity


def _read_marks(path: Path, window: Region | None = None) -> tuple[np.ndarray, np.ndarray, StoredImage]:
    """Read what is drawn for another image: colours, 0 without data, opacity (H, W), and the whole file."""
    picture = read_stored(path, window=window).in_whole_bytes()
    colors, opacity = split_alpha(picture.pixels)
    if picture.is_inverted:
        colors = (picture.white or top_of(colors)) - colors
    colors = np.nan_to_num(np.ma.filled(colors, 0))
    return colors, np.broadcast_to(1.0, colors.shape[:2]) if opacity is None else opacity[..., 0], picture


def read_image_shape(path: Path) -> tuple[int, int]:
    """Read the height and width in pixels of an image, after its EXIF orientation, from its header."""
    (height, width), orientation = read_header(path)
    return (width, height) if orientation in (5, 6, 7, 8) else (height, width)


def lay_over(image: Path, pixels: np.ndarray, file: Path, *, is_as_stored: bool | None) -> np.ndarray:
    """Turn the map (H, W, ...) of a `file` with its image, if the map ignores the EXIF orientation.

    Phones write such depth and masks. If its size does not show it, and `is_as_stored` is None, its edges do.
    Raises `InputError` if they are unclear, or if the georeferences of the two files differ.
    """
    check_same_grid(image, file)
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    if orientation in (5, 6, 7, 8) and height != width:
        return turn(pixels, orientation) if _lies_across(pixels, height, width) else pixels
    if orientation not in range(2, 9) or (is_image(file) and read_header(file)[1] == orientation):
        return pixels
    turned = turn(pixels, orientation)
    if is_as_stored is None:
        is_as_stored = are_as_stored([image], lambda _: pixels)
    if is_as_stored is None and not np.array_equal(turned, pixels, equal_nan=True):
        raise InputError(
            f"{image} has an EXIF orientation, and the edges do not show whether {file} follows it; save the "
            "image without that tag, in the orientation of this file"
        )
    return turned if is_as_stored else pixels


def are_as_stored(
    images: Iterable[Path], read: Callable[[Path], np.ndarray], *, with_edges: bool = True
) -> bool | None:
    """Return whether the maps (H, W, ...) of a source ignore the EXIF orientation; None if it is unclear."""
    doubtful, fits = [], []
    for image in images:
        with suppress(InputError):  # The error is reported when the image is used.
            (height, width), orientation = read_header(image)
            if orientation in (5, 6, 7, 8) and height != width:
                return _lies_across(read(image), height, width)
            if with_edges and orientation in range(2, 9):
                doubtful.append((image, orientation))
    for image, orientation in spread_sample(doubtful):
        with suppress(InputError):
            pixels, values = DEFAULT_READER.read_whole(image).pixels, read(image)
            fits.append((measure_fit(pixels, values), measure_fit(pixels, turn(values, orientation))))
    winners = find_winners(pair for pair in fits if not pair[0] < pair[1] < _MIN_FIT_TO_TURN)
    return winners == {1} if len(winners) == 1 else None


def _lies_across(pixels: np.ndarray, stored_height: int, stored_width: int) -> bool:
    return (stored_height - stored_width) * (pixels.shape[0] - pixels.shape[1]) > 0


def has_grid_of(file: Path, image: Path) -> bool:
    """Return True if a file can be read by the windows of an image; raise `InputError` if it is offset."""
    if not (tiff.has_windows(file) and read_image_shape(file) == read_image_shape(image)):
        return False
    check_same_grid(image, file)
    return True


def warn_if_turned(image: Path, file: Path) -> None:
    """Warn once if EXIF turns or mirrors an image, and the size of a `file` for it cannot show that."""
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    if orientation in (2, 3, 4) or (orientation in (5, 6, 7, 8) and height == width):
        text = "%s has an EXIF orientation; %s is assumed to match the image as it is displayed"
        log_once(logger, "upright", text, image, file)


def read_header(path: Path) -> tuple[tuple[int, int], int | None]:
    """Read the height and width in pixels of an image as it is stored, and its EXIF orientation."""
    with named_errors(path, "image"):
        return _choose_format(path).read_header(path)


def check_header(path: Path, shape: tuple[int, int] | None = None) -> None:
    """Refuse a size that fits neither the file, nor the memory, nor the image (H, W) that it belongs to."""
    (height, width), _ = _choose_format(path).read_header(path)  # The caller names errors.
    if (n_pixels := height * width) > _HARMLESS_PIXELS:
        stated = f"{path} states {size_text((height, width))} pixels"
        if n_pixels > _MAX_PIXELS_PER_BYTE * path.stat().st_size and path.suffix.lower() in _PLAIN_SUFFIXES:
            raise InputError(f"{stated}, but is too short to hold them")
        if shape and n_pixels > 64 * shape[0] * shape[1] and not read_georeference(path).is_georeferenced:
            raise InputError(f"{stated}, but its image has {size_text(shape)}")
        check_memory(3 * n_pixels, f"{stated}, so it", "use a tiled TIFF file with `spixel_size`")


def read_upright_georeference(image: Path) -> Georeference:
    """Return where GIS software shows the upright pixels of an image, which it does not turn by EXIF."""
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    corners = turn(np.array([[[0, 0], [width, 0]], [[0, height], [width, height]]]), orientation)
    steps = np.sign(corners[[0, 1], [1, 0]] - corners[0, 0])  # to the next column, and to the next row
    as_stored = np.vstack([np.column_stack([*steps, corners[0, 0]]), [0, 0, 1]])
    georeference = read_georeference(image)
    matrix = (
        np.reshape((georeference if georeference.is_georeferenced else IN_QGIS).transform, (2, 3)) @ as_stored
    )
    return georeference._replace(transform=tuple(matrix.ravel().tolist()))


def is_image(path: Path) -> bool:
    """Return True if a file is an image by its suffix, or by its content if the suffix is unknown."""
    kind = Image.registered_extensions().get(path.suffix.lower())
    if kind is not None:
        return kind not in _OTHER_FORMATS
    try:
        if is_tiff(path):
            return path.suffix.lower() not in _OTHER_TIFF_SUFFIXES
        with Image.open(path) as image:
            return image.format not in _OTHER_FORMATS
    except Exception:  # other files make Pillow raise many kinds of errors
        return False


def to_raw_image(stored: StoredImage, name: str, *, bands: Bands | None = None) -> RawImage:
    """Return the image of a file, with what the file says about it; `bands` were selected for it."""
    raw = separate_colors(stored.pixels, name, white=stored.white)
    has_separate_bands = len(bands or ()) > 1 and not (stored.has_colors or stored.pixels.dtype == np.uint8)
    return replace(raw, is_inverted=stored.is_inverted, has_separate_bands=has_separate_bands)


def resize_image(image_rgb: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Resize an image (H, W, 3) uint8 to (height, width), bilinearly, with antialiasing."""
    return np.asarray(Image.fromarray(image_rgb).resize(shape[::-1], Image.Resampling.BILINEAR))


def read_stored(
    path: Path, bands: Bands | None = None, *, whole: bool = False, window: Region | None = None
) -> StoredImage:
    """Read an image file with the reader of its kind; errors do not name it.

    By default, the pixels are grey or colours, and an opacity if there are 2 or 4 channels; if `whole`, they
    are all bands. `window` is only for a TIFF file that `has_windows`.
    """
    path = Path(path)
    if window is None:
        check_header(path)
    if is_tiff(path):
        stored = tiff.read(path, bands, whole=whole, window=window)
    elif jpeg2000.is_jpeg2000(path):
        stored = jpeg2000.read(path, bands, whole=whole)
    else:
        stored = pillow.read(path, bands)
    if stored.pixels.dtype.kind == "c":
        raise InputError("has complex pixels; convert it to their amplitude")
    return stored


def read_upright(path: Path, image: Image.Image, mode: str | None = None) -> np.ndarray:
    """Load a newly opened image in a mode of Pillow, by default its own, and turn it like `read_stored`."""
    orientation = image.getexif().get(ExifTags.Base.Orientation)
    pixels = turn_upright(np.asarray(image.convert(mode) if mode else image), image)
    if image.format == "TIFF" and orientation and read_header(path)[1] is None:  # It is georeferenced.
        return turn(pixels, {6: 8, 8: 6}.get(orientation, orientation))  # The others undo themselves.
    return pixels


def _choose_format(path: Path) -> ModuleType:
    return tiff if is_tiff(path) else jpeg2000 if jpeg2000.is_jpeg2000(path) else pillow


def _unwrap_bytes(image: RawImage) -> RawImage:
    """Read signed bytes as unsigned if they wrap around, which means that their file has the wrong tag."""
    if image.colors.dtype != np.int8 or len(np.unique(image.colors)) < 128:
        return image
    unsigned = image.colors.view(np.uint8)
    as_tagged, unwrapped = (
        np.abs(np.diff(each.astype(np.int16), axis=1)).sum() for each in (image.colors, unsigned)
    )
    if as_tagged <= 1.5 * unwrapped:
        return image
    logger.warning("%s is tagged as signed, but its values wrap around; reading it as unsigned", image.name)
    return replace(image, colors=unsigned, white=255)
