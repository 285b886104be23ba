"""Sequences of frames that are loaded when they are needed, so that a long video takes little memory."""

import pickle
import shutil
import tempfile
import weakref
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from pathlib import Path
from threading import Lock
from typing import IO, Any

from lib.files.atomic import name_failed_write
from lib.runtime.errors import InputError
from lib.video.regions import FrameRegions

_MAX_IN_MEMORY = 2**26  # bytes; a larger graph moves to a temporary file
_N_CACHED = 16  # frames


class LazyFrames(Sequence[FrameRegions]):
    """The frames that `load` returns for some keys. A slice is lazy too."""

    def __init__(self, load: Callable[[Any], FrameRegions], keys: Sequence) -> None:
        self._load, self._keys = load, keys

    def __len__(self) -> int:
        return len(self._keys)

    def __getitem__(self, idx: Any) -> Any:
        if isinstance(idx, slice):
            return LazyFrames(self._load, self._keys[idx])
        return self._load(self._keys[idx])


class FrameStore:
    """A temporary file of frames, which any thread may `load` by the keys that `add` returns."""

    def __init__(self) -> None:
        self._file, self._lock = tempfile.SpooledTemporaryFile(_MAX_IN_MEMORY), Lock()  # noqa: SIM115
        self.load = lru_cache(_N_CACHED)(partial(_read, self._file, self._lock))
        weakref.finalize(self, self._file.close)

    def add(self, frame: FrameRegions) -> int:
        """Append a frame, and return its key."""
        with self._lock, name_failed_write(Path(tempfile.gettempdir())):
            offset = self._file.seek(0, 2)
            pickle.dump(frame, self._file, pickle.HIGHEST_PROTOCOL)
        return offset


def check_disk(n_bytes: float, task: str, advice: str) -> None:
    """Raise an InputError if a `FrameStore` would not fit into the folder of temporary files."""
    folder = tempfile.gettempdir()
    if n_bytes > max(_MAX_IN_MEMORY, n_free := shutil.disk_usage(folder).free):
        needed = f"{task} needs at least {n_bytes / 1e9:.3g} GB in {folder}, which has {n_free / 1e9:.3g} GB"
        raise InputError(f"{needed}; set TMPDIR to a folder on a larger disk, or {advice}")


def _read(file: IO[bytes], lock: Lock, offset: int) -> FrameRegions:
    with lock:
        file.seek(offset)
        return pickle.load(file)
