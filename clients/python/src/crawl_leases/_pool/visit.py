"""A visit is the time that a lease spends on one exit. This module records how the site has treated that exit.

A visit ends when the lease offers its exit to the server, and that exchanges it or gives it to another crawler.
"""

import math
from enum import Enum
from time import monotonic

from .._lease.exit import Exit
from .._rule.attempt import NO_FAILURES
from .speed import VisitTimes

#: The seconds for which a lease keeps its exit before it offers it to other crawlers.
SHORTEST_VISIT = 5.0
#: The weight of the last page in the mean time of a page.
PAGE_WEIGHT = 0.1


class Standing(Enum):
    """Whether any request of a visit has worked, and whether its last one has failed."""

    # Each value is (has_worked, has_failed).
    NEW = False, False
    WORKING = True, False
    SUSPECT = True, True
    FAILING = False, True

    def __init__(self, has_worked: bool, has_failed: bool) -> None:
        self.has_worked = has_worked
        self.has_failed = has_failed


class Visit:
    def __init__(self, previous: Exit | None = None) -> None:
        #: The exit that the lease has exchanged for this one at a rotation.
        self.previous = previous
        self.standing = Standing.NEW
        #: Whether its last request was refused, as opposed to a success or an error.
        self.was_refused = False
        self.streak = NO_FAILURES
        #: It changes when the open connections must not be used again.
        self.generation = 0
        #: Until then the lease is kept, so that the server gives a retry another exit.
        self.keep_until = 0.0
        #: The mean time of a page.
        self.page_seconds = 0.0
        self.times = VisitTimes()
        #: Whether a failure of each of its requests would have been retried through another exit.
        self.can_retry = True
        #: When the site last refused a request that had started beside an unusually slow one.
        self.overlap_refused_at = -math.inf
        self.restart(monotonic())

    # --- Requests ------------------------------------------------------------------------------

    def count_request(self) -> None:
        self.requests += 1

    def succeed(self) -> None:
        self.standing = Standing.WORKING
        self.was_refused = False

    def fail(self, *, was_refused: bool) -> None:
        self.standing = Standing.SUSPECT if self.standing.has_worked else Standing.FAILING
        self.was_refused = was_refused

    def extend_streak(self, started: float) -> None:
        self.streak = self.streak.after_failure(started)

    def end_streak(self) -> None:
        self.streak = NO_FAILURES

    def note_comparison(self, now: float) -> None:
        """A test has compared this exit with others, which postpones the next such test."""
        self.streak = self.streak.after_comparison(now)

    def add_page(self, seconds: float) -> None:
        """Adds the time of a page to the moving average. The first page sets it."""
        weight = PAGE_WEIGHT if self.page_seconds else 1
        self.page_seconds += (seconds - self.page_seconds) * weight

    def note_request_without_retries(self) -> None:
        self.can_retry = False

    def note_refused_overlap(self, at: float) -> None:
        self.overlap_refused_at = at

    def retire_connections(self) -> None:
        self.generation += 1

    def keep(self, until: float) -> None:
        self.keep_until = until

    # --- Rotation ------------------------------------------------------------------------------

    def restart(self, now: float) -> None:
        """Counts the length of the visit from now."""
        self.began = now
        self.requests: int = 0
        #: When the exit was last offered to the server.
        self.offered_at = now
        #: Whether the lease takes no more requests, in order to offer its exit.
        self.is_leaving = False

    def leave(self) -> None:
        self.is_leaving = True

    def stay(self) -> None:
        self.is_leaving = False

    def note_offer(self, now: float) -> None:
        self.offered_at = now
