"""Memory that the C library keeps for reuse, and the limit of this process."""

import ctypes
import sys

import numpy as np

from lib.runtime.errors import InputError

_mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if sys.platform == "linux" else None
_TRIM_THRESHOLD, _MMAP_MAX = -1, -4  # parameters of `mallopt`, as numbered in glibc's malloc.h
_BLOCK_BYTES = 31 * 2**20  # glibc never grows its heap for a block of 32 MiB or more
_ALWAYS_FITS = 2**30  # bytes


def check_memory(n_bytes: float, task: str, advice: str) -> None:
    """Raise an InputError if a task needs more memory than this process can get."""
    if n_bytes < _ALWAYS_FITS:
        return
    from distributed.system import memory_limit  # It takes time to load, and knows the limits of containers.

    limit = memory_limit()
    if sys.platform != "win32":
        import resource

        address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
        limit = min(limit, address_space) if address_space > 0 else limit
    if n_bytes > limit:
        needed = f"{task} needs about {n_bytes / 1e9:.0f} GB of memory"
        raise InputError(f"{needed}, but the limit is {limit / 1e9:.0f} GB; {advice}")


def keep_freed_memory(n_bytes: int = 2**31 - 1) -> None:
    """Keep up to `n_bytes` of freed memory for reuse, instead of returning each large block to Linux at once.

    Linux clears every page before it hands it out. The network allocates and frees tensors of about 100 MB
    for every image and step, so clearing would take a third of its time. This permanently changes the
    allocator settings of the process, so only scripts call it. Nothing happens if the C library is not glibc.
    """
    if _mallopt is not None:
        _mallopt(_MMAP_MAX, 0)
        _mallopt(_TRIM_THRESHOLD, n_bytes)


def reserve_heap(n_bytes: int) -> np.ndarray:
    """Leave about `n_bytes` of the heap free for reuse, for as long as the returned small array lives.

    This saves the same time as `keep_freed_memory`, but changes no allocator setting. glibc returns heap
    memory to Linux only from the top, so the free space below the array is reused without being cleared
    again. Pages take no physical memory until they are used. Other allocators are not affected.
    """
    if _mallopt is None or n_bytes < _BLOCK_BYTES:
        return np.empty(0)
    np.empty(_BLOCK_BYTES, np.uint8)  # glibc serves a size from the heap only after one such block was freed
    blocks = [np.empty(_BLOCK_BYTES, np.uint8) for _ in range(n_bytes // _BLOCK_BYTES + 1)]
    topmost = max(blocks, key=lambda block: block.ctypes.data)
    topmost.resize(4096, refcheck=False)  # in place; a smaller block would be cached instead of freed
    return topmost
