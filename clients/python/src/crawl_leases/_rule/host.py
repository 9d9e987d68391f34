"""What the attempts at all pages have shown about one host, and its circuit breaker."""

import math
from dataclasses import dataclass, field

from .._lease.pace import MAX_PAUSE
from .attempt import DEFAULT_RETRIES, RETRY_DEADLINE, Attempt, Kind, Stopwatch
from .backoff import MAX_BACKOFF, backoff

#: So many failures in a row are worth a control request, or another exit.
IN_A_ROW = 3
#: What a host has shown about its exits and its refusals holds for so many seconds.
MEMORY = 60.0
MAX_EXITS = 256

#: The circuit breaker opens after so many failures in a row. A host that has never worked must also fail so many pages.
BREAKER_FAILURES, BREAKER_PAGES = 64, 6
#: A host that has never worked gets so many seconds to start. In a crawl with many dead hosts, that shrinks.
START_SECONDS, SHORTEST_START = 15.0, 3.0
#: The server learns no rate for gateways. So after IN_A_ROW of these statuses, the seconds between two attempts double
#: within these bounds, and each success shortens them by this factor.
OVERLOAD_STATUS, SHORTEST_INTERVAL, LONGEST_INTERVAL, SPEED_UP = (502, 504), 0.125, 1.0, 0.95
#: The share of a host's attempts that it refuses is averaged over about this many of the latest ones.
SHARE_ATTEMPTS = 100
#: The attempts of a page in a fallback pool: usually, and if there is a reason to expect the page there.
FALLBACK_ATTEMPTS, PROMISING_FALLBACK_ATTEMPTS = 2, 6


@dataclass
class ExitRecord:
    """How one host has treated one exit."""

    seen_at: float = -math.inf
    #: When its latest successful request began, and when it was last found at fault.
    worked_from: float = -math.inf
    blamed_at: float = -math.inf
    #: Its failures since then, and those at their end that got no response.
    failures: int = 0
    cuts: int = 0
    #: When it last had IN_A_ROW such cuts.
    cut_off_at: float = -math.inf

    @property
    def has_worked(self) -> bool:
        return self.worked_from > -math.inf


@dataclass
class Streak:
    """The failures of a host since its last success, and the state of its circuit breaker."""

    failures: int = 0
    pages: int = 0
    time: Stopwatch = field(default_factory=Stopwatch)
    has_responded: bool = False
    overloads: int = 0
    #: Whether its last response was a 429 or a 503, and whether it was a 429.
    is_busy: bool = False
    is_rate_limited: bool = False
    #: Whether it was a known block page, and nothing suggests that the block will pass.
    is_blocked: bool = False
    is_open: bool = False
    #: An attempt that began before this time is no probe.
    probed_at: float = -math.inf
    probes: int = 0
    next_probe: float = -math.inf
    #: The pages that have failed in the fallback pools too, and when the next one may try them.
    fallback_failures: int = 0
    next_fallback: float = -math.inf


class Host:
    def __init__(self, patience: float = RETRY_DEADLINE) -> None:
        """`patience` is the user's limit for the wait of a page, unless the host asks for fewer requests."""
        self.patience = min(patience, RETRY_DEADLINE)
        #: The server may know this from another crawl.
        self.has_worked = False
        self.worked_from = -math.inf
        #: Whether this crawl has got more than robots.txt, which many defences let through.
        self.has_served_page = False
        self.streak = Streak()
        #: When an outage last ended. Strikes from before it do not count.
        self.recovered_at = -math.inf
        #: When an exit that had worked last refused a good page.
        self.flaky_at = -math.inf
        #: When two attempts last overlapped, so that other pages can serve as the control.
        self.parallel_at = -math.inf
        #: The status with which a page has proved forbidden.
        self.forbidden_status: int | None = None
        self.refused_share = 0.0
        #: The most strikes after which a page has come.
        self.longest_search = 0
        #: Whether it has refused exits by cutting their connections.
        self._refuses_by_cuts = False
        #: When a page last came through a fallback pool.
        self.rescued_at = -math.inf
        #: How many blocked pages have failed in the fallback pools in a row, and when the next one may try them.
        self.blocked_fallbacks, self._next_blocked_fallback = 0, -math.inf
        #: When several pages last showed that it is overloaded. Strikes through a gateway from before do not count.
        self.overloaded_at = -math.inf
        #: The seconds between two attempts at an overloaded host, when they last grew, and when the next one may start.
        self.interval, self._slowed_at, self._next_start = 0.0, -math.inf, -math.inf
        self._exits: dict[str, ExitRecord] = {}
        self._attempts = self._dead_hosts = 0
        self._last_end = -math.inf

    @property
    def has_served(self) -> bool:
        """Whether this crawl has got a page itself. What the server knows may have come through a fallback pool."""
        return self.worked_from > -math.inf

    def exit(self, name: str) -> ExitRecord:
        return self._exits.setdefault(name, ExitRecord())

    def record(self, attempt: Attempt, tries: int = 1) -> None:
        """Counts a request that is not certainly the proxy's failure. `tries` are the earlier ones of its page."""
        now = attempt.ended
        if len(self._exits) > MAX_EXITS:
            self._exits = {name: it for name, it in self._exits.items() if now < it.seen_at + MEMORY}
        if attempt.started < self._last_end:
            self.parallel_at = now
        self._last_end, self._dead_hosts = now, attempt.dead_hosts
        # Otherwise a forbidden page would earn more attempts with each one.
        if tries <= DEFAULT_RETRIES:
            self._attempts = min(self._attempts + 1, SHARE_ATTEMPTS)
            self.refused_share += (attempt.is_refusal - self.refused_share) / self._attempts
        exit = self.exit(attempt.exit)
        exit.seen_at = now
        if attempt.kind is Kind.OK:
            exit.worked_from, exit.failures, exit.cuts = max(exit.worked_from, attempt.started), 0, 0
            self._succeed(attempt)
            return
        if attempt.kind is not Kind.NO_TUNNEL:
            exit.failures += 1
            exit.cuts = exit.cuts + 1 if attempt.kind is Kind.NO_RESPONSE else 0
        if exit.cuts >= IN_A_ROW:
            exit.cut_off_at = now
        self._fail(attempt, is_new_page=not tries)

    def note_worked_elsewhere(self) -> None:
        self.has_worked = True

    def note_page(self, strikes: int, *, is_robots_txt: bool) -> None:
        self.has_served_page |= not is_robots_txt
        self.longest_search = max(self.longest_search, strikes)

    def note_forbidden_page(self, status: int | None) -> None:
        self.forbidden_status = status

    def _succeed(self, attempt: Attempt) -> None:
        if self.is_open:
            self.recovered_at, self.flaky_at = attempt.ended, -math.inf
        self.interval = SPEED_UP * self.interval if self.interval > SHORTEST_INTERVAL / 8 else 0.0
        if self.streak.failures:
            self.streak = Streak()
        self.has_worked, self.worked_from = True, max(self.worked_from, attempt.started)

    def _fail(self, attempt: Attempt, *, is_new_page: bool) -> None:
        if (last := self.streak.time.last_failure) is not None and attempt.started > last + RETRY_DEADLINE:
            self.streak = Streak()
        streak = self.streak
        streak.failures += 1
        streak.pages += is_new_page
        streak.time.add(attempt)
        if attempt.kind not in (Kind.NO_TUNNEL, Kind.NO_RESPONSE):
            streak.has_responded, streak.is_rate_limited = True, attempt.kind is Kind.RATE_LIMITED
            streak.is_busy = attempt.asks_to_wait or (attempt.status == 503 and not attempt.is_block)
            streak.is_blocked = attempt.is_block and not (attempt.has_rate or self.has_served_page)
        if attempt.is_gateway and attempt.kind is Kind.SERVER_ERROR and attempt.status in OVERLOAD_STATUS:
            self._slow_down(attempt)
        if not self.is_open and self._should_open():
            streak.is_open, streak.probed_at = True, attempt.started

    def _slow_down(self, attempt: Attempt) -> None:
        self.streak.overloads += 1
        if not self.has_worked or self.streak.overloads < IN_A_ROW:
            return
        if self.streak.pages > 1:
            self.overloaded_at = attempt.ended
        if attempt.started > self._slowed_at:
            self.interval = min(max(2 * self.interval, SHORTEST_INTERVAL), LONGEST_INTERVAL)
            self._slowed_at = attempt.ended

    def blame(self, attempt: Attempt, now: float) -> None:
        """The page was not the cause of this failure."""
        self._refuses_by_cuts |= attempt.kind is Kind.NO_RESPONSE
        exit = self.exit(attempt.exit)
        # An exit that has worked since does not pause.
        exit.blamed_at = max(exit.blamed_at, attempt.ended if exit.worked_from > attempt.ended else now)
        if exit.has_worked or attempt.is_gateway:
            self.flaky_at = now

    def forgives(self, strike: Attempt) -> bool:
        """Whether something other than its page has been found at fault since."""
        return strike.ended <= (self.overloaded_at if strike.is_gateway else self.exit(strike.exit).blamed_at)

    def is_flaky(self, now: float) -> bool:
        return now < self.flaky_at + MEMORY

    def refuses(self, attempt: Attempt, now: float) -> bool:
        """Whether the site has caused this failure. Cuts are a proxy's fault, unless most exits in use have them."""
        if attempt.kind is not Kind.NO_RESPONSE:
            return True
        if attempt.has_rate and self._refuses_by_cuts:
            return True  # Otherwise the server would raise the rate until the host cuts everything again.
        in_use = [it for it in self._exits.values() if it.has_worked and now < it.seen_at + MEMORY]
        return 2 * sum(now < it.cut_off_at + MEMORY for it in in_use) > len(in_use)

    # --- The circuit breaker -------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self.streak.is_open

    @property
    def is_down(self) -> bool:
        """Whether pages no longer wait, and get one attempt each."""
        return self.is_open and self.streak.time.seconds >= self._longest_wait()

    def _should_open(self) -> bool:
        streak = self.streak
        if streak.failures >= IN_A_ROW and streak.time.seconds >= self._patience_for_streak():
            return True
        if self.has_served:
            return streak.failures >= BREAKER_FAILURES
        return streak.pages >= BREAKER_PAGES and (streak.failures >= BREAKER_FAILURES or not streak.has_responded)

    def _patience_for_streak(self) -> float:
        return RETRY_DEADLINE if self.streak.is_rate_limited else self.patience

    def _longest_wait(self) -> float:
        if self.streak.is_blocked:
            return START_SECONDS
        if self.has_worked or self.streak.is_busy:
            return self._patience_for_streak()
        return START_SECONDS if self.streak.has_responded else max(SHORTEST_START, self.start_seconds)

    @property
    def start_seconds(self) -> float:
        return START_SECONDS / (1 + self._dead_hosts)

    def holds_pages(self, now: float) -> bool:
        return self.is_open and not self.is_down and not self.is_rescued(now)

    def take_turn(self, now: float) -> float:
        """Returns 0 if an attempt may start now, and otherwise the seconds until it should ask again."""
        streak = self.streak
        if not self.holds_pages(now):
            if now < self._next_start:
                return self._next_start - now
            self._next_start = now + self.interval
            return 0
        if now < streak.next_probe:
            return streak.next_probe - now
        # If this probe hangs or gets no lease, another one follows it.
        streak.probed_at, streak.next_probe = now, now + MAX_BACKOFF
        return 0

    def plan_probe(self, attempt: Attempt, *, pauses_exit: bool) -> None:
        """The attempt has failed while the circuit breaker is open."""
        streak = self.streak
        if attempt.started < streak.probed_at:
            return
        if attempt.kind is Kind.PROXY_ERROR:
            streak.next_probe = attempt.ended  # This probe has not reached the host.
            return
        streak.probes += 1
        # An exit that pauses has its own backoff, and the server needs to hear of each one to find a ban.
        delay = 1.0 if pauses_exit else max(backoff(streak.probes + 2), attempt.asked_pause)
        streak.probed_at, streak.next_probe = attempt.ended, attempt.ended + delay

    # --- Fallback pools ------------------------------------------------------------------------

    @property
    def seems_closed(self) -> bool:
        """Whether the host may refuse the whole pool, so that a fallback pool is worth its price."""
        streak = self.streak
        if streak.is_blocked or (not self.has_served and not streak.is_busy):
            return streak.failures > DEFAULT_RETRIES
        return streak.time.seconds >= MAX_PAUSE and not (self.has_served and streak.is_rate_limited)

    def is_rescued(self, now: float) -> bool:
        return self.seems_closed and now < self.rescued_at + MAX_PAUSE

    def take_fallback_probe(self, now: float) -> bool:
        if self.is_rescued(now):
            return True
        if now < self.streak.next_fallback:
            return False
        self.streak.next_fallback = now + MAX_BACKOFF
        return True

    def take_block_probe(self, now: float) -> bool:
        """Whether a page that is blocked while other pages work may try the fallback pools."""
        if self.blocked_fallbacks < IN_A_ROW:
            return True
        if now < self._next_blocked_fallback:
            return False
        self._next_blocked_fallback = now + MAX_BACKOFF
        return True

    def end_fallback(self, now: float, *, has_come: bool, was_blocked: bool) -> None:
        self.blocked_fallbacks = 0 if has_come else self.blocked_fallbacks + was_blocked
        if has_come:
            self.rescued_at = now
        elif self.streak.failures:
            self.streak.fallback_failures += 1
            self.streak.next_fallback = now + backoff(self.streak.fallback_failures + 2)

    def fallback_attempts(self, now: float) -> int:
        """How many attempts a page gets in each fallback pool."""
        if now < self.rescued_at + MAX_PAUSE:
            return PROMISING_FALLBACK_ATTEMPTS
        streak = self.streak
        if streak.fallback_failures or streak.is_busy or not streak.has_responded:
            return FALLBACK_ATTEMPTS
        # The host may have banned the whole pool, and some addresses of the next one.
        return PROMISING_FALLBACK_ATTEMPTS if self.seems_closed or not self.has_served else FALLBACK_ATTEMPTS
