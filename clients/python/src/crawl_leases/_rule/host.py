"""What the attempts at all pages have shown about one host and its exits.

An exit is blamed once it is clear that it has caused a failure, and not the page. A cut is a request that got no
response, because of a closed connection or a timeout.

The rule for failures in retry.py reads and updates these records. Times are seconds of a monotonic clock, and minus
infinity means never.
"""

import math
from dataclasses import dataclass

from .attempt import RETRY_DEADLINE, SUSPECT_STREAK, Attempt, Kind
from .breaker import Breaker, HostStreak, Phase, Success
from .controls import Controls
from .fallbacks import Fallbacks
from .slowdown import Slowdown

#: The seconds for which a host remembers how it has treated its exits.
MEMORY = 60.0
#: With records of more exits than this, the host forgets those that are older than MEMORY.
MAX_EXITS = 256


@dataclass
class ExitRecord:
    """How one host has treated one exit."""

    seen_at: float = -math.inf
    #: When its latest successful request began, and when it was last found at fault.
    worked_from: float = -math.inf
    blamed_at: float = -math.inf
    #: Its failures since its last success.
    failures: int = 0
    #: How many of the latest of those, in a row, were cuts.
    cuts: int = 0
    #: When it last had SUSPECT_STREAK such cuts.
    cut_off_at: float = -math.inf

    @property
    def has_worked(self) -> bool:
        return self.worked_from > -math.inf

    @property
    def is_blamed(self) -> bool:
        return self.blamed_at > self.worked_from

    @property
    def needs_control(self) -> bool:
        """Whether its next failure calls for a control request."""
        return self.is_blamed or self.failures + 1 >= SUSPECT_STREAK

    def end_failures(self) -> None:
        self.failures = 0
        self.cuts = 0

    def add(self, attempt: Attempt) -> None:
        self.seen_at = max(self.seen_at, attempt.ended)
        if attempt.kind is Kind.OK:
            self.worked_from = max(self.worked_from, attempt.started)
            self.end_failures()
        elif attempt.kind is not Kind.NO_TUNNEL:
            self.failures += 1
            self.cuts = self.cuts + 1 if attempt.kind is Kind.NO_RESPONSE else 0
        if self.cuts >= SUSPECT_STREAK:
            self.cut_off_at = attempt.ended


class Host:
    def __init__(self, patience: float = RETRY_DEADLINE) -> None:
        self.breaker = Breaker(patience)
        self.fallbacks = Fallbacks(self.breaker)
        self.controls = Controls()
        self._slowdown = Slowdown()
        self._exits: dict[str, ExitRecord] = {}
        #: When its latest successful request began.
        self.worked_from = -math.inf
        #: When its last outage ended. No exit is blamed for a failure from before that.
        self.recovered_at = -math.inf
        #: The status with which a page has last proved bad.
        self.bad_status: int | None = None
        #: How many pages have begun to fail since one last came.
        self.failed_pages = 0
        #: The most unexplained failures after which a page has still come.
        self.longest_search = 0
        #: When it last refused a good page to an exit that had worked.
        self._flaky_at = -math.inf
        #: When the last attempt ended, and when two of them last overlapped.
        self._last_end = -math.inf
        self._parallel_at = -math.inf
        #: Whether an exit has been blamed for a cut, so that cuts may be this host's way to refuse.
        self._refuses_by_cuts = False

    # --- What it has shown ---------------------------------------------------------------------

    @property
    def has_worked(self) -> bool:
        """Whether the host has served anybody, as far as the server knows."""
        return self.breaker.success >= Success.ELSEWHERE

    @property
    def has_served(self) -> bool:
        """Whether it has served this crawl, even if only with robots.txt."""
        return self.breaker.success >= Success.RESPONSE

    @property
    def has_served_page(self) -> bool:
        return self.breaker.success is Success.PAGE

    @property
    def streak(self) -> HostStreak:
        return self.breaker.streak

    @property
    def has_tripped_breaker(self) -> bool:
        """Whether its circuit breaker has tripped. That is also so while the host is down."""
        return self.breaker.phase is not Phase.PASSING

    @property
    def is_down(self) -> bool:
        return self.breaker.phase is Phase.TRYING_ONCE

    def exit(self, name: str) -> ExitRecord:
        return self._exits.setdefault(name, ExitRecord())

    def is_flaky(self, now: float) -> bool:
        """Whether it has recently refused a good page to an exit that had worked, or to a gateway."""
        return now < self._flaky_at + MEMORY

    def has_parallel_requests(self, now: float) -> bool:
        return now < self._parallel_at + MEMORY

    def has_caused(self, failed: Attempt, now: float) -> bool:
        """Whether the host is the cause of this failure. Cuts are the fault of a proxy, unless most exits have them."""
        if failed.kind is not Kind.NO_RESPONSE:
            return failed.has_response
        if failed.has_rate and self._refuses_by_cuts:
            return True  # Otherwise the server would raise the rate until the host cuts everything again.
        in_use = [it for it in self._exits.values() if it.has_worked and now < it.seen_at + MEMORY]
        cut_off = [it for it in in_use if now < it.cut_off_at + MEMORY]
        return 2 * len(cut_off) > len(in_use)

    # --- When an attempt may start -------------------------------------------------------------

    def holds_pages(self, now: float) -> bool:
        return self.breaker.phase is Phase.HOLDING and not self.fallbacks.rescue_pages(now)

    def take_turn(self, now: float) -> float:
        """Returns 0 if an attempt may start now, and otherwise the seconds until it should ask again."""
        return self.breaker.take_probe(now) if self.holds_pages(now) else self._slowdown.take_turn(now)

    # --- Recording -----------------------------------------------------------------------------

    def record(self, attempt: Attempt, *, is_new_page: bool = False) -> None:
        """Counts a request that is not certainly the proxy's failure."""
        now = attempt.ended
        if len(self._exits) > MAX_EXITS:
            self._exits = {name: it for name, it in self._exits.items() if now < it.seen_at + MEMORY}
        if attempt.started < self._last_end:
            self._parallel_at = now
        if attempt.started > self._last_end + RETRY_DEADLINE:
            self._end_streak()
        self._last_end = now
        self.exit(attempt.exit).add(attempt)
        if attempt.kind is Kind.OK:
            self._succeed(attempt)
            return
        self.failed_pages += int(is_new_page)
        self.breaker.fail(attempt, is_new_page=is_new_page)
        if self.has_worked:
            self._slowdown.fail(attempt)

    def note_front_page(self, control: Attempt) -> None:
        """Records a served front page that clears no exit. It shows only that the host and the proxy are up."""
        self.exit(control.exit).end_failures()
        self._end_outage(control)

    def note_page(self, strikes: int, *, is_robots_txt: bool) -> None:
        """Records a page that has loaded after this number of strikes."""
        self.failed_pages = 0
        self.longest_search = max(self.longest_search, strikes)
        if not is_robots_txt:
            self.breaker.note_success(Success.PAGE)

    def note_better_exit(self, attempt: Attempt) -> None:
        """Blames the attempt's exit for the failures of all pages so far, because another exit works."""
        exit = self.exit(attempt.exit)
        exit.blamed_at = exit.seen_at
        self._end_streak()

    def note_bad_page(self, status: int | None) -> None:
        self.bad_status = status

    def blame(self, attempt: Attempt, now: float) -> None:
        """Records that the exit has caused this failure, and not the page."""
        self._refuses_by_cuts |= attempt.kind is Kind.NO_RESPONSE
        exit = self.exit(attempt.exit)
        # If the exit has worked since, the blame is dated before that success, so that `is_blamed` stays false.
        exit.blamed_at = max(exit.blamed_at, attempt.ended if exit.worked_from > attempt.ended else now)
        if exit.has_worked or attempt.is_gateway:
            self._flaky_at = now

    def _succeed(self, attempt: Attempt) -> None:
        self._end_outage(attempt)
        self.worked_from = max(self.worked_from, attempt.started)

    def _end_outage(self, attempt: Attempt) -> None:
        if self.has_tripped_breaker:
            self.recovered_at = attempt.ended
            self._flaky_at = -math.inf
        self._end_streak()
        self._slowdown.succeed()
        self.breaker.note_success(Success.RESPONSE)

    def _end_streak(self) -> None:
        self.breaker.reset()
        self.fallbacks.end_streak()
