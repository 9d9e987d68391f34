"""Makes sure that no process outlives a run of the tests, however the run ends.

Tests start servers and browsers in process groups and sessions of their own, which no signal to the runner reaches. So
the runner splits in two. The worker runs the tests. Its parent, the supervisor, adopts every process below it that
loses its own parent, and ends them all when the worker exits or a signal arrives.
"""

import ctypes
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

STOP_SIGNALS = [signal.SIGHUP, signal.SIGINT, signal.SIGTERM]
#: The seconds that processes have between SIGTERM and SIGKILL, in which they can delete their data.
GRACE_SECONDS = 10.0
POLL_SECONDS = 0.05
#: The option of prctl(2) with which a process adopts the orphans among its descendants.
PR_SET_CHILD_SUBREAPER = 36


def supervise(work: Callable[[], None], grace_seconds: float = GRACE_SECONDS) -> NoReturn:
    """Calls `work` in a child process. Exits with its status, or by the signal that has stopped the run."""
    _adopt_orphans()
    # A signal that the caller ignores stays ignored, as `nohup` expects.
    stop_signals = {number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN}
    for number in stop_signals:
        signal.signal(number, signal.SIG_DFL)
    # The signals are blocked before the fork, so that none is lost: each stays pending until `sigwait` takes it, even
    # if the worker ends at once. The worker unblocks them again.
    awaited = stop_signals | {signal.SIGCHLD}
    original_mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    worker = os.fork()
    if worker == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, original_mask)
        work()
        sys.exit()

    while True:
        received = signal.sigwait(awaited)
        if received in stop_signals:
            _end_descendants(grace_seconds)
            # The supervisor dies by the same signal, so that its caller sees why the run has ended.
            signal.pthread_sigmask(signal.SIG_SETMASK, original_mask)
            signal.raise_signal(received)
            # Only the first process of a container gets here, because it is immune to its own signals.
            sys.exit(128 + received)
        # The signal was SIGCHLD, from the worker or from an adopted process.
        status = _reap_children().get(worker)
        if status is not None:
            _end_descendants(grace_seconds)
            # As in a shell, a death by a signal gives 128 plus the number of the signal.
            sys.exit(status if status >= 0 else 128 - status)


def _adopt_orphans() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot adopt the processes that the tests leave behind")


def _reap_children() -> dict[int, int]:
    """Returns the exit status of each child that has ended, by its ID. A signal gives a negative status."""
    statuses = {}
    with suppress(ChildProcessError):
        while True:
            child, status = os.waitpid(-1, os.WNOHANG)
            if child == 0:
                break
            statuses[child] = os.waitstatus_to_exitcode(status)
    return statuses


def _descendants() -> list[int]:
    """Returns the IDs of all processes below this one. Parents come before their children."""
    children: dict[int, list[int]] = defaultdict(list)
    for folder in Path("/proc").iterdir():
        if not folder.name.isdigit():
            continue
        # The process may have ended by now.
        with suppress(OSError):
            fields_after_name = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            parent = int(fields_after_name[1])
            children[parent].append(int(folder.name))
    found = []
    generation = children[os.getpid()]
    while generation:
        found += generation
        generation = [child for parent in generation for child in children[parent]]
    return found


def _signal_descendants(number: signal.Signals) -> bool:
    """Returns whether any process has got the signal. One that sudo has started is out of our reach."""
    has_reached_any = False
    for process in _descendants():
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process, number)
            has_reached_any = True
    return has_reached_any


def _end_descendants(grace_seconds: float) -> None:
    _signal_descendants(signal.SIGTERM)
    # Some tests pause a server, which could not act on SIGTERM.
    _signal_descendants(signal.SIGCONT)
    deadline = time.monotonic() + grace_seconds
    while _descendants() and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        _reap_children()
    # A process may start another just before it is killed, so this repeats until none is left.
    while _signal_descendants(signal.SIGKILL):
        time.sleep(POLL_SECONDS)
        _reap_children()
