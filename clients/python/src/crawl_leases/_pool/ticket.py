"""A ticket is the right to send one request through a lease. Any thread can read it, and nobody can change it.

Its properties show the pool's records to other layers. They come from the lease (`member`), from its time on this exit
(`visit`), and from its `pacer`, which throttles it and pauses the exit for some seconds after a refusal.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from .._lease.exit import Exit
from .._lease.pace import Limit, Pace
from .._lease.wanted import Wanted
from .._rule.attempt import ExitStreak
from .._rule.backoff import LeaseBackoff
from .site import Use
from .visit import Standing


class Load(NamedTuple):
    """How busy a lease and its site are."""

    requests: int
    #: The requests that the lease may start in a second, and the mean time of its pages.
    rate: float
    page_seconds: float
    #: Whether its last request has worked, and it is neither kept for a retry nor recovering from a pause.
    works: bool
    has_waiters: bool
    #: Whether other leases of the site use the same gateway.
    shares_gateway: bool


@dataclass(frozen=True, eq=False, slots=True)
class Ticket:
    """The fields say what the request has got, and the properties say how its lease is doing now."""

    wanted: Wanted
    exit: Exit
    #: When the request was allowed to start.
    started: float
    _use: Use = field(repr=False)

    # --- The exit ------------------------------------------------------------------------------

    @property
    def standing(self) -> Standing:
        return self._use.visit.standing

    @property
    def was_refused(self) -> bool:
        """Whether the site has refused the last request that has ended on this exit."""
        return self._use.visit.was_refused

    @property
    def streak(self) -> ExitStreak:
        return self._use.visit.streak

    @property
    def backoff(self) -> LeaseBackoff:
        return self._use.member.backoff

    @property
    def present_exit(self) -> Exit | None:
        """The exit with its newest password, or None if the lease has left it."""
        holding = self._use.member.holding
        return holding.exit if holding.has_exit(self.exit) else None

    @property
    def previous_exit(self) -> Exit | None:
        """The exit that the lease has exchanged for this one at a rotation."""
        return self._use.visit.previous

    def has_worked_for_others(self, host: str) -> bool:
        """Whether the server knows that the host has served pages. It knows that only about the lease's target."""
        return self.exit.host_has_worked and self._use.member.holding.is_for(host)

    @property
    def route(self) -> str:
        """A key that is equal for requests that may share connections. Its salted hash hides the password."""
        return self._key_with(self.exit.url)

    @property
    def visitor(self) -> str:
        """A key that is equal for requests that may share cookies. Unlike `route`, it outlasts the lease's login."""
        return self._key_with(self.exit.lasting_url)

    def _key_with(self, url: str) -> str:
        parts = (url, self.wanted.session or self.exit.name, self._use.visit.generation)
        return f"{abs(hash(parts)):x}"

    # --- The pace ------------------------------------------------------------------------------

    @property
    def can_pause(self) -> bool:
        """Whether a refusal pauses this exit, and the server decides what it means."""
        return (pacer := self._use.pacer) is not None and pacer.can_pause

    @property
    def is_pausing(self) -> bool:
        return (pacer := self._use.pacer) is not None and pacer.is_pausing(self._use.host)

    @property
    def has_learned_rate(self) -> bool:
        pace = self._pace(self._use.host)
        return pace is not None and pace.limited_by in ("SitePerExit", "SiteTotal")

    @property
    def has_ceiling(self) -> bool:
        pace = self._pace(None)
        return pace is not None and pace.has_ceiling

    @property
    def limit(self) -> Limit | None:
        return pacer.turns.limit(self._use.host) if (pacer := self._use.pacer) else None

    def _pace(self, host: str | None) -> Pace | None:
        return pacer.turns.of(host).pace if (pacer := self._use.pacer) else None

    # --- The login -----------------------------------------------------------------------------

    @property
    def has_login(self) -> bool:
        """Whether the crawl keeps this exit, because it may have logged in through it."""
        return self._use.site.kept is self._use.member

    @property
    def has_login_elsewhere(self) -> bool:
        return self._use.site.kept not in (None, self._use.member)

    @property
    def has_posted(self) -> bool:
        """Whether the crawl has sent a POST to this site."""
        return self._use.site.spread.login.has_posted

    # --- The site ------------------------------------------------------------------------------

    @property
    def leases_of_site(self) -> int:
        return self._use.site.supply.size

    @property
    def places_of_site(self) -> int:
        """The running requests of the site, and one more for each idle lease."""
        return sum(max(1, member.requests) for member in self._use.site.supply.members)

    @property
    def load(self) -> Load:
        site = self._use.site
        member = self._use.member
        exit = self._use.exit
        visit = self._use.visit
        shares_gateway = not exit.is_fixed and sum(it.exit.url == exit.url for it in site.supply.members) > 1
        has_waiters = bool(site.queue.waiters)
        return Load(member.requests, member.rate, visit.page_seconds, member.works, has_waiters, shares_gateway)


def ticket_for(use: Use) -> Ticket:
    return Ticket(use.site.wanted, use.exit, use.started, use)


def use_of(ticket: Ticket) -> Use:
    return ticket._use
