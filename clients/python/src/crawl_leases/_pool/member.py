"""One of the leases that the requests of a crawl share, and what has happened on its present exit."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic

from .._lease.exit import Exit
from .._lease.holding import Bound, Holding
from .._lease.pace import Pace
from .._lease.pacer import Pacer
from .._rule.backoff import LeaseBackoff
from .speed import VisitTimes

#: The weight of the last page in the mean time of a page.
PAGE_WEIGHT = 0.1


@dataclass(eq=False)
class ExitHistory:
    """How the site has treated the present exit of a lease. The threads of the crawler write it."""

    has_worked: bool = False
    #: About the last request.
    has_failed: bool = False
    was_refused: bool = False
    #: Pages that failed here and then came through another exit, since the last success.
    strikes: int = 0
    #: For a session at a gateway: since when all its requests have had errors, and when its peer was last tested.
    failing_since: float = math.inf
    peer_tested_at: float = -math.inf
    #: Changes when open connections must not be used again.
    generation: int = 0
    #: Until then the lease is kept, so that the server gives a retry another exit.
    keep_until: float = 0.0
    #: The mean time of a page.
    page_seconds: float = 0.0
    times: VisitTimes = field(default_factory=VisitTimes)
    #: Whether a failure of each of its requests would have been repeated through another exit.
    can_retry: bool = True
    #: When the site last refused a request that had started beside an unusually slow one.
    overlap_refused_at: float = -math.inf
    #: The exit that the lease has given for this one at a rotation.
    previous: Exit | None = None
    #: When this visit to the exit began, its requests so far, and when the exit was last offered to the server.
    began: float = field(default_factory=monotonic)
    requests: int = 0
    offered_at: float = field(default_factory=monotonic)
    #: Whether the lease takes no more requests, in order to offer its exit.
    is_leaving: bool = False
    #: Whether the program is still reading a body that comes through this exit.
    is_streaming: Callable[[], bool] = lambda: False

    def add_page(self, seconds: float) -> None:
        self.page_seconds += (seconds - self.page_seconds) * (PAGE_WEIGHT if self.page_seconds else 1)

    def stay(self, now: float) -> None:
        """Begins another visit to the same exit."""
        self.began, self.requests, self.offered_at, self.is_leaving = now, 0, now, False


@dataclass(eq=False)
class Member:
    holding: Holding
    #: The last exit of the holding.
    exit: Exit
    history: ExitHistory = field(default_factory=ExitHistory)
    #: Requests that use it now.
    requests: int = 0
    #: Those of them that have failed, and keep their place only until the server knows that.
    ended_requests: int = 0
    last_used: float = field(default_factory=monotonic)
    #: The pacer of `exit`.
    pacer: Pacer | None = None
    backoff: LeaseBackoff = field(default_factory=LeaseBackoff)
    #: Whether an open page of a browser uses its exit, so that it is not idle even without requests.
    is_held: bool = False

    @property
    def turn(self) -> float:
        """When its next request to any host may start."""
        if self.pacer is None:
            return -math.inf
        return math.inf if self.pacer.waiting else max(self.backoff.until, *(it.turn for it in self.pacer.turns.all))

    def turn_for(self, host: str | None) -> float:
        """Extra requests of those that use it now come first."""
        if self.pacer is None:
            return -math.inf
        return math.inf if self.pacer.waiting else max(self.backoff.until, self.pacer.turns.turn(host))

    def paused_until(self, host: str | None) -> float:
        return max(self.backoff.until, self.pacer.turns.of(host).paused_until) if self.pacer else -math.inf

    @property
    def has_paused(self) -> bool:
        """Whether its exit has paused for some host, and has not worked there since."""
        return self.pacer is not None and any(keeper.is_doubtful for keeper in self.pacer.turns.all)

    @property
    def is_plain(self) -> bool:
        """Whether its exit works, is not slow, and has neither a pace nor a pause."""
        state = self.holding.state
        works = isinstance(state, Bound) and state.exit is self.exit and state.last_result == "OK"
        keepers = self.pacer.turns.all if self.pacer else ()
        is_held = self.has_paused or any(keeper.pace for keeper in keepers)
        return works and not (self.history.has_failed or self.history.times.is_slow or is_held)

    @property
    def pace(self) -> Pace | None:
        return self.pacer.turns.slowest_pace(monotonic()) if self.pacer else None

    @property
    def rate(self) -> float:
        return math.inf if (pace := self.pace) is None or pace.rate is None else pace.rate

    @property
    def usual_overlap(self) -> float:
        """How many requests at a time its rate needs if no page is slower than usual."""
        return max(1, self.rate * self.history.page_seconds)

    @property
    def has_own_rate(self) -> bool:
        """Whether a limit for each exit holds it back, so that another exit would add to the rate of the crawl."""
        return (pace := self.pace) is not None and bool(pace.rate) and not pace.is_share_of_total

    @property
    def works(self) -> bool:
        """Whether no refusal of its exit is waiting for a verdict."""
        is_open = self.history.has_failed or monotonic() < self.history.keep_until
        return self.history.has_worked and not is_open and not self.has_paused

    @property
    def follows_refusal(self) -> bool:
        """Whether it keeps a rate, and its next turn follows a refusal that has not made it pause."""
        if self.pacer is None or self.requests or not (self.history.has_worked and self.history.has_failed):
            return False
        return self.pacer.can_pause and 0 < self.rate < math.inf and not (self.has_paused or self.history.is_leaving)

    @property
    def can_rotate(self) -> bool:
        return self.holding.rotates and self.exit.is_fixed and self.history.requests > 0
