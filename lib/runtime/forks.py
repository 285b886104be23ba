"""Keep PyTorch from waiting forever in a forked process, which lacks the threads of its parent.

The package imports this module first. Its hooks do nothing unless the parent has loaded PyTorch.
"""

import ctypes
import os
import sys
from contextlib import suppress

_OMP_PAUSE_SOFT = 1  # This releases the threads of OpenMP, and keeps its settings.
_PF_FORKNOEXEC = 0x40  # Linux sets this flag for a process that was forked, and still runs the same program.


def _is_forked() -> bool:
    """Return True if this process is a fork of another one. Only Linux tells."""
    with suppress(OSError), open("/proc/self/stat", "rb") as file:
        flags = file.read().rpartition(b")")[2].split()[6]
        return bool(int(flags) & _PF_FORKNOEXEC)
    return False


# After a fork without these hooks, OpenMP may count threads that no longer exist. Releasing them would hang.
_MAY_LACK_THREADS = "torch._C" in sys.modules and _is_forked()


def _release_threads() -> None:
    """End the idle threads of the parent, so that a child may start its own. They restart when needed."""
    core = sys.modules.get("torch._C")
    # Threads of earlier work remain after the number was set to 1.
    if core is not None and (core.get_num_threads() > 1 or not _MAY_LACK_THREADS):
        with suppress(AttributeError):  # The function needs OpenMP 5.
            ctypes.CDLL(core.__file__).omp_pause_resource_all(_OMP_PAUSE_SOFT)


def _limit_threads() -> None:
    """Start a child with one thread, which is safe with every build of PyTorch."""
    core = sys.modules.get("torch._C")
    if core is not None:
        core.set_num_threads(1)


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(before=_release_threads, after_in_child=_limit_threads)
