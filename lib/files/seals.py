"""Store a checksum in an output file, so that a later run can prove that nobody has edited the file.

The seal is a CRC-32 of all other bytes, combined with the kind of result. It lies where the format allows
metadata, so it survives copying, and the file stays valid. Only a CSV file needs a second file for it.
"""

import mmap
import re
import sqlite3
import zipfile
import zlib
from contextlib import closing, suppress
from pathlib import Path

# The writers of TIFF, JPEG, WebP, HDF5 and MP4 files store one of these texts, and `seal` replaces its zeros.
BLANK_SEAL = "ssn-superpixels seal 00000000"
UNMARKED_SEAL = "superpixels seal 00000000"  # lacks the mark of `read_mark`, so the file can serve as data
SUPERPIXELS = "superpixels"  # the kind of the results of the inference scripts

_PNG_CHUNK = b"ssNS"  # a private chunk, whose last capital tells editors to drop it
# A header that admits no further key holds one bit in each space or tab before its closing brace.
_BLANKS = 32 * b" "
_TEXT_SEAL = rb"superpixels seal ([0-9a-f]{8})"
_SEALS = {
    ".png": rb"\0\0\0\x04" + _PNG_CHUNK + rb"(.{8})",
    ".npy": rb"\A.{10}{[^}]*([ \t]{32})}",
    ".safetensors": rb"}([ \t]{32})}",
}
_LINE_ENDS = {".csv": b"\r\n", ".json": b"\n", ".geojson": b"\n", ".svg": b"\n"}  # Git may convert them.


def seal(file: Path, kind: str) -> None:
    """Seal a finished file as a result of this kind."""
    suffix = file.suffix.lower()
    if suffix == ".csv":
        seal_file_of(file).write_bytes(_encode(checksum(file) ^ zlib.crc32(kind.encode()), suffix))
        return
    if _find_seal(file) is None:
        _add_blank_seal(file)
    found = _find_seal(file)
    assert found is not None, f"the writer of {file} has stored no blank seal"
    value = _encode(checksum(file, found[0]) ^ zlib.crc32(kind.encode()), suffix)
    with file.open("r+b") as opened:
        opened.seek(found[0])
        opened.write(value)


def is_sealed(file: Path, kind: str) -> bool:
    """Return True if a file is unchanged since it was sealed as a result of this kind."""
    suffix = file.suffix.lower()
    if suffix == ".gpkg":
        return _is_layer_sealed(file, kind)
    if suffix == ".csv":
        start, stored = None, seal_file_of(file).read_bytes() if seal_file_of(file).is_file() else b""
    else:
        start, stored = _find_seal(file) or (None, b"")
    return bool(stored) and stored == _encode(checksum(file, start) ^ zlib.crc32(kind.encode()), suffix)


def seal_file_of(table: Path) -> Path:
    """Return the file with the seal of a CSV file."""
    return table.with_name(f"{table.name}.seal")


def layer_seal(database: sqlite3.Connection, layer: str) -> str:
    """Return the description that seals a layer of a GeoPackage. Other layers may be edited."""
    value = 0
    for row in database.execute(f"SELECT * FROM {layer}"):
        value = zlib.crc32(repr(row).encode(), value)
    return f"ssn-superpixels {value:08x}"


def checksum(file: Path, seal_start: int | None = None) -> int:
    """Return the CRC-32 of a file, in which the seal at this offset counts as blank."""
    suffix, value, size = file.suffix.lower(), 0, file.stat().st_size
    parts = [(size, b"")] if seal_start is None else [(seal_start, _encode(0, suffix)), (size, b"")]
    with file.open("rb") as opened:
        for end, blank in parts:
            while block := opened.read(min(2**20, end - opened.tell())):  # A file may exceed the memory.
                if suffix in _LINE_ENDS:
                    block = block.replace(b"\r", b"").replace(b"\n", _LINE_ENDS[suffix])
                value = zlib.crc32(block, value)
            value = zlib.crc32(blank, value)
            opened.seek(end + len(blank))
    return value


def _is_layer_sealed(file: Path, layer: str) -> bool:
    """Return True if a GeoPackage lacks a layer, or holds it as it was written."""
    query = "SELECT description FROM gpkg_contents WHERE table_name = ? COLLATE NOCASE"
    uri = f"{file.absolute().as_uri()}?immutable=1"
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as database:
        found = database.execute(query, [layer]).fetchone()
        return found is None or found[0] == layer_seal(database, layer)
    return False


def _find_seal(file: Path) -> tuple[int, bytes] | None:
    """Return the offset and the bytes of the seal in a file."""
    pattern = re.compile(_SEALS.get(file.suffix.lower(), _TEXT_SEAL), re.DOTALL)
    with suppress(OSError, ValueError), file.open("rb") as opened:  # unreadable or empty
        content = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
        if found := pattern.search(content):
            return found.start(1), found[1]
    return None


def _encode(value: int, suffix: str) -> bytes:
    """Return a seal as a format stores it."""
    if suffix == ".png":  # The CRC of the chunk follows its data.
        return value.to_bytes(4) + zlib.crc32(_PNG_CHUNK + value.to_bytes(4)).to_bytes(4)
    if suffix in _SEALS:
        return f"{value:032b}".replace("0", " ").replace("1", "\t").encode()
    return b"%08x" % value


def _add_blank_seal(file: Path) -> None:
    """Make room for a seal where the readers of a format ignore it."""
    suffix, text = file.suffix.lower(), BLANK_SEAL.encode()
    if suffix in (".zip", ".npz", ".pth", ".pt2"):
        with zipfile.ZipFile(file, "a") as archive:
            archive.comment = text
        return
    content = bytearray(file.read_bytes())
    match suffix:
        case ".png":  # before the final chunk, which has 12 bytes
            content[-12:-12] = (4).to_bytes(4) + _PNG_CHUNK + _encode(0, suffix)
        case ".npy":  # The brace moves into the padding of the header.
            content[:128] = content[:128].replace(b"}" + _BLANKS, _BLANKS + b"}")
        case ".safetensors":  # The first 8 bytes hold the length of the header.
            length = int.from_bytes(content[:8], "little")
            brace = content.rindex(b"}", 8, 8 + length)
            content[brace:brace] = _BLANKS
            content[:8] = (length + len(_BLANKS)).to_bytes(8, "little")
        case ".bmp":  # in the gap before the pixels; the header holds the file size and their offset
            offset, gap = int.from_bytes(content[10:14], "little"), text.ljust(32)
            content[offset:offset] = gap
            content[2:6] = len(content).to_bytes(4, "little")
            content[10:14] = (offset + len(gap)).to_bytes(4, "little")
        case ".onnx":  # the protobuf field `doc_string` of the model
            content += bytes([6 << 3 | 2, len(text)]) + text
        case ".svg":
            content += b"<!-- " + text + b" -->\n"
        case ".json" | ".geojson":
            content[-1:] = b', "software": "' + text + b'"}'
    file.write_bytes(content)
