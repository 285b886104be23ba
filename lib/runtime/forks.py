"""Keep PyTorch from waiting forever in a forked process, which lacks the threads of its parent.

The package imports this module first, so that it knows the parent even if only a worker loads a model.
"""

import os

_PARENT = os.getpid()


def limit_threads_after_fork() -> None:
    """Let a forked process use one thread from now on. Call this before loading or running a network."""
    import torch  # Importing the package must stay fast.

    if not torch.compiler.is_compiling() and os.getpid() != _PARENT:
        torch.set_num_threads(1)
