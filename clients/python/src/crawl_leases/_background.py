"""An event loop in a thread of its own. It renews leases also while the crawler is busy.

Whatever the crawler shares with that loop must use the `Future` and the `lock` of this module, which work under gevent.

gevent replaces threads, locks and selectors with its own, at any time in the program's life. The loop still needs a
real thread, so this module also has the thread and the selector that work both with and without those patches.
"""

import asyncio
import atexit
import concurrent.futures
import os
import selectors
import threading
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, TypeVar

from . import _gevent
from ._private.futures import use_real_lock

T = TypeVar("T")

#: Seconds that the program waits at exit for the background loop, which may be stuck on a lock that a greenlet holds.
EXIT_SECONDS = 25

#: It is held to start the loop. There is one for the time before gevent patches the program, and one for after.
_start_locks: dict[bool, AbstractContextManager[object]] = {}
_loop: asyncio.AbstractEventLoop | None = None
#: The tasks of `keep_running` that have not ended.
_tasks: set[asyncio.Task[Any]] = set()
#: Whether `_leave_gevent` has run. From then on, the selector no longer waits in gevent's loop.
_is_exiting = False


class Future(concurrent.futures.Future[T]):
    """A result that comes from another thread. A greenlet that waits for it lets the others run."""

    def __init__(self) -> None:
        super().__init__()
        if _gevent.is_active():
            use_real_lock(self)

    def result(self, timeout: float | None = None) -> T:
        if not self.done() and _gevent.is_active():
            _gevent.wait_until_done(self, timeout)
            timeout = 0  # The wait is over, so the next call only returns the result or raises.
        return super().result(timeout)


def lock() -> AbstractContextManager[object]:
    """Returns a new reentrant lock."""
    return _gevent.RLock() if _gevent.is_active() else threading.RLock()


def submit(coroutine: Coroutine[Any, Any, T]) -> Future[T]:
    """Runs a coroutine in the background loop. To cancel the future cancels the coroutine."""
    future: Future[T] = Future()

    def start() -> None:
        task = keep_running(coroutine)
        task.add_done_callback(finish)

        def pass_on_cancellation(_: object) -> None:
            if future.cancelled():
                call(task.cancel)

        future.add_done_callback(pass_on_cancellation)

    def finish(task: asyncio.Task[T]) -> None:
        # The future stays pending until here, so that the caller can cancel it. It is cancelled before the next call,
        # which wakes those who wait for a cancelled future and returns False for it.
        if task.cancelled():
            future.cancel()
        if future.set_running_or_notify_cancel():
            _complete(future, task.result)
        elif not task.cancelled():
            task.exception()  # Otherwise asyncio would log it.

    call(start)
    return future


def call(function: Callable[..., object], *arguments: object) -> None:
    """Calls a function in the background loop. It costs much less than `submit`, and has no result."""
    loop().call_soon_threadsafe(function, *arguments)


def wait(future: concurrent.futures.Future[T], timeout: float | None = None) -> T:
    """Blocks until the future has its result. If the wait is interrupted or times out, the future is cancelled."""
    try:
        return future.result(timeout)
    except BaseException:
        # KeyboardInterrupt, for example.
        future.cancel()
        raise


def wait_at_exit(future: Future[Any]) -> None:
    """Waits for up to EXIT_SECONDS. No other greenlet runs meanwhile, because it could take another lease."""
    done = _gevent.original("_thread", "allocate_lock")()
    done.acquire()
    future.add_done_callback(lambda _: done.release())
    done.acquire(timeout=EXIT_SECONDS)
    future.result(0)


def loop() -> asyncio.AbstractEventLoop:
    """Returns the background loop, and starts it at the first call."""
    global _loop
    if _loop is None:
        with _start_locks.setdefault(_gevent.is_active(), lock()):
            if _loop is None:
                _loop = _Loop(_selector())
                _start_thread(_loop.run_forever)
    return _loop


def keep_running(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Starts a task that nobody has to await. Call it in the background loop."""
    task = asyncio.get_running_loop().create_task(coroutine)
    # The loop itself does not keep tasks alive.
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def in_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Runs the function in a real thread. Those of `asyncio.to_thread` are greenlets under gevent, and gone at exit."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()
    try:
        _start_thread(partial(_complete, future, function))
    except RuntimeError:
        # Python 3.12 starts no threads at exit.
        _complete(future, function)
    return asyncio.wrap_future(future)


def _complete(future: Future[T], function: Callable[[], T]) -> None:
    """Calls the function, and gives the future its result or its exception."""
    try:
        result = function()
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(result)


def _start_thread(function: Callable[[], object]) -> None:
    if _gevent.is_active():
        _gevent.original("_thread", "start_new_thread")(function, ())
    else:
        threading.Thread(target=function, name="crawl-leases", daemon=True).start()


class _Loop(asyncio.SelectorEventLoop):
    async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
        return await in_thread(partial(_gevent.original("socket", "getaddrinfo"), *arguments, **options))

    def __del__(self) -> None:
        """Does not close the loop. It is freed only after a fork or an interrupted start, and cannot be closed then."""


def _selector() -> selectors.BaseSelector:
    """Returns a selector that waits in gevent's loop once the program is patched, which may happen at any time.

    The sockets and the locks of logging then need that loop to run.
    """

    def select_with_gevent(timeout: float | None = None) -> Any:
        if timeout != 0 and _gevent.is_active() and not _is_exiting:
            _gevent.wait_until_readable(selector.fileno(), timeout)
            timeout = 0
        return select(timeout)

    selector: Any = _gevent.original("selectors", "DefaultSelector")()
    # The other kinds of selectors use functions that gevent patches.
    if hasattr(selector, "fileno"):
        select = selector.select
        selector.select = select_with_gevent
    return selector  # type: ignore[no-any-return]


@atexit.register
def _leave_gevent() -> None:
    """Takes our thread out of gevent's loop, because Python would crash if it freed that loop while it runs."""
    global _is_exiting
    _is_exiting = True
    if _loop is not None and _gevent.is_active():
        # This wakes the selector, and returns when the loop has come out of its present wait.
        wait_at_exit(submit(asyncio.sleep(0)))


def _forget_after_fork() -> None:
    """Lets the child start its own loop, because threads do not survive a fork."""
    global _loop
    _start_locks.clear()
    _loop = None
    _tasks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_after_fork)
