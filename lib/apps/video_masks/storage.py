"""Sequences of frames that are loaded when they are needed, so that a long video takes little memory."""

import mmap
import os
import pickle
import shutil
import tempfile
import weakref
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from threading import Lock
from typing import IO, Any, NamedTuple

from lib.apps.video_masks.regions import FrameRegions
from lib.files.atomic import name_failed_write
from lib.runtime.errors import InputError

_MAX_IN_MEMORY = 2**26  # bytes; the rest of a larger graph is kept in a temporary file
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


class _Record(NamedTuple):
    """The position of a frame in a temporary file."""

    descriptor: int
    offset: int
    n_bytes: int


type Key = bytes | _Record  # The first frames stay in memory, and are their own keys.


class FrameStore:
    """Temporary storage for frames, which any thread or forked process may `load` by the keys of `add`.

    A forked process shares the position in the file of its parent. It therefore appends to a file of its own,
    and all reading is done by memory maps, which have no position.
    """

    def __init__(self) -> None:
        self._files: dict[int, IO[bytes]] = {}  # by process ID
        self._n_bytes, self._lock = 0, Lock()
        self.load = lru_cache(_N_CACHED)(_read)

    def add(self, frame: FrameRegions) -> Key:
        """Append a frame, and return its key."""
        content = pickle.dumps(frame, pickle.HIGHEST_PROTOCOL)
        with self._lock, name_failed_write(Path(tempfile.gettempdir())):
            self._n_bytes += len(content)
            if self._n_bytes <= _MAX_IN_MEMORY:
                return content
            if (file := self._files.get(os.getpid())) is None:
                file = self._files[os.getpid()] = tempfile.TemporaryFile()  # noqa: SIM115
                weakref.finalize(self, file.close)
            offset = file.seek(0, os.SEEK_END)
            file.write(content)
            file.flush()
        return _Record(file.fileno(), offset, len(content))


def check_disk(n_bytes: float, task: str, advice: str) -> None:
    """Raise an InputError if a `FrameStore` would not fit into the folder of temporary files."""
    folder = tempfile.gettempdir()
    if n_bytes > max(_MAX_IN_MEMORY, n_free := shutil.disk_usage(folder).free):
        needed = f"{task} needs at least {n_bytes / 1e9:.3g} GB in {folder}, which has {n_free / 1e9:.3g} GB"
        raise InputError(f"{needed}; set TMPDIR to a folder on a larger disk, or {advice}")


def _read(key: Key) -> FrameRegions:
    if isinstance(key, bytes):
        return pickle.loads(key)
    skipped = key.offset % mmap.ALLOCATIONGRANULARITY  # A map must start at a multiple of it.
    length, start = skipped + key.n_bytes, key.offset - skipped
    with mmap.mmap(key.descriptor, length, access=mmap.ACCESS_READ, offset=start) as content:
        return pickle.loads(content[skipped:])
