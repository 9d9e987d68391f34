"""The circuit breaker of a host. While no page comes, it holds the pages back, and lets one at a time test the host.

This module calls such a test a probe. To pause an exit means that it sends nothing for some seconds after a refusal.

A host that has never worked gets many attempts, because with 90 % of the exits banned, six would lose half of all start
URLs. Exits still pause after the breaker has tripped: the site may have banned them one after another, and the
server recognises a ban only by a refusal after the pauses. A firewall that rejects nearly all exits looks like a dead
host.
"""

import math
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto

from .attempt import RETRY_DEADLINE, SUSPECT_STREAK, Attempt, Kind, Stopwatch
from .backoff import MAX_BACKOFF, backoff

#: The consecutive failures that trip the breaker.
BREAKER_FAILURES = 64
#: The different pages that must have failed before the breaker of a host that has served nothing trips.
BREAKER_PAGES = 6
#: The seconds that a host which has never worked gets to start.
START_SECONDS = 15.0
#: The lower bound for that time, which shrinks with each dead host of the crawl.
SHORTEST_START = 3.0
#: The seconds to the next probe if the last one has paused its exit. The server needs to hear of each to find a ban.
PAUSED_PROBE_SECONDS = 1.0


class Phase(Enum):
    """What the breaker does with the pages of its host."""

    #: It has not tripped, and lets all pages pass.
    PASSING = auto()
    #: Pages wait, and one at a time tests the host.
    HOLDING = auto()
    #: The host counts as down, so pages no longer wait, and get one attempt each.
    TRYING_ONCE = auto()


class Success(IntEnum):
    """The best that a host is known to have done."""

    NONE = auto()
    #: It answers, and the server knows of a page from its host name, which may have come through a fallback pool.
    ELSEWHERE = auto()
    #: It has answered this crawl, but perhaps only for robots.txt, which many defences let through.
    RESPONSE = auto()
    PAGE = auto()


class LastResponse(Enum):
    """What the host has last answered during its failures. It decides how long pages wait."""

    NONE = auto()
    RATE_LIMIT = auto()
    #: A 503 that is worth a wait.
    UNAVAILABLE = auto()
    #: A known block page, while nothing suggests that the block will pass.
    LASTING_BLOCK = auto()
    OTHER = auto()


_BUSY = (LastResponse.RATE_LIMIT, LastResponse.UNAVAILABLE)


@dataclass
class HostStreak:
    """The failures of a host since its last success."""

    failures: int = 0
    #: How many different pages have failed.
    pages: int = 0
    time: Stopwatch = field(default_factory=Stopwatch)
    last_response: LastResponse = LastResponse.NONE
    #: Its responses with 429 or 503, minus the other responses that were ignored because of them.
    busy_lead: int = 0

    @property
    def has_responded(self) -> bool:
        return self.last_response is not LastResponse.NONE

    @property
    def is_busy(self) -> bool:
        return self.last_response in _BUSY


@dataclass
class _Probes:
    """The schedule of the probes while the breaker has tripped."""

    #: An attempt that began before this time is no probe.
    since: float
    failures: int = 0
    next_at: float = -math.inf


class Breaker:
    def __init__(self, patience: float) -> None:
        """`patience` is the user's limit for the wait of a page, unless the host asks for fewer requests."""
        self.patience = min(patience, RETRY_DEADLINE)
        self.success = Success.NONE
        self.streak = HostStreak()
        self._start_seconds = START_SECONDS
        #: It is None until the breaker trips.
        self._probes: _Probes | None = None

    @property
    def phase(self) -> Phase:
        if self._probes is None:
            return Phase.PASSING
        return Phase.TRYING_ONCE if self.streak.time.seconds >= self._longest_wait() else Phase.HOLDING

    @property
    def seconds_left_to_start(self) -> float:
        return max(0.0, self._start_seconds - self.streak.time.seconds)

    def note_success(self, success: Success) -> None:
        self.success = max(self.success, success)

    def reset(self) -> None:
        self.streak = HostStreak()
        self._probes = None

    def fail(self, attempt: Attempt, *, is_new_page: bool) -> None:
        streak = self.streak
        streak.failures += 1
        streak.pages += int(is_new_page)
        streak.time.add(attempt)
        if attempt.has_response:
            # The server's knowledge counts only for an origin that answers. Any other may be a closed port.
            if attempt.host_has_worked:
                self.note_success(Success.ELSEWHERE)
            self._note_response(self._classify(attempt))
        self._start_seconds = START_SECONDS / (1 + attempt.dead_hosts)
        if self._probes is None and self._should_trip():
            self._probes = _Probes(attempt.started)

    def take_probe(self, now: float) -> float:
        """Returns 0 if a probe may start now, and otherwise the seconds until the next one. The breaker has tripped."""
        assert self._probes is not None
        if now < self._probes.next_at:
            return self._probes.next_at - now
        # If this probe hangs or gets no lease, another one follows it.
        self._probes.since = now
        self._probes.next_at = now + MAX_BACKOFF
        return 0

    def plan_probe(self, failed: Attempt, *, pauses_exit: bool) -> None:
        """Sets the time of the next probe, if the attempt that has failed was one."""
        probes = self._probes
        if probes is None or failed.started < probes.since:
            return
        if failed.kind is Kind.PROXY_ERROR or failed.is_bad_certificate:
            probes.next_at = failed.ended  # This probe has not reached the host.
            return
        probes.failures += 1
        # `backoff` gives no delay for the first two failures. Adding 2 makes even the first failed probe cause one.
        delay = PAUSED_PROBE_SECONDS if pauses_exit else max(backoff(probes.failures + 2), failed.asked_pause)
        probes.since = failed.ended
        probes.next_at = failed.ended + delay

    def _note_response(self, response: LastResponse) -> None:
        streak = self.streak
        if response in _BUSY:
            streak.busy_lead += 1
        elif streak.busy_lead and self.success is not Success.PAGE:
            # This may be one banned exit. Recording it would cut the wait to START_SECONDS, which may be over already.
            streak.busy_lead -= 1
            return
        streak.last_response = response

    def _classify(self, attempt: Attempt) -> LastResponse:
        if attempt.is_block:
            may_pass = attempt.has_rate or self.success is Success.PAGE
            return LastResponse.OTHER if may_pass else LastResponse.LASTING_BLOCK
        if attempt.kind is Kind.RATE_LIMITED:
            return LastResponse.RATE_LIMIT
        # Without Retry-After, nothing shows that a host which has never worked will ever do so.
        is_hopeless = attempt.is_impatient and self.success is Success.NONE and not attempt.asks_to_wait
        return LastResponse.UNAVAILABLE if attempt.status == 503 and not is_hopeless else LastResponse.OTHER

    def _should_trip(self) -> bool:
        streak = self.streak
        if streak.failures >= SUSPECT_STREAK and streak.time.seconds >= self._outage_seconds():
            return True
        if self.success >= Success.RESPONSE:
            return streak.failures >= BREAKER_FAILURES
        if streak.pages < BREAKER_PAGES:
            return False
        return streak.failures >= BREAKER_FAILURES or not streak.has_responded

    def _outage_seconds(self) -> float:
        """Returns how long the host may fail before that counts as an outage."""
        return RETRY_DEADLINE if self.streak.last_response is LastResponse.RATE_LIMIT else self.patience

    def _longest_wait(self) -> float:
        """Returns the seconds of failures after which the host counts as down."""
        if self.streak.last_response is LastResponse.LASTING_BLOCK:
            return START_SECONDS
        if self.success is not Success.NONE or self.streak.is_busy:
            return self._outage_seconds()
        return START_SECONDS if self.streak.has_responded else max(SHORTEST_START, self._start_seconds)
