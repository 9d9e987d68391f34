"""An event loop in a thread of its own. It renews leases also while the crawler is busy."""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_tasks: set[asyncio.Task[Any]] = set()


def submit(coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
    """Runs a coroutine in the background loop. To cancel the future cancels the coroutine."""
    return asyncio.run_coroutine_threadsafe(coroutine, loop())


def call(function: Callable[..., object], *arguments: object) -> None:
    """Calls a function in the background loop. It costs much less than `submit`, and has no result."""
    loop().call_soon_threadsafe(function, *arguments)


def wait(future: "Future[T]") -> T:
    try:
        return future.result()
    except BaseException:
        # KeyboardInterrupt, for example.
        future.cancel()
        raise


def loop() -> asyncio.AbstractEventLoop:
    global _loop
    with _lock:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="crawl-leases", daemon=True).start()
        return _loop


def keep_running(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """For coroutines that nobody awaits. Call it in the background loop."""
    task = asyncio.get_running_loop().create_task(coroutine)
    # The loop itself does not keep tasks alive.
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


def _forget_after_fork() -> None:
    """Threads do not survive a fork."""
    global _lock, _loop
    _lock = threading.Lock()
    _loop = None
    _tasks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_after_fork)
