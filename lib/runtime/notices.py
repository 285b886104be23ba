"""Choose what is shown in a run: notices once, quiet runs, no warnings of other libraries."""

import logging
import os
import warnings
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from threading import Event

from lib.runtime.ranks import is_first_rank

RESULT = 25  # level of a log line between INFO and WARNING: a result, which quiet runs log too
logging.addLevelName(RESULT, "RESULT")

quiet = Event()  # set by a script to log only results, warnings and errors, and to show no progress

logged: dict[Hashable, object] = {}  # the first call of `log_once` by its key; a new run clears it
UNUSED_BANDS = "unused bands"  # key of the warning about bands of a file that are not segmented
MISSING_CHANNEL = "missing channel"  # key of the warning about an extra channel without any value

current_file: ContextVar[Path | None] = ContextVar("current_file", default=None)  # of this thread


def log_once(
    logger: logging.Logger, key: Hashable, message: str, *args: object, level: int = logging.WARNING
) -> None:
    """Log a message, unless one with the same key was logged since the start of the run."""
    if is_new(key):
        logger.log(level, message, *args)


def is_new(key: Hashable) -> bool:
    """Return True for the first call with a key since the start of the run."""
    call = object()
    return logged.setdefault(key, call) is call  # in one step, as several threads read images


def skip_warning(key: Hashable) -> None:
    """Keep `log_once` silent about a key, because a more specific warning has covered it."""
    logged.setdefault(key, None)


@contextmanager
def working_on(path: Path) -> Iterator[None]:
    """Let a script name a file in the warnings that other libraries issue in the block."""
    token = current_file.set(path)
    try:
        yield
    finally:
        current_file.reset(token)


def hides_progress() -> bool | None:
    """Return `disable` of a progress bar: True in a quiet run and on ranks above 0, None elsewhere.

    With None, tqdm shows the bar on a terminal only.
    """
    return True if quiet.is_set() or not is_first_rank() else None


def silence_readers() -> None:
    """Switch off what libraries print about files, as errors of a script name the file and the reason."""
    warnings.filterwarnings("ignore", module=r"PIL\.")
    for name in ("PIL", "tifffile", "rasterio", "pyogrio"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    for name in ("matplotlib", "httpx", "httpx2"):  # These log the font cache and each request of a download.
        logging.getLogger(name).setLevel(logging.WARNING)
    os.environ.setdefault("OPENCV_LOG_LEVEL", "OFF")
    os.environ.setdefault("OPENCV_FFMPEG_LOGLEVEL", "-8")
