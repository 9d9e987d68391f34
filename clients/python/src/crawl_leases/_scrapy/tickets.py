"""Lets a request wait for a `Ticket`, which allows one request through a lease.

A waiting request counts in CONCURRENT_REQUESTS, unless it is held back. That means that it waits for something other
than busy proxies, so that other pages could be fetched meanwhile.
"""

from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from time import monotonic
from typing import Protocol

from scrapy import Request
from scrapy.exceptions import IgnoreRequest

from .. import _background
from .._lease.wanted import Wanted
from .._page.acquire import Acquire
from .._page.case import IDEMPOTENT
from .._page.page import Page
from .._page.steps import Cursor
from .._pool import Pool, Ticket
from ..errors import LeaseError
from .futures import without_blocking
from .stop import Stop
from .targets import Targets
from .waiting import Waiting


class HasWaitedEnough(Protocol):
    """Says whether a request that has waited since `started` goes back to the scheduler now."""

    def __call__(self, request: Request, started: float, *, is_held_back: bool) -> bool: ...


class Tickets:
    def __init__(
        self,
        *,
        pool: Callable[[], Pool],
        targets: Targets,
        waiting: Waiting,
        stop: Stop,
        has_waited_enough: HasWaitedEnough,
        count: Callable[[str], None],
    ) -> None:
        """`pool` is a function because the first request creates the pool. `count` adds 1 to one of our stats."""
        self._pool = pool
        self._targets = targets
        self._waiting = waiting
        self._stop = stop
        self._has_waited_enough = has_waited_enough
        self._count = count

    async def take_suitable(self, request: Request, page: Page, *, sends_login: bool) -> tuple[Cursor, Ticket | None]:
        """Begins an attempt, and waits for a ticket. If no proxy suits, it asks for another kind of lease.

        The ticket is None if the page's deadline has passed, a stop gives it up, or it has waited long enough.
        """
        can_retry = request.method in IDEMPOTENT and not request.meta.get("dont_retry")
        while True:
            wanted = page.wanted
            cursor = Cursor(
                page.attempt(can_retry=can_retry, sends_login=sends_login, is_post=request.method == "POST")
            )
            try:
                ticket = await self._take(request, page, cursor.expect(Acquire))
            except LeaseError as error:
                if not self._has_other_way(request, wanted, error):
                    raise
            else:
                if ticket is None or self._targets.accepts(request, wanted, ticket.exit):
                    return cursor, ticket
                page.abandon(ticket)
            page.move(self._targets.wanted(request, wanted.source, wanted.session))

    def _has_other_way(self, request: Request, wanted: Wanted, error: LeaseError) -> bool:
        try:
            return self._targets.has_other_way(request, wanted, error)
        except IgnoreRequest:
            self._count("gave_up")
            raise

    async def _take(self, request: Request, page: Page, step: Acquire) -> Ticket | None:
        """Waits for a ticket. Returns None if the request gives up, or should go back to the scheduler."""
        if self._stop.gives_up(request) or page.is_out_of_time:
            return None
        started = monotonic()
        # This future ends when the wait is over, or when the request is held back. A request that is held back waits on
        # without counting in CONCURRENT_REQUESTS.
        taken_or_held: Future[None] = _background.Future()

        def wake(_: object = None) -> None:
            with suppress(InvalidStateError):
                taken_or_held.set_result(None)

        def gives_up() -> bool:
            """The pool asks this again and again while the request waits. It also notices when that is held back."""
            if page.progress.failures:
                page.tell_of_long_wait()
            if not self._stop.has_begun:
                if page.deadline.is_set:
                    # It keeps its place. Otherwise ever more pages would start, and reach their deadline in a queue.
                    return page.deadline.has_passed
                if self._pool().is_in_moving_line(step.wanted) and not step.is_fallback:
                    return False
            if not taken_or_held.done() and self._is_held_back(step):
                wake()
            return self._has_waited_enough(request, started, is_held_back=taken_or_held.done())

        taken = step.start(gives_up)
        taken.add_done_callback(wake)
        try:
            await without_blocking(taken_or_held)
            if taken.done():
                return taken.result()
            with self._waiting.without_counting(request, is_retry=bool(page.progress.failures)):
                return await without_blocking(taken)
        except BaseException:
            self._pool().cancel(taken)
            raise

    def _is_held_back(self, step: Acquire) -> bool:
        """Whether other pages could be fetched meanwhile. If the proxies are just busy, they would wait too."""
        if step.is_fallback or step.is_held_back:
            return True
        obstacle = self._pool().obstacle(step.wanted)
        return obstacle is not None and "AtCapacity" not in getattr(obstacle, "causes", ())
