"""Read the formats of Pillow, such as JPEG and PNG, with all of their bits."""

import io
import logging
import re
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image, PngImagePlugin

from lib.files.palettes import is_lookup_table, log_lookup_table
from lib.files.reading import Bands, StoredImage
from lib.pipeline.preprocessing.pil_images import pixels_of, turn_upright
from lib.runtime.errors import need
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# Bytes; programs that generate images store long prompts and histories in PNG files.
PngImagePlugin.MAX_TEXT_CHUNK = PngImagePlugin.MAX_TEXT_MEMORY = 2**28

_JPEG_END = b"\xff\xd9"
_JPEG_FILLER = bytes.fromhex("7fbfdfef") * 64  # codes that change any cell that they reach

_PNG_END = 2**17  # bytes in which notes behind the pixels are looked for


def read(path: Path, bands: Bands | None = None) -> StoredImage:
    """Read an image file upright, or some of its bands. Pillow raises many kinds of errors."""
    with Image.open(path) as image:
        if getattr(image, "is_animated", False) and image.format not in ("PSD", "TIFF"):  # layers, and pages
            text = "%s contains several images; only the first image of such files is read; `video` reads all"
            log_once(logger, "several pictures", text, path)
        codec, _, _, layout = image.tile[0] if image.tile else ("", (), 0, "")  # such as "RGB;16B"
        try:
            pixels = pixels_of(image)
        except OSError:
            if image.format not in ("JPEG", "MPO"):
                raise
            pixels = pixels_of(_complete_jpeg(path.read_bytes()))
        white, is_lossy = None, image.format in ("JPEG", "MPO", "AVIF")
        if codec.startswith("ppm") and isinstance(layout, tuple):
            largest = layout[1]  # by the header; Pillow stretches the values to whole bytes
            wide = read_wide_colors(path) if pixels.shape[2] == 3 and largest > 255 else None
            if wide is None:
                scaled = pixels * (largest / (255 if pixels.dtype == np.uint8 else 2**16 - 1))
                wide = np.rint(scaled).astype(np.min_scalar_type(largest))
            pixels, white = wide, None if largest in (2**8 - 1, 2**16 - 1) else largest
        elif image.mode == "P" and image.format != "GIF" and not image.has_transparency_data:
            if is_lookup_table(np.reshape(image.getpalette() or [], (-1, 3)), lambda: np.asarray(image)):
                log_lookup_table(path)
                pixels = np.asarray(image)[..., None]
        elif image.format == "WEBP":
            is_lossy = b"VP8L" not in path.read_bytes()  # the name of pixels without a loss
        elif "I;12" in str(layout):
            white = 2**12 - 1
        elif image.mode == "L" and ("L;2" in str(layout) or "L;4" in str(layout)):
            white = 3 if "L;2" in str(layout) else 15
            pixels = pixels // (255 // white)  # Pillow spreads these grays over 0 to 255.
        elif ";16" in str(layout) and image.mode.startswith("RGB"):  # Pillow keeps 8 bits
            wide = read_wide_colors(path)
            if wide is not None:
                pixels = wide[..., [0, 3]] if "LA;" in str(layout) else wide
        pixels = turn_upright(pixels, image)
        has_opacity, has_colors = pixels.shape[2] in (2, 4), pixels.shape[2] >= 3
        stored = StoredImage(pixels, white, has_opacity, is_lossy=is_lossy, has_colors=has_colors)
        stored = stored._replace(alpha_band=pixels.shape[2] if has_opacity else None)
        return stored if bands is None else stored.with_bands(bands)


def read_header(path: Path) -> tuple[tuple[int, int], int | None]:
    """Read the height and width in pixels of an image as it is stored, and its EXIF orientation."""
    with Image.open(path) as image:
        exif = Image.Image.getexif(image)  # that of PNG files decodes the pixels to look behind them
        if image.format == "PNG" and not exif:
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - _PNG_END))
                late = re.search(rb"eXIf((II|MM).*)", file.read(), re.DOTALL)
            exif.load(late[1] if late else b"")
        return (image.height, image.width), exif.get(ExifTags.Base.Orientation)


def read_rgb_profile(path: Path) -> bytes | None:
    """Return the ICC profile of an image file, if Pillow finds one that describes RGB values."""
    with suppress(OSError, SyntaxError, ValueError, Image.DecompressionBombError), Image.open(path) as image:
        profile = image.info.get("icc_profile")
        return profile if isinstance(profile, bytes) and profile[16:20] == b"RGB " else None
    return None


def read_wide_colors(path: Path) -> np.ndarray | None:
    """Read an image of 9 to 16 bits, (H, W, C) uint16, with OpenCV; None if it cannot, or finds 8 bits."""
    cv2 = need("cv2", "16-bit color images need OpenCV: pip install opencv-python-headless")
    pixels = cv2.imdecode(np.fromfile(path, np.uint8), cv2.IMREAD_UNCHANGED)
    if pixels is None or pixels.dtype != np.uint16:
        return None
    return pixels[..., None] if pixels.ndim == 2 else pixels[..., [2, 1, 0, 3][: pixels.shape[2]]]


def _complete_jpeg(data: bytes) -> Image.Image:
    """Return the picture of a JPEG file that lacks its end marker; raise `OSError` if pixels are missing too.

    Missing pixels are decoded from whatever follows, and so differ if other bytes do.
    """
    data = data.removesuffix(_JPEG_END[:1])
    image, other = (Image.open(io.BytesIO(data + rest + _JPEG_END)) for rest in (b"", _JPEG_FILLER))
    if not np.array_equal(np.asarray(image), np.asarray(other)):
        raise OSError("image file is truncated")
    return image
