"""Errors that a script reports in one line, without a traceback."""

import difflib
import glob
import importlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType


class InputError(ValueError):
    """A file, folder or setting cannot be used; the message names it and says what was expected.

    This is a subclass of `ValueError`. The message is one line. Parameter names are in backquotes, and a
    script replaces them with its options.

    Parameters
    ----------
    message : str
        What is wrong, and what was expected.
    parameter : str, optional
        Name of the parameter at fault.
    """

    def __init__(self, message: str, *, parameter: str | None = None) -> None:
        super().__init__(message if parameter is None else f"`{parameter}` {message}")


class DamagedFileError(InputError):
    """The content of a file is damaged; reading it again does not help."""


class RunError(RuntimeError):
    """A run cannot continue, for example because its loss diverges or the disk is full."""


class OtherRankError(Exception):
    """Another rank failed and has reported its error."""


def missing_path(path: Path | str, kind: str, *others: Path) -> InputError:
    """Return the error for a path that a user gave and that is not a `kind`, such as "video file".

    The message suggests the most similar path next to the first part that does not exist, or one of `others`.
    """
    nearest = _nearest_of_others(Path(path), others)
    missing = Path(path)
    while not missing.parent.is_dir():
        missing = missing.parent
    if nearest is None and not missing.exists():
        names = difflib.get_close_matches(missing.name, os.listdir(missing.parent), n=1)
        nearest = missing.parent / names[0] if names else None
    advice = f"; did you mean {nearest}?" if nearest else ""
    return InputError(f"no {kind} {path}{advice}")


def _nearest_of_others(path: Path, others: Sequence[Path]) -> Path | None:
    """Return the file that a path may mean, if it has no folder or names the folder of that file.

    A path into another folder means another file, even with the same name: every training run has its own
    best_model.pth. So does a path with an almost identical neighbor, such as last_model.pth.
    """
    known = {other.name: other for other in others if path.parent.name in ("", other.parent.name)}
    neighbors = [file.name for file in path.parent.glob(f"*{glob.escape(path.suffix)}")] if known else []
    if difflib.get_close_matches(path.name, neighbors, cutoff=0.8):
        return None
    names = difflib.get_close_matches(path.name, known, n=1)
    return known[names[0]] if names else None


# In errors of PyTorch on a GPU and on a CPU, of other libraries, of the system, and of OpenCV.
_OUT_OF_MEMORY = (
    *("out of memory", "DefaultCPUAllocator", "STATUS_ALLOC_FAILED", "_ALLOCATION_FAILED"),
    *("Cannot allocate memory", "Insufficient memory"),
)
# In errors of PyTorch if cuDNN has no room for its workspace. They have other causes too.
_NO_ALGORITHM = "unable to find an engine", "Unable to find a valid cuDNN algorithm"


def is_out_of_memory(error: BaseException) -> bool:
    """Return True if a library, or PyTorch on any device, ran out of memory."""
    is_told = not isinstance(error, InputError) and any(part in str(error) for part in _OUT_OF_MEMORY)
    return is_told or isinstance(error, MemoryError)


def may_be_out_of_memory(error: BaseException) -> bool:
    """Return True if a smaller batch may avoid an error."""
    return is_out_of_memory(error) or any(part in str(error) for part in _NO_ALGORITHM)


MORE_SHARED_MEMORY = "enlarge the paging file" if sys.platform == "win32" else "raise --shm-size in Docker"
LOST_WORKER = f"a worker process crashed or was killed; lower `n_workers`, or {MORE_SHARED_MEMORY}"

# In errors of PyTorch on any system, on POSIX, and on Windows.
_LOST_WORKER = (
    "DataLoader worker (pid",
    "allocate shared memory",
    "Couldn't open shared",
    "view of shared file",
)


def is_lost_worker(error: BaseException) -> bool:
    """Return True if a worker of a `DataLoader` was killed, or ran out of shared memory."""
    return any(part in str(error) for part in _LOST_WORKER)


def size_text(shape: tuple[int, ...]) -> str:
    """Return the size of an array (H, W, ...) as text, width first, as in image viewers."""
    return f"{shape[1]}x{shape[0]}"


def count_text(count: int, noun: str) -> str:
    """Return a count with the singular or the plural of a regular noun, such as "1 image" or "2 images"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def describe_cause(error: BaseException) -> str:
    """Return the type and the text of the first error in a chain, in one line. Libraries wrap the reason."""
    while error.__cause__ is not None:
        error = error.__cause__
    return " ".join(f"{type(error).__name__}: {error}".split())


def need(package: str, hint: str) -> ModuleType:
    """Import a package; raise `InputError` if it is missing: `hint` says what needs it, and how to get it."""
    try:
        return importlib.import_module(package)
    except (ImportError, OSError, AttributeError) as error:  # The last comes from a mismatch of versions.
        if isinstance(error, ModuleNotFoundError) and package.startswith(error.name or package):
            raise InputError(hint) from error
        raise InputError(
            f"{package} is installed, but cannot be loaded ({describe_cause(error)}); {hint}"
        ) from error
