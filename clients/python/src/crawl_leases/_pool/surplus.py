"""Finds the leases that a busy site does not need, because other crawlers may be waiting for their exits.

Each lease is a `Member`. The one that is `kept` for a possible login is never released.
"""

import math
from time import monotonic

from .capacity import MAX_SHARED
from .member import Member
from .visit import Standing

#: The seconds for which a site counts as capped after a request has waited for its total limit.
CAPPED_SECONDS = 1.0
#: The seconds for which a site must have been capped before it releases leases.
SURPLUS_SECONDS = 5.0
#: A capped site keeps enough leases for this multiple of its rate. Otherwise the limit for each exit would take over.
RATE_MARGIN = 1.1
#: The seconds after which a crawl that rotates releases the leases that no request has needed.
UNNEEDED_SECONDS = 30.0


class TotalLimit:
    """A limit for all exits together. While requests wait only for that, the site is capped: no lease would help."""

    def __init__(self, requests_per_lease: int) -> None:
        self._requests_per_lease = requests_per_lease
        self._waited_at = -math.inf
        #: Since when the site is capped, and the most requests that it has had at a time since then.
        self._capped_since = math.inf
        self._peak = 0
        #: The limit for each exit, if the server has ever named it.
        self._rate_per_exit = math.inf

    @property
    def is_capped(self) -> bool:
        return self._capped_since < math.inf

    def observe(self, ready: list[Member], now: float, *, has_waiters: bool) -> None:
        """Notes whether the site is capped. It is not if a lease is too busy to use its share of the limit."""
        misses_turn = False
        if has_waiters:
            for member in ready:
                pace = member.pace
                if pace is None or pace.rate is None:
                    continue
                if not pace.is_share_of_total:
                    if pace.rate:
                        self._rate_per_exit = pace.rate
                elif member.turn > now:
                    self._waited_at = now
                elif member.requests >= self._requests_per_lease:
                    misses_turn = True
        has_just_waited = now < self._waited_at + CAPPED_SECONDS
        if ready and has_just_waited and not misses_turn:
            self._capped_since = min(self._capped_since, now)
            self._peak = max(self._peak, sum(member.requests for member in ready))
        else:
            self._capped_since = math.inf
            self._peak = 0

    def take_surplus(self, ready: list[Member], kept: Member | None, now: float) -> list[Member]:
        """Returns the idle leases that a capped site needs neither for its rate nor for its parallel requests."""
        if now < self._capped_since + SURPLUS_SECONDS:
            return []
        surplus = max(0, len(ready) - self._needed_leases(ready))
        unkept = [it for it in ready if now >= it.visit.keep_until and it is not kept]
        idle = [it for it in unkept if not (it.requests or it.is_downloading)]
        # The first to go are leases that are not known to work, and then the slowest ones.
        idle.sort(key=lambda member: (member.visit.standing is Standing.WORKING, member.rate))
        if len(idle) >= surplus:
            # The whole surplus goes now, so the measurement begins anew.
            self._capped_since = now
            self._peak = 0
        return idle[:surplus]

    def _needed_leases(self, ready: list[Member]) -> int:
        """Returns how many leases are enough both for the site's total rate and for its parallel requests."""
        total_rate = sum(member.rate for member in ready if member.rate < math.inf)
        for_rate = int(RATE_MARGIN * total_rate / self._rate_per_exit) + 1
        for_requests = math.ceil(self._peak / min(self._requests_per_lease, MAX_SHARED))
        return max(for_rate, for_requests)


class Spares:
    """Counts the leases that were idle at the start of every recent request."""

    def __init__(self) -> None:
        #: The fewest idle leases that any request has found since `_since`.
        self._fewest = math.inf
        self._since = monotonic()

    def observe(self, free: list[Member]) -> None:
        """Call this at the start of a request, with the leases that had room for it."""
        if self._fewest:
            self._fewest = min(self._fewest, sum(not member.requests for member in free))

    def take_surplus(self, ready: list[Member], kept: Member | None, *, has_waiters: bool) -> list[Member]:
        """Returns the leases that no request has needed for UNNEEDED_SECONDS. The first lease always stays."""
        if monotonic() <= self._since + UNNEEDED_SECONDS:
            return []
        fewest = self._fewest
        self._fewest = math.inf
        self._since = monotonic()
        if has_waiters:
            return []
        working = [it for it in ready[1:] if it.works and it is not kept]
        idle = [it for it in working if not (it.requests or it.is_downloading)]
        return idle[: int(min(fewest, len(idle)))]
