"""The seal of a large file notices any edit, and does not take the memory of the file."""

import sys
from pathlib import Path

import pytest

from lib.files.marks import BLANK_SEAL, check_seal, seal

N_BYTES = 3_000_000


@pytest.mark.parametrize("start", [0, 2**20 - 10, N_BYTES])
@pytest.mark.parametrize("edited", [100, N_BYTES - 100])
def test_a_seal_notices_an_edit_anywhere(tmp_path, start, edited):
    file = tmp_path / "overlay.tif"
    file.write_bytes(bytes(start) + BLANK_SEAL.encode() + bytes(N_BYTES - start))
    seal(file)
    assert check_seal(file) is True
    with file.open("r+b") as opened:
        opened.seek(edited)
        opened.write(b"x")
    assert check_seal(file) is False


def read_peak_megabytes():
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_a_sealed_file_is_not_held_in_memory(tmp_path):
    file = tmp_path / "overlay.tif"
    with file.open("wb") as opened:
        opened.write(BLANK_SEAL.encode())
        opened.truncate(300_000_000)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_peak_megabytes()
    seal(file)
    assert check_seal(file) is True
    assert read_peak_megabytes() - before < 100
