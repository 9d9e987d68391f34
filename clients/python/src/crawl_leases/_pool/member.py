"""A member is one of the leases that the requests to a site share.

Its holding keeps the lease alive, and its visit records how the site has treated the present exit. Its pacer gives out
turns, which are the times at which the pace lets requests start, and pauses the exit after a refusal. To rotate, the
lease offers its exit to the server, which may exchange it or give it to another crawler.

The pacer has a keeper for each host, which holds that host's pace and pause.
"""

import math
from dataclasses import dataclass, field
from time import monotonic

from .._lease.exit import Exit
from .._lease.holding import Holding
from .._lease.pace import Pace
from .._lease.pacer import Pacer
from .._lease.states import Bound
from .._rule.backoff import NO_BACKOFF, LeaseBackoff
from .visit import SHORTEST_VISIT, Standing, Visit


@dataclass(eq=False)
class Member:
    holding: Holding
    #: The last exit of the holding.
    exit: Exit
    #: The host of its site.
    host: str
    visit: Visit = field(default_factory=Visit)
    #: Requests that use it now.
    requests: int = 0
    #: Those of them that have failed, and keep their place only until the server knows that.
    ended_requests: int = 0
    last_used: float = field(default_factory=monotonic)
    #: The pacer of `exit`.
    pacer: Pacer | None = None
    backoff: LeaseBackoff = NO_BACKOFF
    #: Whether an open page of a browser uses its exit, so that it is not idle even without requests.
    is_held: bool = False

    def follow(self, state: Bound) -> None:
        """Takes over the present exit of the holding. Another exit begins another visit."""
        if state.exit is not self.exit and state.exit != self.exit:
            self.visit = Visit(previous=self.exit if self.visit.is_leaving else None)
        self.exit = state.exit
        self.pacer = state.pacer

    def paced_host(self, host: str | None) -> str | None:
        """Returns the name under which the pacer counts a request. None stands for the target of the lease."""
        return host or (self.host if self.holding.was_lent else None)

    def hold_back(self, host: str | None, now: float) -> None:
        """Tells the pacer that a request waits for its turn, unless the cause is a backoff and not the rate."""
        if self.pacer is not None and self.backoff.until <= now:
            self.pacer.hold_back(self.paced_host(host))

    def start_request(self, host: str | None, now: float) -> None:
        self.requests += 1
        self.visit.count_request()
        if self.pacer is not None:
            self.pacer.turns.start(host, now)

    def end_request(self) -> None:
        """The request keeps its place until `free_place`."""
        self.ended_requests += 1

    def free_place(self) -> None:
        self.requests -= 1
        self.ended_requests -= 1
        self.last_used = monotonic()

    def set_backoff(self, backoff: LeaseBackoff) -> None:
        self.backoff = backoff

    def hold(self, is_held: bool) -> None:
        self.is_held = is_held

    @property
    def is_idle(self) -> bool:
        return not (self.requests or self.is_held)

    @property
    def is_downloading(self) -> bool:
        """Whether a body keeps arriving through its exit, also if another site of this process has asked for it."""
        state = self.holding.state
        return isinstance(state, Bound) and state.downloads.are_arriving()

    @property
    def idle_since(self) -> float:
        """When it last had a request, or a byte of a download."""
        state = self.holding.state
        return max(self.last_used, state.downloads.last_byte_at) if isinstance(state, Bound) else self.last_used

    @property
    def turn(self) -> float:
        """When its next request to any host may start."""
        if self.pacer is None:
            return -math.inf
        return math.inf if self.pacer.waiting else max(self.backoff.until, *(it.turn for it in self.pacer.turns.all))

    def turn_for(self, host: str | None) -> float:
        """When its next request to this host may start. Requests that already wait in the pacer come first."""
        if self.pacer is None:
            return -math.inf
        return math.inf if self.pacer.waiting else max(self.backoff.until, self.pacer.turns.turn(self.paced_host(host)))

    def paused_until(self, host: str | None) -> float:
        if self.pacer is None:
            return -math.inf
        return max(self.backoff.until, self.pacer.turns.of(self.paced_host(host)).paused_until)

    @property
    def has_paused(self) -> bool:
        """Whether its exit has paused for some host, and has not worked there since."""
        return self.pacer is not None and any(keeper.is_doubtful for keeper in self.pacer.turns.all)

    @property
    def is_unthrottled_and_healthy(self) -> bool:
        """Whether its exit works, is not slow, and has neither a pace nor a pause."""
        state = self.holding.state
        if not (isinstance(state, Bound) and state.exit is self.exit and state.last_result == "OK"):
            return False
        has_failed = self.visit.standing.has_failed or self.visit.streak.failures > 0
        if has_failed or self.visit.times.is_slow or self.is_on_trial:
            return False
        return self.pacer is None or not any(keeper.is_doubtful or keeper.pace for keeper in self.pacer.turns.all)

    @property
    def pace(self) -> Pace | None:
        return self.pacer.turns.slowest_pace(monotonic()) if self.pacer else None

    @property
    def rate(self) -> float:
        return math.inf if (pace := self.pace) is None or pace.rate is None else pace.rate

    @property
    def usual_overlap(self) -> float:
        """How many requests at a time its rate needs if no page is slower than usual."""
        return max(1, self.rate * self.visit.page_seconds)

    @property
    def has_own_rate(self) -> bool:
        """Whether a limit for each exit holds it back, so that another exit would add to the rate of the crawl."""
        return (pace := self.pace) is not None and bool(pace.rate) and not pace.is_share_of_total

    @property
    def works(self) -> bool:
        """Whether its last request has worked, and it is neither kept for a retry nor recovering from a pause."""
        return self.visit.standing is Standing.WORKING and monotonic() >= self.visit.keep_until and not self.has_paused

    @property
    def follows_refusal(self) -> bool:
        """Whether it keeps a rate, and its next turn follows a refusal that has not made it pause."""
        if self.visit.standing is not Standing.SUSPECT or self.requests or self.visit.is_leaving:
            return False
        return self.exit.is_fixed and 0 < self.rate < math.inf and not self.has_paused

    @property
    def is_on_trial(self) -> bool:
        """Whether its exit is a bad one that has not worked yet, so that it takes only requests that can be retried."""
        return self.exit.is_on_trial and self.visit.can_retry and not self.visit.standing.has_worked

    @property
    def can_rotate(self) -> bool:
        server_rotates = self.holding.rotates and self.exit.is_fixed
        return server_rotates and self.visit.requests > 0 and not (self.is_shared or self.holding.is_cut_off)

    @property
    def owes_offer(self) -> bool:
        """Whether other crawlers may have waited long enough for its exit."""
        return monotonic() >= self.visit.offered_at + SHORTEST_VISIT

    @property
    def is_shared(self) -> bool:
        """Whether other adapters or hosts use this lease too. Their logins must not move."""
        return self.holding.users > 1
