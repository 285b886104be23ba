"""Mark the pictures and label maps that this program writes, so that they are not taken for photos or labels.

The mark of a label map names its pixels, and no longer fits once people have edited them: many programs keep
it in the file. Other formats get a seal, which holds a checksum of all bytes.
"""

import base64
import mmap
import re
import zipfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import numpy as np
from PIL import ExifTags, Image
from PIL.PngImagePlugin import PngInfo
from tifffile import TiffFile

SOFTWARE = "ssn-superpixels"  # the mark: what wrote the file
_MARK = re.compile(rf"{SOFTWARE}( [0-9a-f]{{8}})?".encode())

# This PNG text holds a checksum, by which the propagated masks that nobody has corrected are recognized.
# Unlike the other marks, it does not keep a mask from being used as ground truth.
PROPAGATED = "Propagated"
PARTIAL = "Partial"  # This text marks a keyframe of version 1.23 that lacks objects of its frame.
KEYFRAME = "Keyframe"  # This one marks any saved keyframe. Another text holds its guessed pixels.
_GUESSED = "GuessedBits"
_GUESSED_HEX = "Guessed"  # in version 1.23

# A writer puts this text anywhere in its file, and `seal` replaces the zeros.
BLANK_SEAL = f"{SOFTWARE} seal 00000000"
_SEAL = re.compile(BLANK_SEAL.replace("00000000", "([0-9a-f]{8})").encode())
_BLOCK_BYTES = 2**20  # are read at once for a checksum, because a file in tiles may exceed the memory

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


def add_blank_seal(file: Path) -> None:
    """Add the `BLANK_SEAL` to a finished ZIP, SVG or JSON file, where its readers ignore it."""
    match file.suffix.lower():
        case ".zip" | ".npz":
            with zipfile.ZipFile(file, "a") as archive:
                archive.comment = BLANK_SEAL.encode()
        case ".svg":
            file.write_bytes(file.read_bytes() + f"<!-- {BLANK_SEAL} -->\n".encode())
        case _:
            file.write_bytes(
                file.read_bytes().removesuffix(b"}") + f', "software": "{BLANK_SEAL}"}}'.encode()
            )


def seal(file: Path) -> None:
    """Fill in the `BLANK_SEAL` of a file, if it has one. The seal of a table is a second file."""
    if file.suffix == ".csv":
        seal_file_of(file).write_bytes(b"%08x" % zlib.crc32(file.read_bytes()))
        return
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if (start := content.find(BLANK_SEAL.encode())) >= 0:
            checksum = _checksum_file(opened, start)
            opened.seek(start + len(BLANK_SEAL) - len(checksum))
            opened.write(checksum)


def check_seal(file: Path) -> bool | None:
    """Return whether a file is unchanged since it was sealed, or None if it has no seal."""
    if seal_file_of(file).exists():
        return seal_file_of(file).read_bytes() == b"%08x" % zlib.crc32(file.read_bytes())
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if (found := _SEAL.search(content)) is None:
            return None
        return found[1] == _checksum_file(opened, found.start())


def seal_file_of(table: Path) -> Path:
    """Return the hidden file with the checksum of a table."""
    return table.with_name(f".{table.name}.seal")


def _checksum_file(opened: BinaryIO, seal_start: int) -> bytes:
    """Return the checksum that a file has with a blank seal."""
    checksum = 0
    opened.seek(0)
    while block := opened.read(min(_BLOCK_BYTES, seal_start - opened.tell())):
        checksum = zlib.crc32(block, checksum)
    checksum = zlib.crc32(BLANK_SEAL.encode(), checksum)
    opened.seek(seal_start + len(BLANK_SEAL))
    while block := opened.read(_BLOCK_BYTES):
        checksum = zlib.crc32(block, checksum)
    return b"%08x" % checksum


def _checksum(image: Image.Image) -> str:
    return f"{zlib.crc32(image.tobytes()):08x}"
