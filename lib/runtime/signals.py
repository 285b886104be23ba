"""Stop flag for Ctrl-C and SIGTERM, and signals in worker processes."""

import atexit
import ctypes
import logging
import multiprocessing
import multiprocessing.util  # Its exit handler must be registered before ours, which then runs first.
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any
from weakref import WeakSet

logger = logging.getLogger(__name__)

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)

_workers: WeakSet[multiprocessing.process.BaseProcess] = WeakSet()  # These ignore the stop signals.


class Stop(KeyboardInterrupt):
    """Ctrl-C or SIGTERM, the signal `number`, requested a stop."""

    def __init__(self, number: int) -> None:
        self.number = number


class _InterruptError(KeyboardInterrupt):
    """Interrupts a thread other than the main one. Unlike `Stop`, it can be raised without arguments."""


class StopFlag:
    """Stop request that loops poll between steps, images and frames; only scripts let signals set it."""

    def __init__(self) -> None:
        self._number: int | None = None  # of the signal
        self._interruptible: list[int] = []  # the thread of each open block of `raises_at_once`
        self._lock = threading.RLock()  # The signal handler may run while the main thread holds it.

    @property
    def has_busy_threads(self) -> bool:
        """True if a thread is still in a block of `raises_at_once`."""
        return bool(self._interruptible)

    @property
    def handles_signals(self) -> bool:
        """True in a block of `set_by_signals`."""
        return signal.getsignal(signal.SIGTERM) == self._handle

    def raise_if_set(self) -> None:
        """Raise `Stop` if a signal has set the flag."""
        if self._number is not None:
            raise Stop(self._number)

    @contextmanager
    def raises_at_once(self) -> Iterator[None]:
        """Let a signal raise `Stop` anywhere in this block, which has nothing to save.

        This works in any thread. A call into a library, such as one convolution, is finished first.
        """
        thread = threading.get_ident()
        try:
            self._interruptible.append(thread)
            self.raise_if_set()
            yield
        except _InterruptError:
            pass  # `Stop` is raised below.
        finally:
            with self._lock:
                self._interruptible.remove(thread)
        self.raise_if_set()

    @contextmanager
    def set_by_signals(self) -> Iterator[None]:
        """Let SIGINT and SIGTERM set the flag in this block; works in the main thread only."""
        before = {number: signal.signal(number, self._handle) for number in _STOP_SIGNALS}
        report = sys.unraisablehook

        def report_errors(error: Any) -> None:
            # Ctrl-C in a destructor, as of a data loader, cannot end the run, and is no error.
            if not issubclass(error.exc_type, KeyboardInterrupt):
                report(error)

        sys.unraisablehook = report_errors
        try:
            yield
        finally:
            sys.unraisablehook = report
            for number, handler in before.items():
                signal.signal(number, handler)
            self._number = None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._number is not None and number == signal.SIGINT:
            raise KeyboardInterrupt  # at once, also in a save that hangs
        self._number = number
        # Python runs signal handlers only in the main thread, so the other threads are sent an exception.
        main_thread = threading.get_ident()
        with self._lock:
            for thread in set(self._interruptible) - {main_thread}:
                exception = ctypes.py_object(_InterruptError)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), exception)
        if main_thread in self._interruptible:
            raise Stop(number)


stop_flag = StopFlag()  # one per process, because signals go to processes


@contextmanager
def preparing_run() -> Iterator[None]:
    """Let a signal stop a block that only looks for the inputs of a run, and log that it did."""
    try:
        with stop_flag.raises_at_once():
            yield
    except Stop:
        logger.warning("stopped; nothing was written")
        raise


@contextmanager
def signals_held_back() -> Iterator[None]:
    """Hold stop signals back in a block that starts workers, until `outlive_signals` has run in them.

    Only scripts hold them back. A fork server that starts here keeps the mask for all of its later processes,
    so a program could no longer terminate its own ones.
    """
    if not hasattr(signal, "pthread_sigmask"):  # Windows
        yield
        return
    others = multiprocessing.active_children()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS if stop_flag.handles_signals else ())
    try:
        yield
    finally:
        _workers.update(set(multiprocessing.active_children()).difference(others))
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@atexit.register
def _kill_workers() -> None:
    """End the workers that a traceback keeps alive. Python would send them SIGTERM, and wait forever."""
    for worker in set(multiprocessing.active_children()).intersection(_workers):
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # PyTorch would report the worker as crashed.
        worker.kill()
        worker.join()


def outlive_signals(worker_idx: int = 0) -> None:
    """Let a worker process ignore stop signals, and end with the main process.

    Terminals and clusters signal all processes, and the main process may still need the result.
    """
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    main_process: Any = multiprocessing.parent_process()

    def end_with_it() -> None:  # PyTorch's own check can hang
        main_process.join()
        os._exit(0)  # PyTorch would report any other status as an error

    threading.Thread(target=end_with_it, daemon=True).start()
