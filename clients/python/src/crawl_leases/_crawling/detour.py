"""The attempts of one page through the fallback pools. The server decides whether the whole site follows.

A detour proves nothing against an exit, because a site may close some of its pages to a whole pool. The methods that
take the result of an attempt need the lock of the crawl.
"""

import logging
import math
from dataclasses import replace
from time import monotonic
from typing import Generic

from .._leases.lease_set import Tried, Use
from .._leases.pace import Refusal
from .._leases.wanted import Wanted
from .attempts import Attempts
from .crawl import FailedAttempt, R
from .outcome import Outcome, Result
from .refusals import RATE_LIMITED_TRIES

log = logging.getLogger("crawl_leases")

#: A pool is silent if no page of the host has come through it for so many seconds.
SILENT_SECONDS = 120.0
#: The attempts in each fallback pool, and their number if there is a reason to expect the page there.
TRIES, HOPEFUL_TRIES = 2, 6
#: A page that has waited so many seconds for a fallback pool tries its own pool again.
WAIT_SECONDS = 60.0
#: Seconds between two pages of a host that tell the server of their detour.
REPORT_SECONDS = 1.0


class Detour(Generic[R]):
    def __init__(self, page: Attempts[R]) -> None:
        self._page = page
        #: The pools that the present detour has left to try. Without any, the page uses its ordinary leases.
        self.pools: list[str] = []
        self._unusable: set[str] = set()
        #: The failed attempts through ordinary leases that have a next pool.
        self._causes: list[FailedAttempt] = []
        #: Whether the page is given up if this detour fails, and whether it has made one before.
        self._is_last = self._has_started = False
        #: The exit of each failed attempt in the present pool.
        self._exits: list[str] = []
        self._waits_since = math.inf
        #: The seconds of its earlier waits for a fallback pool, which have ended without a lease.
        self.waited = 0.0

    @property
    def wanted(self) -> Wanted:
        """The lease for the next attempt."""
        own = self._page.wanted
        namespace, slash, _ = (own.pool or "").rpartition("/")
        return replace(own, pool=namespace + slash + self.pools[0]) if self.pools else own

    @property
    def tried(self) -> Tried | None:
        return Tried(set(self._exits), (), self._page.failed_at, 0) if self._exits else None

    # --- Attempts through the ordinary leases --------------------------------------------------

    def note_success(self, use: Use) -> None:
        site, pool = self._page.site, use.exit.pool
        if pool in use.exit.fallback_pools and pool not in site.came_at:
            log.warning("%s refuses pool %s, so it gets pool %s", self._page.hostname, self._page.wanted.pool, pool)
        site.came_at[pool] = monotonic()
        site.rescued_since.pop(pool, None)

    def note_failure(self, failure: FailedAttempt) -> bool:
        """Returns whether a detour is possible."""
        offered = failure.use.exit.fallback_pools
        self._causes = [cause for cause in self._causes if cause.use.exit.fallback_pools == offered]
        if failure.use.exit.next_pools:
            self._causes.append(failure)
        return bool(self._causes and self._next_pools()) and (self._page.wanted.session is None or self._is_silent())

    def start_if_due(self, failure: FailedAttempt, *, is_last: bool) -> None:
        """An early detour tells a site that is closed from one that is down."""
        is_exit_refused = failure.use.is_pausing if failure.control is None else failure.control != Result.OK
        may_be_closed = is_exit_refused and self._is_silent() and not failure.evidence.outcome.is_rate_limit
        if is_last or (may_be_closed and failure is self._cause and not self._has_started):
            self.pools, self._exits, self._waits_since = self._next_pools(), [], math.inf
            self._is_last, self._has_started, self._page.is_urgent = is_last, True, True

    # --- The wait for a lease ------------------------------------------------------------------

    def has_waited_enough(self) -> bool:
        """If the server has moved the ordinary leases to this pool, they may have all of its exits."""
        self._waits_since = min(self._waits_since, monotonic())
        has_moved = any(self._page.site.came_at.get(pool, -math.inf) > self._waits_since for pool in self.pools[:1])
        return bool(self.pools) and (has_moved or monotonic() > self._waits_since + WAIT_SECONDS)

    def end_wait(self, error: BaseException | None) -> None:
        """No lease has come. An error means that none will."""
        if error is None:
            self.pools = []
            self.waited += max(0.0, monotonic() - self._waits_since)
        else:
            self._page.site.warn("%s cannot fall back to pool %s: %s", self._page.hostname, self.pools[0], error)
            self._unusable.add(self._leave_pool())

    # --- Attempts through a fallback pool ------------------------------------------------------

    def succeed(self) -> None:
        page, site, now = self._page, self._page.site, monotonic()
        if (pool := self.pools[0]) not in site.rescuers:
            site.rescuers.add(pool)
            log.warning("%s has failed in pool %s, and has come through pool %s", page.url, page.wanted.pool, pool)
        if not self._is_silent() or self._cause.evidence.outcome.is_rate_limit:
            return
        # An outage may have ended during the first detour. Only a refusal after it shows that the pool is the cause.
        is_proven = self._cause.use.started > site.rescued_since.setdefault(self._cause.use.exit.pool, now)
        if is_proven and (page.wanted.session is not None or now > site.detour_reported_at + REPORT_SECONDS):
            site.detour_reported_at = now
            page.crawl.leases.report_fallback_soon(page.wanted, self._cause.use.exit.pool)

    def fail(self, use: Use, outcome: Outcome, *, may_repeat: bool) -> bool:
        """Returns whether to try again."""
        page, pool = self._page, self.pools[0]
        page.failed_at, self._waits_since, self.waited = monotonic(), math.inf, 0.0
        self._exits.append(use.exit.name)
        is_hopeful = pool in page.site.rescuers or (outcome.result == Result.BANNED and self._is_silent())
        tries = HOPEFUL_TRIES if is_hopeful else TRIES
        if outcome.is_rate_limit and use.keeps_pace and not self._cause.evidence.outcome.is_rate_limit:
            refusal = Refusal(use.started, page.failed_at, outcome.status, outcome.retry_after, is_unexplained=False)
            page.crawl.leases.pause_soon(use, refusal)
            tries = RATE_LIMITED_TRIES
        if len(self._exits) >= tries:
            self._leave_pool()
        if may_repeat and (self.pools or not self._is_last):
            return True
        log.warning("%s from %s, also through pool %s; giving up", outcome.status or "no response", page.url, pool)
        return False

    @property
    def _cause(self) -> FailedAttempt:
        """The last failed attempt in the cheapest pool that the page has had."""
        return max(self._causes, key=lambda cause: (len(cause.use.exit.next_pools), cause.at))

    def _next_pools(self) -> list[str]:
        return [pool for pool in self._cause.use.exit.next_pools if pool not in self._unusable]

    def _leave_pool(self) -> str:
        self._exits, self._waits_since = [], math.inf
        return self.pools.pop(0)

    def _is_silent(self) -> bool:
        return monotonic() > self._page.site.came_at.get(self._cause.use.exit.pool, -math.inf) + SILENT_SECONDS
