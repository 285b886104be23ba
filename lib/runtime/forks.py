"""Keep PyTorch from waiting forever in a forked process, which lacks the threads of its parent.

The package imports this module first. Its hooks do nothing unless the parent has loaded PyTorch.
"""

import ctypes
import os
import sys
from contextlib import suppress

_OMP_PAUSE_SOFT = 1  # This releases the threads of OpenMP, and keeps its settings.


def _release_threads() -> None:
    """End the idle threads of the parent, so that a child may start its own. They restart when needed."""
    core = sys.modules.get("torch._C")
    if core is not None and core.get_num_threads() > 1:
        with suppress(AttributeError):  # The function needs OpenMP 5.
            ctypes.CDLL(core.__file__).omp_pause_resource_all(_OMP_PAUSE_SOFT)


def _limit_threads() -> None:
    """Start a child with one thread, which is safe with every build of PyTorch."""
    core = sys.modules.get("torch._C")
    if core is not None:
        core.set_num_threads(1)


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(before=_release_threads, after_in_child=_limit_threads)
