"""Files are whole or missing, earlier results survive, and a folder belongs to one run."""

import errno
import os
import subprocess
import sys
import time

import numpy as np
import pytest
from PIL import Image

from helpers import full_disk
from lib.files.atomic import atomic_path, check_output_file, own_folder, prepare_out_dir
from lib.files.hdf5 import open_hdf5, write_hdf5
from lib.runtime.errors import InputError, RunError

pytestmark = pytest.mark.usefixtures("real_saving")

OWNER = """
import sys
from pathlib import Path
from lib.files.atomic import atomic_path, own_folder
with own_folder(Path(sys.argv[1])), atomic_path(Path(sys.argv[1], "a.png")) as temporary:
    temporary.write_text("half")
    print("owned", flush=True)
    input()
"""


@pytest.mark.parametrize(
    "name", ["a.png", "x" * 251 + ".png", "\u00e4" * 126 + ".h5", "a\nb.png", "12:30.png"]
)
def test_any_name_can_be_written(tmp_path, name):
    path = tmp_path / name
    with atomic_path(path) as temporary:
        assert temporary.suffix == path.suffix
        temporary.write_text("x")
        assert not path.exists()
    assert path.read_text() == "x"
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_write_leaves_earlier_results(tmp_path):
    def write(path, content):
        with atomic_path(path) as temporary:
            temporary.write_text(content[:4])
            if len(content) > 4:
                raise OSError(28, "No space left on device")

    write(tmp_path / "a.txt", "old")
    with pytest.raises(RunError, match=r"cannot write .*a\.txt \(No space left on device\)"):
        write(tmp_path / "a.txt", "a long text")
    (tmp_path / "folder.txt").mkdir()
    with pytest.raises(RunError, match=r"folder\.txt \(Is a directory\)"):
        write(tmp_path / "folder.txt", "new")
    assert (tmp_path / "a.txt").read_text() == "old"
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.slow
def test_a_folder_belongs_to_one_run_until_it_ends(tmp_path):
    folder = tmp_path / "run"
    with pytest.raises(ZeroDivisionError), own_folder(folder):
        raise ZeroDivisionError
    assert not folder.exists()  # it was new, and has no results
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", OWNER, folder], **pipes) as other_run:
        assert other_run.stdout.readline() == b"owned\n"
        before = sorted(folder.iterdir())
        refused = pytest.raises(InputError, match=r"`labels` .*run is in use by another run; wait for it")
        with refused, own_folder(folder, parameter="labels"):
            pass
        assert sorted(folder.iterdir()) == before
        with own_folder(folder, shared=True):
            pass  # such runs divide the work
        other_run.kill()
    assert len(list(folder.glob(".*.partial-*"))) == 1
    with own_folder(folder):
        pass
    assert list(folder.iterdir()) == []


def test_the_temporary_file_of_another_machine_is_removed_after_a_day(tmp_path):
    file = tmp_path / ".1234abcd.partial-00000000-4000000.png"
    file.touch()
    prepare_out_dir(tmp_path)
    assert file.exists()
    os.utime(file, 2 * (time.time() - 90_000,))
    prepare_out_dir(tmp_path)
    assert not file.exists()


def test_outputs_that_cannot_be_written_are_refused_early(tmp_path):
    check_output_file("overlay", tmp_path / "new/a.PNG", (".png", ".jpg"))
    assert (tmp_path / "new").is_dir()
    (tmp_path / "folder.png").mkdir()
    for name, error in (
        ("a.txt", r"`overlay` .*a\.txt: the name must end in \.png, \.jpg"),
        ("folder.png", r"folder\.png is a folder"),
    ):
        with pytest.raises(InputError, match=error):
            check_output_file("overlay", tmp_path / name, (".png", ".jpg"))
    (tmp_path / "file").touch()
    with pytest.raises(InputError, match=r"`out_dir` .*file cannot be written to"):
        prepare_out_dir(tmp_path / "file")


def test_hdf5_on_a_full_disk(tmp_path):
    values = np.random.default_rng(0).integers(0, 9, 100_000)
    with write_hdf5(tmp_path / "a.h5") as (file, _):
        file["values"] = values
    failed = pytest.raises(RunError, match=r"cannot write .*a\.h5")
    with failed, full_disk(100_000), write_hdf5(tmp_path / "a.h5") as (file, _):
        file["values"] = -values
    with open_hdf5(tmp_path / "a.h5") as file:
        np.testing.assert_array_equal(file["values"], values)
    assert len(list(tmp_path.iterdir())) == 1
    (tmp_path / "a.h5").write_bytes(b"no archive")
    with pytest.raises(InputError, match=r"a\.h5 is not a readable HDF5 file"), open_hdf5(tmp_path / "a.h5"):
        pass


@pytest.mark.parametrize("suffix", [".npy", ".tif"])
def test_full_disk_is_named_if_the_writer_drops_the_cause(tmp_path, suffix):
    labels = np.random.default_rng(0).integers(0, 999, (200, 300), np.int32)
    writers = {
        ".npy": lambda path: np.save(path, labels),
        ".tif": lambda path: Image.fromarray(labels).save(path, compression="tiff_adobe_deflate"),
    }
    with (
        pytest.raises(RunError, match=os.strerror(errno.EFBIG)),
        full_disk(10_000),
        atomic_path(tmp_path / f"a{suffix}") as temporary,
    ):
        writers[suffix](temporary)
    assert not any(tmp_path.iterdir())
