"""A seal notices any edit, leaves its file valid, and does not take the memory of the file."""

import io
import json
import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lib.files.marks import mark_of, read_mark
from lib.files.seals import BLANK_SEAL, SUPERPIXELS, is_sealed, seal

N_BYTES = 3_000_000
LABELS = np.arange(20 * 31, dtype=np.int32).reshape(20, 31)


@pytest.mark.parametrize("start", [0, 2**20 - 10, N_BYTES])
@pytest.mark.parametrize("edited", [100, N_BYTES - 100])
def test_a_seal_notices_an_edit_anywhere(tmp_path, start, edited):
    file = tmp_path / "overlay.tif"
    file.write_bytes(bytes(start) + BLANK_SEAL.encode() + bytes(N_BYTES - start))
    seal(file, "ours")
    assert is_sealed(file, "ours")
    assert not is_sealed(file, "theirs")
    with file.open("r+b") as opened:
        opened.seek(edited)
        opened.write(b"x")
    assert not is_sealed(file, "ours")


def test_an_npy_file_holds_only_its_array_and_is_not_taken_for_data(tmp_path):
    file = tmp_path / "labels.npy"
    np.save(file, LABELS)
    plain = file.read_bytes()
    assert read_mark(file) == ""
    seal(file, SUPERPIXELS)
    assert (len(file.read_bytes()), file.read_bytes()[127:]) == (len(plain), plain[127:])
    np.testing.assert_array_equal(np.load(file), LABELS)
    assert read_mark(file) == mark_of(LABELS)


@pytest.mark.parametrize("suffix", [".png", ".bmp"])
def test_an_image_stays_valid(tmp_path, suffix):
    file, pixels = tmp_path / f"image{suffix}", np.dstack(3 * [LABELS.astype(np.uint8)])
    Image.fromarray(pixels).save(file)
    end = file.read_bytes()[-12:]
    seal(file, "ours")
    content = file.read_bytes()
    Image.open(io.BytesIO(content)).verify()  # the CRC of each chunk
    np.testing.assert_array_equal(Image.open(io.BytesIO(content)), pixels)
    assert content.endswith(end)
    assert suffix == ".png" or int.from_bytes(content[2:6], "little") == len(content)


@pytest.mark.parametrize("name", ["a.csv", "a.json", "a.svg"])
@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
def test_git_may_convert_the_line_ends(tmp_path, name, line_end):
    file = tmp_path / name
    file.write_bytes(b'{\r\n"a":\n1\n}')
    seal(file, "ours")
    file.write_bytes(file.read_bytes().replace(b"\r", b"").replace(b"\n", line_end))
    assert is_sealed(file, "ours")


def test_results_of_version_2_0_open_but_count_as_foreign(tmp_path):
    content = json.dumps({"software": BLANK_SEAL}).encode()
    (tmp_path / "a.json").write_bytes(content.replace(b"00000000", b"%08x" % zlib.crc32(content)))
    (tmp_path / "a.csv").write_bytes(b"a,b\r\n")
    (tmp_path / ".a.csv.seal").write_bytes(b"%08x" % zlib.crc32(b"a,b\r\n"))
    assert not is_sealed(tmp_path / "a.json", SUPERPIXELS)
    assert not is_sealed(tmp_path / "a.csv", SUPERPIXELS)
    with (tmp_path / "a.npy").open("wb") as file:
        np.save(file, LABELS)
        np.save(file, mark_of(LABELS).encode())
    assert read_mark(tmp_path / "a.npy") == mark_of(LABELS)


def read_peak_megabytes():
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_a_sealed_file_is_not_held_in_memory(tmp_path):
    file = tmp_path / "overlay.tif"
    with file.open("wb") as opened:
        opened.write(BLANK_SEAL.encode())
        opened.truncate(300_000_000)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_peak_megabytes()
    seal(file, "ours")
    assert is_sealed(file, "ours")
    assert read_peak_megabytes() - before < 100
