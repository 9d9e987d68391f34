"""The first step of an attempt: the wait for the page's backoff, for the circuit breaker, and then for a ticket.

A ticket is the right to send one request through a lease. The driver is the adapter that carries out the steps.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from time import monotonic

from .. import _background
from .._lease.wanted import Wanted
from .._pool import Ticket, Tried
from .._responses.outcome import Result
from .case import Progress
from .crawl import Crawl
from .fallback import Fallback
from .host_memory import HostMemory

#: The interval at which a page that may not ask for a ticket yet checks whether that is still so.
POLL_SECONDS = 0.1


@dataclass(eq=False)
class Acquire:
    """The step that gets a ticket. The driver calls `start`, and answers with the ticket if one comes."""

    _crawl: Crawl
    _memory: HostMemory
    #: The lease that the page wants unless it is in a fallback pool.
    _own: Wanted
    #: The page's host, if the leases serve several.
    _host: str | None
    _progress: Progress
    _fallback: Fallback
    #: The ticket that got the redirect to this page, if any.
    _redirected: Ticket | None
    #: Whether its request can be sent again. One that cannot must not test a bad exit.
    _can_retry: bool
    #: Whether it is a POST with a cookie or an Authorization header.
    _posts_login: bool
    #: Whether the last `take_turn` has made it wait.
    _is_delayed: bool = False

    def start(self, gives_up: Callable[[], bool]) -> "Future[Ticket | None]":
        """Begins the wait, whose result is None after `gives_up`. An interrupted driver passes it to `Pool.cancel`."""
        host = self._memory.host
        is_ordinary = host.has_worked and not self.is_fallback and not host.has_tripped_breaker
        if is_ordinary:
            delay = self.take_turn()
            if not delay:
                return self.ask_pool(gives_up)
        wait = _LongWait(self, gives_up)
        _background.call(wait.poll)
        return wait.result

    @property
    def wanted(self) -> Wanted:
        return self._own.in_pool(self._fallback.pools[0]) if self._fallback.pools else self._own

    @property
    def is_fallback(self) -> bool:
        return bool(self._fallback.pools)

    @property
    def seconds_waited(self) -> float:
        """The time of earlier waits for this fallback pool that have ended without a ticket."""
        return self._fallback.waited if self.is_fallback else 0

    @property
    def is_held_back(self) -> bool:
        """Whether it waits for a backoff, the circuit breaker or the pace, and not for a proxy."""
        return self._is_delayed or self._crawl.pool.is_held_back(self.wanted)

    def take_turn(self) -> float:
        """Returns 0 if the page may ask the pool now, and otherwise the seconds that it has to wait.

        The result 0 uses up the host's turn, such as its one probe during an outage, so `ask_pool` has to follow.
        """
        now = monotonic()
        delay = max(0.0, self._progress.waits_until - now)
        if not (delay or self.is_fallback):
            with self._crawl.lock:
                delay = self._memory.host.take_turn(now)
        self._is_delayed = delay > 0
        return delay

    def ask_pool(self, gives_up: Callable[[], bool]) -> "Future[Ticket | None]":
        return self._crawl.pool.acquire(
            self.wanted, self._tried(), gives_up, self._host, can_retry=self._can_retry, posts_login=self._posts_login
        )

    def _tried(self) -> Tried | None:
        """Returns the exits that this attempt should avoid or prefer, or None if any will do."""
        progress = self._progress
        if self.is_fallback:
            return self._fallback.tried(progress.failed_at)
        exits = {failure.ticket.exit.name for failure in progress.failures} | progress.avoided_exits
        if progress.takes_any_exit or not exits:
            return None
        preferred = self._redirected.exit.name if self._redirected and progress.repeats_hop else None
        with_error = {
            failure.ticket.exit.name
            for failure in progress.failures
            if failure.outcome.result == Result.ERROR and not failure.outcome.is_from_site
        }
        return Tried(exits, with_error, progress.failed_at, may_stay=True, preferred_exit=preferred)


class _LongWait:
    """Waits for a ticket in the background loop, so that the page's thread can sleep. It has two phases:

    1. `poll` repeats itself until the page's backoff and the circuit breaker let it ask the pool.
    2. `_take_answer` gets the pool's answer, and puts it into `result`. It goes back to the first phase instead if a
       fallback pool has granted no lease, or if the circuit breaker has tripped meanwhile.
    """

    def __init__(self, step: Acquire, gives_up: Callable[[], bool]) -> None:
        self._step = step
        self._gives_up = gives_up
        self._pool = step._crawl.pool
        self._memory = step._memory
        self._fallback = step._fallback
        self.result: Future[Ticket | None] = _background.Future()
        self._has_given_up = False
        #: Whether the circuit breaker has let this page through to test the host.
        self._is_probe = False

    def poll(self) -> None:
        if self._check_given_up():
            if self.result.set_running_or_notify_cancel():
                self.result.set_result(None)
            return
        if not self._pool.is_closed:
            delay = self._step.take_turn()
            if delay:
                asyncio.get_running_loop().call_later(min(delay, POLL_SECONDS), self.poll)
                return
        self._is_probe = self._memory.host.has_tripped_breaker
        acquiring = self._step.ask_pool(self._stops_waiting_for_pool)
        acquiring.add_done_callback(self._take_answer)

    def _stops_waiting_for_pool(self) -> bool:
        return self._check_given_up() or self._fallback.has_waited_enough(self._memory)

    def _check_given_up(self) -> bool:
        """Returns whether the driver no longer wants a ticket, and remembers that for `_take_answer`."""
        self._has_given_up = self.result.cancelled() or self._gives_up()
        return self._has_given_up

    def _take_answer(self, acquiring: "Future[Ticket | None]") -> None:
        """Passes on the pool's answer, unless the page has to go on waiting."""
        error = acquiring.exception()
        if self._step.is_fallback:
            has_waited_in_vain = error is None and acquiring.result() is None and not self._has_given_up
            if error or has_waited_in_vain:
                # The fallback pool has granted no lease, so the page goes on with another pool.
                self._fallback.end_wait(self._memory, error)
                _background.call(self.poll)
                return
        elif error is None and self._is_stopped_by_breaker():
            _background.call(self._pool.cancel, acquiring)
            _background.call(self.poll)
            return
        is_still_wanted = self.result.set_running_or_notify_cancel()
        if not is_still_wanted:
            self._pool.cancel(acquiring)
        elif error:
            self.result.set_exception(error)
        else:
            self.result.set_result(acquiring.result())

    def _is_stopped_by_breaker(self) -> bool:
        """Whether the circuit breaker has tripped while the page was waiting for the pool."""
        return not self._is_probe and self._memory.host.holds_pages(monotonic())
