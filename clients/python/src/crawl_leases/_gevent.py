"""What the background loop needs in a program that gevent has patched.

gevent turns threads into greenlets. But asyncio allows one running loop in a thread, so ours needs a real one. The
locks of gevent can lose a wake-up that comes from another thread, so greenlets wait for that loop in the ways below.
"""

import _thread
import importlib.util
import sys
from concurrent.futures import Future
from contextlib import closing
from functools import cache
from typing import Any

#: The seconds for which a greenlet that waits for a lock stops the others. That is nearly always enough to get it.
LOCK_SECONDS = 0.05
#: The seconds for which it then lets them run, because the owner of the lock may be waiting for one of them.
YIELD_SECONDS = 0.001
#: The event of gevent's loop for a file that can be read.
READABLE = 1


def is_active() -> bool:
    """Whether gevent has patched this program's threads or sockets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and any(map(monkey.is_module_patched, ("threading", "socket")))


def original(module: str, name: str) -> Any:
    """Returns a function or a class of the standard library as it is without gevent."""
    if is_active():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(importlib.import_module(module), name)


@cache
def original_subprocess() -> Any:
    """Returns a new copy of the module. The patched one can start a process only in the main thread."""
    spec = importlib.util.find_spec("subprocess")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def wait_until_readable(file: int, seconds: float | None) -> None:
    """Waits for the file descriptor, at most for `seconds`. This thread's gevent loop runs meanwhile."""
    gevent = sys.modules["gevent"]
    hub = gevent.get_hub()
    with gevent.Timeout(seconds, False), closing(hub.loop.io(file, READABLE)) as watcher:
        hub.wait(watcher)


def wait_until_done(future: "Future[Any]", seconds: float | None) -> None:
    """Lets the other greenlets run until another thread has completed the future."""
    gevent = sys.modules["gevent"]
    lock = _thread.RLock()
    waiter = gevent.hub.Waiter()
    is_waiting = True

    def wake(_: object) -> None:
        with lock:
            if is_waiting:
                watcher.send()

    # This kind of watcher is the only part of gevent that is made for calls from other threads.
    with gevent.Timeout(seconds, False), gevent.get_hub().loop.async_() as watcher:
        try:
            watcher.start(waiter.switch, None)
            future.add_done_callback(wake)
            waiter.get()
        finally:
            with lock:
                is_waiting = False


class RLock:
    """A reentrant lock for both greenlets and real threads."""

    def __init__(self) -> None:
        #: All greenlets of a thread can hold this lock together, so `_owners` tells them apart.
        self._lock = _thread.RLock()
        self._owners: list[object] = []

    def __enter__(self) -> None:
        gevent = sys.modules["gevent"]
        caller = gevent.getcurrent()
        while True:
            if self._lock.acquire(timeout=LOCK_SECONDS):
                if not self._owners or self._owners[0] is caller:
                    self._owners.append(caller)
                    return
                self._lock.release()
            gevent.sleep(YIELD_SECONDS)

    def __exit__(self, *_: object) -> None:
        self._owners.pop()
        self._lock.release()
