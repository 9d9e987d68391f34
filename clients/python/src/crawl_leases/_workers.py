"""Runs cleanups, such as the release of leases, when a worker process of multiprocessing ends.

Such a worker runs no `atexit` function, and the end of `with multiprocessing.Pool()` sends it SIGTERM.
"""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

#: The cleanups that are due, by the ID of their process.
_cleanups: dict[int, list[Callable[[], None]]] = {}


def at_worker_exit(cleanup: Callable[[], None]) -> None:
    """Registers a cleanup if this process is such a worker."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or multiprocessing.parent_process() is None:
        return
    if os.getpid() not in _cleanups:
        from multiprocessing.util import Finalize

        _cleanups[os.getpid()] = []
        Finalize(None, _clean_up, exitpriority=0)
    if cleanup not in _cleanups[os.getpid()]:
        _cleanups[os.getpid()].append(cleanup)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):  # Only the main thread may set a handler.
            signal.signal(signal.SIGTERM, _terminate)


def _clean_up() -> None:
    for cleanup in _cleanups.get(os.getpid(), ()):
        cleanup()


def _terminate(number: int, _frame: object) -> None:
    """Runs the cleanups, and then lets the process die of the signal."""
    signal.signal(number, signal.SIG_DFL)
    try:
        _clean_up()
    finally:
        signal.raise_signal(number)
