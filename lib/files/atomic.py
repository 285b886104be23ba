"""Write files completely or not at all, in folders that can be written to and belong to one run."""

import errno
import logging
import os
import re
import secrets
import socket
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from filelock import FileLock, Timeout

from lib.runtime.errors import InputError, RunError
from lib.runtime.notices import log_once
from lib.runtime.ranks import is_first_rank, on_first_rank

logger = logging.getLogger(__name__)

LOCK = ".lock"  # file in a folder; it exists while a run owns the folder

_LEFT_AFTER = 86_400  # seconds without a write: the process of a temporary file has ended
_HOST = f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"  # Machines may share a folder.


@contextmanager
def atomic_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path of `write_beside`, and rename it to `path` on success."""
    with write_beside(path) as temporary:
        yield temporary
    try:
        with name_failed_write(path):
            temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def write_beside(path: Path) -> Iterator[Path]:
    """Yield a temporary path next to `path`, and remove its file on failure.

    The temporary name keeps the suffix, because writers choose the format by it. The content is on the disk
    when the block ends, so a power cut after a renaming leaves the old file or the new one. A failed write,
    for example on a full disk, raises `RunError`.
    """
    temporary = path.with_name(f".{secrets.token_hex(4)}.partial-{_HOST}-{os.getpid()}{path.suffix}")
    with name_failed_write(path), ExitStack() as on_failure:
        if path.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        on_failure.callback(temporary.unlink, missing_ok=True)
        try:
            yield temporary
            with temporary.open("r+b") as file:
                try:
                    os.fsync(file.fileno())
                except OSError as error:
                    if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # network drives that cannot wait
                        raise
        except OSError:  # NumPy and libtiff drop the cause, such as a full disk, which another write reveals
            with temporary.open("ab") as file:
                file.write(bytes(2**20))
            raise
        except RunError as error:  # The writer has used this function too.
            raise RunError(str(error).replace(temporary.name, path.name)) from error
        on_failure.pop_all()


@contextmanager
def name_failed_write(file: Path | str) -> Iterator[None]:
    """Turn an error of the operating system into a `RunError` that names the file, or describes it."""
    try:
        yield
    except OSError as error:
        raise RunError(f"cannot write {file} ({error.strerror or error})") from error


def check_output_file(parameter: str, path: Path, suffixes: tuple[str, ...]) -> None:
    """Raise `InputError` unless a file can be written and its name ends in one of `suffixes`."""
    if path.suffix.lower() not in suffixes:
        raise InputError(f"{path}: the name must end in {', '.join(suffixes)}", parameter=parameter)
    if path.is_dir():
        raise InputError(f"{path} is a folder", parameter=parameter)
    prepare_out_dir(path.parent, parameter=parameter)


def prepare_out_dir(out_dir: Path, *, parameter: str = "out_dir") -> None:
    """Create a folder, and remove the temporary files that killed processes left there.

    Raises `InputError` if it cannot be written to.
    """
    try:
        out_dir.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=out_dir):
            pass
    except OSError as error:
        raise InputError(f"{out_dir} cannot be written to ({error.strerror})", parameter=parameter) from error
    remove_leftovers(out_dir)


def remove_leftovers(folder: Path) -> None:
    """Remove the temporary files of ended processes. Those of other machines are removed after a day."""
    for path in folder.glob(".*.partial-*"):
        with suppress(OSError):  # another run has just removed it
            writer = re.search(rf"\.partial-{_HOST}-(\d+)", path.name)
            if (writer and _has_ended(int(writer[1]))) or time.time() - path.stat().st_mtime > _LEFT_AFTER:
                path.unlink()


def _has_ended(pid: int) -> bool:
    """Return True if no process has this ID. On Windows, the test would end the process."""
    try:
        if os.name == "posix":
            os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


@contextmanager
def own_folder(folder: Path, *, shared: bool = False, parameter: str = "out_dir") -> Iterator[None]:
    """Own a folder during a block, so that no second run writes to it; the first rank owns it for all.

    A missing folder is made, and removed if it is empty at the end, as after an error in the input. Runs that
    are `shared` divide their work themselves, and own nothing.

    Raises `InputError` if another run owns the folder, or it cannot be written to.
    """
    is_new = not folder.exists()
    try:
        with ExitStack() as stack:

            def own() -> None:
                prepare_out_dir(folder, parameter=parameter)
                if not shared and not stack.enter_context(locked(folder / LOCK)):
                    text = f"{folder} is in use by another run; wait for it, or choose another folder"
                    raise InputError(text, parameter=parameter)

            on_first_rank(own)
            yield
    finally:
        if is_new and not shared and is_first_rank():
            with suppress(OSError):  # the folder is not empty
                folder.rmdir()


@contextmanager
def locked(path: Path, *, wait: bool = False) -> Iterator[bool]:
    """Lock a file, which is made for it, during a block; yield False if another run has locked it.

    Or `wait` for that run.

    The operating system releases the lock when the process ends, even if it is killed. On drives without
    locks, every run gets one, and a warning is logged.
    """
    # A marker in place of a missing lock would outlive a killed run.
    lock, is_free = FileLock(path, thread_local=False, fallback_to_soft=False), True
    try:
        lock.acquire(blocking=wait)
    except Timeout:
        is_free = False
    except OSError as error:
        text = "%s cannot be locked (%s); do not start a second run in this folder"
        log_once(logger, (LOCK, path.parent), text, path, error.strerror or error)
    try:
        yield is_free
    finally:
        if is_free:
            with suppress(OSError):  # Windows, where the file stays
                path.unlink()
            lock.release()
