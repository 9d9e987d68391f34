"""The immutable values that a page passes to its judge, and those that it gets back.

A page is one URL with all attempts to fetch it, and the judge decides what follows each attempt. It gets a `Case` and
returns a `Ruling`. A control request tests an exit with the front page. A comparison sends the same
request through other exits. A `Ticket` is the right to send one request through a lease.

`kind_of` and `attempt_of` translate a case for the rule for failures in `_rule`, which says who is at fault.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import urlsplit

from .._lease.wanted import Wanted
from .._pool import Ticket
from .._responses.outcome import Outcome, Result
from .._rule.attempt import Attempt, Kind, Tie
from .crawl import Crawl
from .deadline import Deadline
from .host_memory import HostMemory

SAFE_METHODS = ("GET", "HEAD")
#: These may be sent again although the site may have processed them (RFC 9110, section 9.2.2).
IDEMPOTENT = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})

_KINDS = {Result.OK: Kind.OK, Result.BANNED: Kind.FORBIDDEN, Result.RATE_LIMITED: Kind.RATE_LIMITED}


class Address(NamedTuple):
    #: The URL without user and password, so that messages may show it.
    url: str
    hostname: str
    #: The scheme, host and port. Each has its own circuit breaker, because a host may serve HTTP but not HTTPS.
    origin: str
    host_and_path: str
    is_robots_txt: bool

    @classmethod
    def of(cls, url: str) -> "Address":
        parts = urlsplit(url)
        hostname = parts.hostname or ""
        path = parts.path or "/"
        server = parts.netloc.rpartition("@")[2]
        shown = url if server == parts.netloc else parts._replace(netloc=server).geturl()
        return cls(shown, hostname, f"{parts.scheme}://{server.lower()}", hostname + path, path == "/robots.txt")


class Sent(NamedTuple):
    """What the adapter knows about a request that it has sent."""

    method: str
    outcome: Outcome
    #: Whether the request is safe to send again, and the user allows retries.
    may_repeat: bool
    in_browser: bool = False


@dataclass(frozen=True, eq=False)
class FailedAttempt:
    ticket: Ticket
    outcome: Outcome
    #: The result of its control request, if one was sent.
    control: Result | None
    at: float


class Progress(NamedTuple):
    """What the earlier attempts of a page mean for its next one. Each failure yields a new value."""

    #: The retries that it has used. Those after a failure of a proxy, of the host or of an exit are free.
    retries: int = 0
    failures: tuple[FailedAttempt, ...] = ()
    failed_at: float = 0.0
    #: The exits that it avoids without blaming them.
    avoided_exits: frozenset[str] = frozenset()
    #: Before this time, the page makes no attempt.
    waits_until: float = 0.0
    #: Whether its retry should come before new pages, because an exit gets more requests until it has decided.
    is_urgent: bool = False
    #: Whether its next attempt does not wait for an exit that it has not tried.
    takes_any_exit: bool = False
    #: Whether its next attempt repeats only the hop of a redirect, through the exit that got the redirect.
    repeats_hop: bool = False


class Case(NamedTuple):
    """One attempt at a page, with everything that is known about it."""

    crawl: Crawl
    address: Address
    wanted: Wanted
    memory: HostMemory
    progress: Progress
    ticket: Ticket
    sent: Sent
    #: It begins as the outcome in `sent`, and the checks refine it.
    outcome: Outcome
    ended: float
    deadline: Deadline
    #: Whether the request follows a redirect, and the ticket that got the redirect unless a cache had it.
    is_hop: bool
    redirected: Ticket | None
    #: Whether the response looks good, but redirects to a page that was refused before. That may be the ban page.
    redirects_to_refusal: bool
    #: Whether its challenge is retried although the crawl keeps the exit.
    retries_challenge: bool = False
    #: Whether it has needed a control request that could not be sent, or has proved nothing.
    lacks_control: bool = False
    #: Whether a comparison has shown that the crawl should move.
    has_better_exit: bool = False

    @property
    def has_control_page(self) -> bool:
        return not self.lacks_control and self.memory.has_served_get

    def failure(self, control: Outcome | None, at: float) -> FailedAttempt:
        return FailedAttempt(self.ticket, self.outcome, control.result if control else None, at)


class Ruling(NamedTuple):
    """What follows from an attempt."""

    progress: Progress
    tries_again: bool
    #: "OK" or "Error" if the attempt shows whether its proxy works.
    proxy_result: str | None = None
    #: Whether the page tries the fallback pools first. It does so even if its own pool gets no further attempt.
    falls_back: bool = False
    returns_challenge: bool = False
    #: If this is set, the lease moves to another exit, and sends this report on the one that it leaves.
    parting_report: Mapping[str, object] | None = None
    #: Whether the lease is released, so that other hosts can get its slot.
    releases_lease: bool = False


def kind_of(ticket: Ticket, outcome: Outcome) -> Kind:
    """Translates an outcome into the terms of the rule for failures."""
    if outcome.is_proxy_at_fault or outcome.status == 407:
        return Kind.PROXY_ERROR
    if outcome.no_tunnel:
        return Kind.NO_TUNNEL
    if outcome.may_be_outage:
        return Kind.BUSY
    if outcome.result != Result.ERROR:
        return _KINDS[outcome.result]
    if outcome.status is None:
        return Kind.NO_RESPONSE
    # Without TLS, an error page may be that of a broken proxy.
    may_be_proxy = outcome.status > 500 and not (outcome.is_overload or ticket.standing.has_worked)
    return Kind.NO_TUNNEL if may_be_proxy else Kind.SERVER_ERROR


def attempt_of(case: Case, outcome: Outcome, *, has_fallback: bool = False) -> Attempt:
    """Gathers what the rule for failures needs to know. `outcome` is that of the case or of its control request."""
    ticket = case.ticket
    tunnel_failures = (failure for failure in case.progress.failures if failure.outcome.no_tunnel)
    return Attempt(
        ticket.exit.name,
        kind_of(ticket, outcome),
        ticket.started,
        case.ended,
        outcome.status,
        outcome.retry_after or 0,
        is_block=outcome.block is not None,
        is_challenge=outcome.is_challenge and not case.retries_challenge,
        is_bad_certificate=outcome.is_bad_certificate,
        was_redirected=case.is_hop,
        redirected_exit=case.redirected.exit.name if case.redirected and outcome.has_passed_proxy else None,
        is_gateway=not ticket.exit.is_fixed,
        has_session=case.wanted.session is not None,
        has_login=ticket.has_login,
        tie=_tie_of(case),
        has_better_exit=case.has_better_exit,
        streak=ticket.streak.after_failure(ticket.started),
        may_be_answered=_may_be_answered(case, outcome),
        is_pausing=ticket.is_pausing,
        has_rate=ticket.has_learned_rate,
        host_has_worked=ticket.has_learned_rate or ticket.has_worked_for_others(case.address.hostname),
        backoff=ticket.backoff,
        has_control_page=case.has_control_page,
        has_fallback=has_fallback,
        may_repeat=case.sent.may_repeat,
        is_post=case.sent.method not in IDEMPOTENT,
        is_impatient=case.crawl.is_impatient,
        exit_serves_others=any(case.crawl.pool.has_worked_since(it.ticket, it.at) for it in tunnel_failures),
        dead_hosts=case.crawl.dead_hosts,
        jitter=random.random(),
    )


def _tie_of(case: Case) -> Tie:
    """Returns what the crawl would lose with its exit."""
    ticket = case.ticket
    may_have_logged_in = case.wanted.session is not None or (ticket.has_login and ticket.has_posted)
    return Tie.MAY_HAVE_LOGGED_IN if may_have_logged_in and ticket.standing.has_worked else Tie.LOOSE


def _may_be_answered(case: Case, outcome: Outcome) -> bool:
    """Whether the program would get this challenge, and might answer it through this exit."""
    if not outcome.is_challenge:
        return False
    ticket = case.ticket
    keeps_exit = ticket.has_login or case.wanted.session is not None
    if keeps_exit and not case.retries_challenge:
        # For other challenges, the login counts those that the program ignores.
        return ticket.has_login and outcome.is_refusing_challenge
    return not (case.crawl.raises_refused or case.address.is_robots_txt or ticket.has_login_elsewhere)
