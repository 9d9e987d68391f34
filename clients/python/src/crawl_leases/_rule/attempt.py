"""What the rule for failures gets to know about one request.

The fields mention three tests that look for the cause of a failure. A control CONNECT asks the proxy for a tunnel to
another host. A control request asks for the front page through the same exit. A comparison sends the same
request through this exit and through others.
"""

import math
from dataclasses import dataclass
from enum import StrEnum

from .._lease.pace import MAX_PAUSE
from .backoff import NO_BACKOFF, LeaseBackoff

#: The retries of a page unless the user sets a number.
DEFAULT_RETRIES = 5
#: The seconds for which a page gets retries that do not count.
RETRY_DEADLINE = 300.0
#: A longer gap between two attempts is a wait for a lease or a budget, so the rest of it does not count as time.
LONGEST_GAP = 20.0
#: The length of a streak of failures that is worth a control request, or another exit.
SUSPECT_STREAK = 3
#: The seconds that a crawl with a login waits for a proxy that may only be restarting.
PATIENCE = 15.0
#: These statuses say nothing against an exit: the page is missing, or the program has asked to get them itself.
ORDINARY_ERRORS = (403, 404, 410, 429)


def is_odd_status(status: int | None) -> bool:
    """Whether a status that the program gets, such as 451, may be the site's way to refuse an exit."""
    return status in range(400, 500) and status not in ORDINARY_ERRORS


class Kind(StrEnum):
    """How an attempt has ended."""

    OK = "Ok"
    #: The proxy is unreachable, has said 402, 407 or 429, or has failed the control CONNECT too.
    PROXY_ERROR = "ProxyError"
    #: Any other failed CONNECT.
    NO_TUNNEL = "NoTunnel"
    #: A cut connection or a timeout.
    NO_RESPONSE = "NoResponse"
    SERVER_ERROR = "ServerError"
    FORBIDDEN = "Forbidden"
    RATE_LIMITED = "RateLimited"
    #: A 503 with Retry-After, which may be a rate limit or an outage.
    BUSY = "Busy"


class Tie(StrEnum):
    """What a crawl that keeps its exit would lose with it."""

    #: It has had no page here, or it has no session and has sent no POST.
    LOOSE = "Loose"
    MAY_HAVE_LOGGED_IN = "MayHaveLoggedIn"
    #: It is a session that must never change its exit. Only the forwarder has that policy.
    REQUIRED = "Required"


class OtherLeases(StrEnum):
    """Whether a retry can get another lease. Only the forwarder limits the leases of retries."""

    AVAILABLE = "Available"
    ALL_TRIED = "AllTried"
    #: Under a limit for all exits together, the crawl has only one lease.
    NONE = "None"


@dataclass(frozen=True)
class ExitStreak:
    """Counts the failures of any kind since a lease last got a page through its present exit."""

    failures: int = 0
    since: float = math.inf
    next_comparison: float = -math.inf

    def after_failure(self, started: float) -> "ExitStreak":
        return ExitStreak(self.failures + 1, min(self.since, started), self.next_comparison)

    def after_comparison(self, now: float) -> "ExitStreak":
        """Notes a comparison. The next one is due when the streak has lasted twice as long, and at least PATIENCE."""
        return ExitStreak(self.failures, self.since, now + max(PATIENCE, now - self.since))

    def is_due(self, now: float, patience: float) -> bool:
        """Whether it has lasted for `patience` seconds, and has had no recent comparison."""
        return self.failures >= SUSPECT_STREAK and now >= max(self.since + patience, self.next_comparison)


NO_FAILURES = ExitStreak()


@dataclass(frozen=True, eq=False)
class Attempt:
    """One request, and what the client knows when it has ended."""

    exit: str
    kind: Kind
    started: float
    ended: float
    status: int | None = None
    retry_after: float = 0.0
    #: Whether the response is a known block page, and whether only a browser can pass that. Its kind is FORBIDDEN.
    is_block: bool = False
    is_challenge: bool = False
    #: Whether the client has not accepted the site's certificate. Its kind is NO_RESPONSE.
    is_bad_certificate: bool = False
    #: Whether the request follows a redirect, which may have been the refusal of another exit.
    was_redirected: bool = False
    #: For a response to the hop of a redirect, this is the exit that got the redirect.
    redirected_exit: str | None = None
    #: Whether this is a control request that was redirected like the page.
    is_redirected_too: bool = False
    #: Whether each request may come from another address, so that the exit cannot pause.
    is_gateway: bool = False
    #: Whether the lease has a session, or belongs to a crawl that may have logged in.
    has_session: bool = False
    has_login: bool = False
    tie: Tie = Tie.LOOSE
    other_leases: OtherLeases = OtherLeases.AVAILABLE
    #: Whether the client can send control requests. Only the forwarder has clients that cannot.
    can_send_control: bool = True
    #: Whether a comparison has found a better exit.
    has_better_exit: bool = False
    #: The consecutive failures of its exit, including this attempt.
    streak: ExitStreak = NO_FAILURES
    #: Whether the program would answer this challenge through this exit, if it is the last response of its page.
    may_be_answered: bool = False
    #: Whether the exit is pausing by now, and whether the server has learned a rate for the host.
    is_pausing: bool = False
    has_rate: bool = False
    #: Whether the server knows that the host has served pages. It does not know on which port or with which scheme.
    host_has_worked: bool = False
    backoff: LeaseBackoff = NO_BACKOFF
    #: Whether a page of this host has worked, and the client can send a control request.
    has_control_page: bool = False
    has_fallback: bool = False
    #: Whether the request is safe to send again, and the user allows retries.
    may_repeat: bool = True
    #: Whether its method is not idempotent.
    is_post: bool = False
    #: Whether a program waits for this call, and has not said for how long.
    is_impatient: bool = False
    #: Whether an exit has served another host since it has failed this page.
    exit_serves_others: bool = False
    #: How many hosts the crawler has given up in the last five minutes without a page.
    dead_hosts: int = 0
    #: A random number from 0 to 1.
    jitter: float = 0.0

    @property
    def has_response(self) -> bool:
        return self.kind not in (Kind.PROXY_ERROR, Kind.NO_TUNNEL, Kind.NO_RESPONSE)

    @property
    def is_refusal(self) -> bool:
        return self.kind is Kind.FORBIDDEN or self.asks_to_wait

    @property
    def asks_to_wait(self) -> bool:
        return self.kind in (Kind.RATE_LIMITED, Kind.BUSY)

    @property
    def keeps_exit(self) -> bool:
        return self.has_session or self.has_login

    @property
    def is_error_page(self) -> bool:
        return self.kind is Kind.OK and is_odd_status(self.status)

    @property
    def needs_same_exit(self) -> bool:
        """Whether no retry will take the crawl to another exit."""
        return self.keeps_exit or self.is_error_page or not self.may_repeat

    @property
    def returns_challenge(self) -> bool:
        """Whether the program gets this challenge without a retry, because its answer would be valid only for this
        exit.
        """
        return self.is_challenge and self.keeps_exit

    @property
    def remaining_backoff(self) -> LeaseBackoff:
        """The backoff of the lease after this attempt. A response of the site ends it, because the proxy works."""
        return NO_BACKOFF if self.has_response else self.backoff

    @property
    def asked_pause(self) -> float:
        return min(self.retry_after, MAX_PAUSE)


@dataclass
class Stopwatch:
    """The time since the first failure of a streak, without waits for a lease or a budget."""

    seconds: float = 0.0
    _last_failure: float | None = None
    _asked_pause: float = 0.0

    def add(self, attempt: Attempt) -> None:
        last = attempt.started if self._last_failure is None else self._last_failure
        longest = attempt.ended - attempt.started + LONGEST_GAP + self._asked_pause
        self.seconds += min(max(0.0, attempt.ended - last), longest)
        self._last_failure = max(last, attempt.ended)
        self._asked_pause = attempt.asked_pause
