"""The requests that wait for a lease of one site.

`Pool.acquire` adds a `Waiter` to the site's `Queue`. It gets a ticket, which is the right to send one request.
"""

from collections import deque
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from .._background import Future
from ..errors import LeaseError
from .retry_exits import Tried


@dataclass(eq=False)
class Waiter:
    #: The exits through which its page has failed. It is None for a first attempt.
    tried: Tried | None
    #: It is polled, and returns True once the request no longer wants to wait.
    gives_up: Callable[[], bool]
    #: The request's host, if the leases serve several.
    host: str | None = None
    #: Whether it can be sent again. A request that cannot, such as a POST, must not test a bad exit.
    can_retry: bool = True
    #: Whether it is a POST with a cookie or an Authorization header, with which the crawl counts as logged in.
    posts_login: bool = False
    #: It gets a ticket, or None if the request gives up. Any thread may cancel it.
    future: "Future[Any]" = field(default_factory=Future)

    def claim(self) -> bool:
        """Returns whether the request still waits. If so, it can no longer be cancelled, and must get a result."""
        return not self.future.done() and self.future.set_running_or_notify_cancel()

    def fail(self, error: LeaseError) -> None:
        if self.claim():
            # A copy has no traceback. Scrapy clears the frames of one, which would end our waiting coroutines.
            self.future.set_exception(copy(error))


class Queue:
    def __init__(self) -> None:
        #: The waiting requests in order. Retries come first.
        self.waiters: deque[Waiter] = deque()
        #: When a request last got a lease, or none waited.
        self.last_progress = monotonic()
        #: The host of the last request that got a lease, and when that was.
        self.last_start: tuple[str | None, float] = None, self.last_progress

    @property
    def retries(self) -> list[Tried]:
        """What each waiting retry has tried. The retries are at the front of the queue."""
        retries = []
        for waiter in self.waiters:
            if waiter.tried is None:
                break
            retries.append(waiter.tried)
        return retries

    def add(self, waiter: Waiter) -> None:
        self.waiters.insert(0 if waiter.tried else len(self.waiters), waiter)

    def walk(self) -> Iterator[Waiter]:
        """Yields the waiting requests in order, and removes those that are cancelled or that the caller claims."""
        position = 0
        while position < len(self.waiters):
            waiter = self.waiters[position]
            if not waiter.future.done():
                yield waiter
            if waiter.future.running() or waiter.future.done():
                del self.waiters[position]
            else:
                position += 1
        if not self.waiters:
            self.last_progress = monotonic()

    def note_start(self, host: str | None, now: float) -> None:
        self.last_progress = now
        self.last_start = host, now

    def dismiss_impatient(self) -> None:
        for waiter in self.waiters:
            if waiter.future.done() or not waiter.gives_up():
                continue
            if waiter.claim():
                waiter.future.set_result(None)
        self.waiters = deque(waiter for waiter in self.waiters if not waiter.future.done())

    def fail(self, error: LeaseError) -> None:
        while self.waiters:
            self.waiters.popleft().fail(error)
