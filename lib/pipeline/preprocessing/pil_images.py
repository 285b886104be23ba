"""Convert PIL images to upright arrays."""

import numpy as np
from PIL import ExifTags, Image


def pixels_of(image: Image.Image) -> np.ndarray:
    """Return the pixels of an open image, (H, W, C), not turned; the last of 2 or 4 channels is alpha."""
    image.load()  # which turns TIFF files, and finds the EXIF after the pixels of PNG files
    if image.mode == "L" or image.mode.startswith(("I", "F")):
        pixels, transparent = np.asarray(image)[..., None], image.info.get("transparency")
        if transparent is None:
            return pixels
        opaque = 2**8 - 1 if image.mode == "L" else 2**16 - 1
        is_opaque = pixels != transparent
        return np.concatenate([pixels, (opaque * is_opaque).astype(pixels.dtype)], axis=2)
    if image.has_transparency_data:
        image = image.convert("LA" if image.mode == "LA" else "RGBA")
    elif image.mode != "RGB":
        image = image.convert("L" if image.mode == "1" else "RGB")
    return np.asarray(image).reshape(image.height, image.width, -1)


def turn_upright(pixels: np.ndarray, image: Image.Image) -> np.ndarray:
    """Apply the EXIF orientation of an image to the pixels (H, W, ...) that were loaded from it.

    Pillow turns a TIFF file while it loads it, and then removes the orientation.
    """
    return turn(pixels, image.getexif().get(ExifTags.Base.Orientation))


def turn(pixels: np.ndarray, orientation: int | None) -> np.ndarray:
    """Apply an EXIF orientation to an array (H, W, ...), which may be masked."""
    if orientation is None or not 2 <= orientation <= 8:
        return pixels
    if orientation >= 5:
        pixels = pixels.swapaxes(0, 1)
    rows, columns = -1 if orientation in (3, 4, 7, 8) else 1, -1 if orientation in (2, 3, 6, 7) else 1
    return pixels[::rows, ::columns].copy()
