"""Read images and masks in any common format, and convert images in memory to RGB."""

import logging
import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import ExifTags, Image

from lib.files import pillow, tiff
from lib.files.geotiff import IN_QGIS, Georeference, check_same_place, read_georeference
from lib.files.reading import (
    Bands,
    StoredImage,
    check_bands,
    choose_white,
    is_tiff,
    named_errors,
    opacity_of,
    top_of,
    turn,
)
from lib.preprocessing.image import Array, to_channels_last
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

ValueRange = tuple[float, float]  # values that become black and white

# Formats that Pillow reads without other programs.
_FORMATS = (
    *("AVIF", "BMP", "DDS", "DIB", "GIF", "ICNS", "ICO", "JPEG", "JPEG2000", "MPO", "PCX", "PNG", "PPM"),
    *("PSD", "QOI", "SGI", "SUN", "TGA", "TIFF", "WEBP", "XBM", "XPM"),
)

# Converted at once; floats of all pixels would take 50 bytes a pixel.
_N_ROWS = 64


class ImageReader(NamedTuple):
    """Settings of `read_image` that the images of a run share."""

    value_range: ValueRange | None = None
    bands: Bands | None = None

    def check(self) -> None:
        """Raise `InputError` if a setting cannot be used for any image."""
        low, high = self.value_range or (0, 1)
        if not -math.inf < low < high < math.inf:
            text = f"{low:g} {high:g}: expected two finite numbers, the lower one first"
            raise InputError(text, parameter="value_range")
        check_bands(self.bands)

    def read(self, path: Path) -> np.ndarray:
        return read_image(path, value_range=self.value_range, bands=self.bands)

    def read_masked(self, path: Path) -> np.ndarray:
        """Read an image as `read`, but mask pixels that are NaN, or without data in a TIFF file."""
        with named_errors(path, "image"):
            return _to_rgb(_read_picture(path, self.bands), self.value_range, name=str(path))

    def described(self) -> dict[str, str]:
        """Return the settings as text by name, to compare runs."""
        texts = {name: " ".join(map(str, values or ())) for name, values in self._asdict().items()}
        return {name: text or "default" for name, text in texts.items()}


DEFAULT_READER = ImageReader()


def read_image(
    path: Path, *, value_range: ValueRange | None = None, bands: Bands | None = None
) -> np.ndarray:
    """Read an image as RGB, (H, W, 3) uint8, upright, and on white where it is transparent.

    `value_range` are the values that become black and white; floats need it. By default, they are those of
    the header, or 0 and the largest number of the fewest bits, of 8, 10, 12, 14 and 16, that hold the image;
    see `choose_white`. The frames of a video must share them: see `find_value_range`.

    `bands` are one or three, counted from 1: red, green and blue, or grey. Opacity is ignored then. Files of
    more than three bands need them, unless the fourth is opacity by its tag. Raises `InputError` if the file
    is missing, is not a readable image or lacks a band, or a setting cannot be used.
    """
    ImageReader(value_range, bands).check()
    with named_errors(path, "image"):
        picture = _read_picture(path, bands)
        pixels = np.ma.getdata(picture.pixels)  # nodata is a colour here
        image_rgb = _to_rgb(picture._replace(pixels=pixels), value_range, name=str(path))
        if np.ma.isMA(image_rgb):
            raise InputError("has NaN pixels")
        return image_rgb


def find_value_range(frames: Sequence[Path], *, bands: Bands | None = None) -> ValueRange | None:
    """Return the range of values that the frames of a video share; None for 8 bits, and for floats.

    Give it to `read_image` as `value_range` for every frame. By default, each image has its own range, so
    that one bright pixel makes a frame darker than its neighbours. Up to five frames, spread over the video,
    are read, so that neither a black first frame nor a single bright pixel decides.
    """
    tops = []
    for path in frames[:: 1 + len(frames) // 5]:
        with named_errors(path, "image"):
            picture = _read_picture(path, bands)
            if picture.pixels.dtype == np.uint8 or picture.pixels.dtype.kind == "f":
                return None
            tops.append(picture.white or choose_white(_split(np.ma.filled(picture.pixels, 0))[0]))
    return 0, sorted(tops)[len(tops) // 2]


def read_mask(path: Path, *, image: Path | None = None) -> np.ndarray:
    """Read an image as a mask, (H, W) bool: True where a pixel is neither black, transparent nor NaN.

    Pixels of less than half the largest opacity count as transparent. Formats such as JPEG do not keep black:
    there, pixels of less than half the brightness count as black, unless all are so dark. Pixels without data
    in a TIFF file are outside. The mask is laid over its `image`, see `lay_over`.
    """
    with named_errors(path, "mask"):
        colors, opacity, picture = _read_marks(path)
        is_inside = colors != 0
        if picture.is_lossy:
            is_bright = colors > (picture.white or top_of(colors)) // 2
            is_inside = is_bright if is_bright.any() else is_inside
        is_inside = is_inside.any(axis=2) & (opacity > 0.5)
    return is_inside if image is None else lay_over(image, is_inside, path)


def read_brightness(path: Path) -> np.ndarray:
    """Read how bright each pixel of an image is, (H, W), 0 where it is transparent or has no data."""
    with named_errors(path, "image"):
        colors, opacity, _ = _read_marks(path)
        return colors.mean(axis=2) * opacity


def _read_marks(path: Path) -> tuple[np.ndarray, np.ndarray, StoredImage]:
    """Read what is drawn for another image: colours, 0 without data, opacity (H, W), and the whole file."""
    picture = _read_picture(path)
    colors, opacity = _split(picture.pixels)
    if picture.is_inverted:
        colors = (picture.white or top_of(colors)) - colors
    colors = np.nan_to_num(np.ma.filled(colors, 0))
    return colors, np.ones(colors.shape[:2]) if opacity is None else opacity[..., 0], picture


def read_image_shape(path: Path) -> tuple[int, int]:
    """Read the height and width in pixels of an image, after its EXIF orientation, from its header."""
    (height, width), orientation = read_header(path)
    return (width, height) if orientation in (5, 6, 7, 8) else (height, width)


def lay_over(image: Path, pixels: np.ndarray, file: Path) -> np.ndarray:
    """Turn what a `file` holds for an image, (H, W, ...), with that, if EXIF turns it and they lie across.

    Phones write depth and masks so beside an upright photo. Half turns show in no size; they are
    logged, once. Raises `InputError` if both files have a place on the ground, and these differ.
    """
    check_same_place(image, file)
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    if orientation in (5, 6, 7, 8) and (height - width) * (pixels.shape[0] - pixels.shape[1]) > 0:
        return turn(pixels, orientation)
    warn_if_turned(image, file)
    return pixels


def warn_if_turned(image: Path, file: Path) -> None:
    """Warn once if EXIF turns or mirrors an image, and the size of a `file` for it cannot show that."""
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    if orientation in (2, 3, 4) or (orientation in (5, 6, 7, 8) and height == width):
        text = "%s has an EXIF orientation; %s is assumed to match the image as it is displayed"
        log_once(logger, "upright", text, image, file)


def read_header(path: Path) -> tuple[tuple[int, int], int | None]:
    """Read the height and width in pixels of an image as it is stored, and its EXIF orientation."""
    with named_errors(path, "image"):
        return (tiff if is_tiff(path) else pillow).read_header(path)


def read_place(image: Path) -> Georeference:
    """Return where GIS software shows the upright pixels of an image, which it does not turn by EXIF."""
    (height, width), orientation = read_header(image) if image.is_file() else ((1, 1), None)
    corners = turn(np.array([[[0, 0], [width, 0]], [[0, height], [width, height]]]), orientation)
    steps = np.sign(corners[[0, 1], [1, 0]] - corners[0, 0])  # to the next column, and to the next row
    as_stored = np.vstack([np.column_stack([*steps, corners[0, 0]]), [0, 0, 1]])
    place = read_georeference(image)
    matrix = np.reshape((place if place.has_place else IN_QGIS).transform, (2, 3)) @ as_stored
    return place._replace(transform=tuple(matrix.ravel().tolist()))


def is_image(path: Path) -> bool:
    """Return True if a file is an image by its suffix, or by its content if the suffix is unknown.

    Raw files of cameras are not: most are TIFF files, but hold a thumbnail, or values of the sensor.
    """
    kind = Image.registered_extensions().get(path.suffix.lower())
    if kind is not None:
        return kind in _FORMATS
    try:
        with Image.open(path) as image:
            return image.format in _FORMATS and not (image.format == "TIFF" and path.suffix)
    except Exception:  # other files make Pillow raise many kinds of errors
        return False


def to_rgb_array(
    image: Array | Image.Image, *, value_range: ValueRange | None = None, name: str = "the image"
) -> np.ndarray:
    """Convert an image in memory to an RGB array.

    Parameters
    ----------
    image : ndarray, Tensor or PIL image
        Grayscale or RGB, with or without an alpha channel, as integers or as floats in [0, 1]. The shape is
        (H, W), (H, W, C) or (C, H, W), or that of a batch of one image. A tensor may be on any device.
    value_range : pair of float, optional
        Values of black and white, as in `read_image`. With it, floats may have any range.
    name : str
        What an error message calls the image.

    Returns
    -------
    ndarray, shape (H, W, 3)
        uint8, or float32 in [0, 1] if the image has floats. Pixels with a masked or NaN channel are masked
        and mid-gray. The array may share memory with `image`; see `own_copy`.

    Raises
    ------
    InputError
        If the image has another type, shape or range.
    """
    try:
        ImageReader(value_range).check()
        if isinstance(image, Image.Image):
            pixels, orientation = pillow.pixels_of(image), image.getexif().get(ExifTags.Base.Orientation)
            return _to_rgb(StoredImage(turn(pixels, orientation)), value_range, name=name)
        if not isinstance(image, Array):
            raise InputError(f"must be an array, a tensor or a PIL image, got {type(image)}")
        pixels = to_channels_last(image)
        if pixels.dtype.kind not in "iuf":
            raise InputError(f"must contain integers, or floats in [0, 1], got {pixels.dtype}")
        white = 1 if pixels.dtype.kind == "f" else 255
        return _to_rgb(StoredImage(pixels), value_range, name=name, white=white)
    except InputError as error:
        raise InputError(f"{name} {error}") from error


def find_unmasked(values: np.ndarray) -> np.ndarray | None:
    """Return where no channel of an array (H, W, C) is masked, (H, W) bool; None if that is everywhere."""
    return ~np.any(np.ma.getmaskarray(values), axis=2) if np.ma.is_masked(values) else None


def resize_image(image_rgb: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Resize an image (H, W, 3) uint8 to (height, width), bilinearly, with antialiasing."""
    return np.asarray(Image.fromarray(image_rgb).resize(shape[::-1], Image.Resampling.BILINEAR))


def read_stored(path: Path, bands: Bands | None = None, *, whole: bool = False) -> StoredImage:
    """Read an image file with the reader of its kind; errors do not name it.

    By default, the pixels are grey or colours, and an opacity if there are 2 or 4 channels; if `whole`, they
    are all bands.
    """
    stored = tiff.read(path, bands, whole=whole) if is_tiff(path) else pillow.read(path, bands)
    if stored.pixels.dtype.kind == "c":
        raise InputError("has complex pixels; convert it to their amplitude")
    return stored


def _read_picture(path: Path, bands: Bands | None = None) -> StoredImage:
    """Read grey or colours in 8 bits or more."""
    stored = read_stored(path, bands)
    pixels, white = stored.pixels, stored.white
    if pixels.dtype == np.int8:
        pixels = pixels.view(np.uint8)
    if white is not None and white < 255:
        pixels, white = np.rint(pixels * (255 / white)).astype(np.uint8), None
    return stored._replace(pixels=pixels, white=white)


def _split(pixels: np.ndarray) -> tuple[np.ndarray, np.ndarray | None]:
    """Return grey or colours, and the opacity from 0 to 1, (H, W, 1), or None."""
    if pixels.shape[2] not in (2, 4):
        return pixels, None
    opacity = opacity_of(pixels)
    return pixels[..., :-1], opacity / max(1, opacity.max())  # Floats from 0 to 255 have such an alpha too.


def _to_rgb(
    picture: StoredImage, value_range: ValueRange | None, *, name: str, white: int = 255
) -> np.ndarray:
    """Convert a picture as `to_rgb_array` does, to uint8, or to floats if `white` is 1."""
    pixels = picture.pixels
    is_scaled = pixels.dtype != np.uint8 or value_range is not None
    if pixels.shape[2] == 3 and not (is_scaled or picture.is_inverted or np.ma.isMA(pixels)):
        return pixels
    if value_range is None and picture.white:
        value_range = 0, picture.white
    if pixels.dtype.kind == "f":
        pixels = np.ma.masked_where(np.isnan(pixels), pixels)
    is_known = find_unmasked(pixels)
    pixels = np.ma.getdata(pixels)
    if is_known is not None:
        if not is_known.any():
            raise InputError("has no unmasked pixel")
        pixels = np.where(is_known[..., None], pixels, pixels.dtype.type(0))
    colors, opacity = _split(pixels)
    if is_scaled:
        shown = colors if opacity is None else colors * (opacity > 0)
        low, high = map(float, value_range or _default_range(shown, white, name))
    rgb = np.empty((*colors.shape[:2], 3), np.uint8 if white == 255 else np.float32)
    for top in range(0, len(rgb), _N_ROWS):
        rows = slice(top, top + _N_ROWS)
        shown = colors[rows]
        if is_scaled:
            shown = white * ((shown.astype(np.float64) - low) / (high - low)).clip(0, 1)
        if picture.is_inverted:
            shown = white - shown
        if opacity is not None:
            shown = white - opacity[rows] * (white - shown)
        rgb[rows] = np.rint(shown) if white == 255 and shown.dtype.kind == "f" else shown
    if is_known is None:
        return rgb
    rgb = np.where(is_known[..., None], rgb, rgb.dtype.type(white / 2))
    return np.ma.MaskedArray(rgb, np.repeat(~is_known[..., None], 3, axis=2))


def _default_range(colors: np.ndarray, white: int, name: str) -> ValueRange:
    """Return the values that become black and white if no range is given; raise `InputError` if unknown."""
    if colors.dtype.kind != "f":
        top = choose_white(colors)
        text = (
            "%s has values up to %d, so it is read as %d bits (0 to %d), like other such images; set "
            "`value_range` for another range"
        )
        log_once(logger, ("range", top), text, name, colors.max(), top.bit_length(), top)
        return 0, top
    if white == 255:
        raise InputError("has floats of unknown range; give `value_range`, or convert it to 8 or 16 bits")
    if colors.min() < -1e-5 or colors.max() > 1 + 1e-5:  # which filters exceed by rounding
        found = f"{colors.min()} to {colors.max()}"
        advice = "pass it without normalization, or set `value_range` for another range"
        raise InputError(f"must have floats in [0, 1], got {found}; {advice}")
    return 0, 1
