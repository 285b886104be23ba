"""Mark the images and label maps that this program writes, so that they are not taken for data.

The mark of a label map holds a checksum of its pixels, because many editors keep the mark in the file.
"""

import base64
import re
import zlib
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image
from PIL.PngImagePlugin import PngInfo
from tifffile import TiffFile

from lib.files.seals import SUPERPIXELS, is_sealed

SOFTWARE = "ssn-superpixels"  # the mark: what wrote the file
_MARK = re.compile(rf"{SOFTWARE}( [0-9a-f]{{8}})?".encode())

# This PNG text holds a checksum, by which the propagated masks that nobody has corrected are recognized.
# Unlike the other marks, it does not keep a mask from being used as ground truth.
PROPAGATED = "Propagated"
PARTIAL = "Partial"  # This text marks a keyframe of version 1.23 that lacks objects of its frame.
KEYFRAME = "Keyframe"  # This one marks any saved keyframe. Another text holds its guessed pixels.
_GUESSED = "GuessedBits"
_GUESSED_HEX = "Guessed"  # in version 1.23

_REACH = 1280  # bytes from either end of a file that hold a palette and the mark, unless GDAL has written it


def mark_of(labels: np.ndarray) -> str:
    """Return the mark of a label map; its type, and the value of pixels without a label, may change."""
    numbers = np.ma.filled(np.ma.asarray(labels, np.int64), -1)
    return f"{SOFTWARE} {zlib.crc32(np.ascontiguousarray(numbers).data):08x}"


def written_by(mark: str = SOFTWARE) -> Image.Exif:
    """Return a mark for a file that Pillow saves."""
    exif = Image.Exif()
    exif[ExifTags.Base.Software] = mark
    return exif


def read_mark(file: Path) -> str:
    """Return the mark in a file that this program wrote; the text is empty for others."""
    if file.suffix.lower() == ".npy" and is_sealed(file, SUPERPIXELS):  # The format has no room for a text.
        return mark_of(np.load(file))
    content = b""
    with suppress(OSError), file.open("rb", buffering=0) as opened:  # errors are reported when it is read
        content = opened.read(_REACH)
        opened.seek(max(0, file.stat().st_size - _REACH))
        content += opened.read(_REACH)
    found = _MARK.search(content)
    if found is None and content[:2] in (b"II", b"MM"):  # GDAL first writes where each strip of pixels is
        with suppress(Exception), TiffFile(file) as tiff:  # which raises many kinds
            text = str(tiff.pages.first.tags.valueof(ExifTags.Base.Software))
            found = _MARK.match(text.encode())
    return found[0].decode() if found else ""


def mark_mask(mask: Image.Image, kind: str) -> PngInfo:
    """Return a mark such as `PROPAGATED` for a mask that Pillow saves as PNG."""
    info = PngInfo()
    info.add_text(kind, _checksum(mask))
    return info


def mark_keyframe(mask: Image.Image, is_guessed: np.ndarray) -> PngInfo:
    """Return the marks of a keyframe, with the pixels (H, W) whose labels come from a propagation."""
    info = mark_mask(mask, KEYFRAME)
    # Pillow rejects a compressed text of more than 1 MiB, so the bits are compressed instead of the text.
    info.add_text(_GUESSED, base64.b64encode(zlib.compress(np.packbits(is_guessed).tobytes())))
    return info


def read_guessed(file: Path) -> np.ndarray | None:
    """Return the guessed pixels (H, W) of a saved keyframe, unless somebody has edited it."""
    if not has_mark(file, KEYFRAME):
        return None
    with suppress(KeyError, ValueError, zlib.error), Image.open(file) as image:  # An editor may cut the text.
        if _GUESSED_HEX in image.info:
            packed = bytes.fromhex(image.info[_GUESSED_HEX])
        else:
            packed = zlib.decompress(base64.b64decode(image.info[_GUESSED]))
        bits = np.unpackbits(np.frombuffer(packed, np.uint8))
        return bits[: image.height * image.width].reshape(image.height, image.width).astype(bool)
    return None


def is_propagated(file: Path) -> bool:
    """Return True for a propagated mask that nobody has edited."""
    return has_mark(file, PROPAGATED)


def has_mark(file: Path, kind: str) -> bool:
    """Return True if a file has a mark of `mark_mask`, and nobody has edited it."""
    # Damaged and oversized files are reported when they are read.
    with suppress(OSError, SyntaxError, ValueError, Image.DecompressionBombError), Image.open(file) as image:
        return kind in image.info and image.info[kind] == _checksum(image)
    return False


def _checksum(image: Image.Image) -> str:
    return f"{zlib.crc32(image.tobytes()):08x}"
