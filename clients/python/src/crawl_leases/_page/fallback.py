"""The attempts of one page through the fallback pools. The server decides whether the whole site follows.

A fallback proves nothing against an exit, because a site may close some of its pages to a whole pool. The methods that
take the result of an attempt need the lock of the crawl.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from time import monotonic
from typing import Generic

from .._lease.pace import MAX_PAUSE, Refusal
from .._lease.wanted import Wanted
from .._pool.retry_exits import Tried
from .._pool.site import Use
from .._responses.outcome import Outcome, Result, Verdict
from .._rule.attempt import RETRY_DEADLINE
from .._rule.backoff import backoff
from .._rule.host import PROMISING_FALLBACK_ATTEMPTS
from .._rule.retry import RATE_LIMITED_STRIKES
from .crawl import FailedAttempt, R
from .page_state import PageState

log = logging.getLogger("crawl_leases")

#: A page that has waited so many seconds for a fallback pool tries its own pool again.
WAIT_SECONDS = 60.0
#: Seconds between two pages of a host that tell the server of their fallback.
REPORT_SECONDS = 1.0


class Fallback(Generic[R]):
    def __init__(self, page: PageState[R], on_end: Callable[..., None]) -> None:
        self._page, self._on_end = page, on_end
        #: The pools that the page has left to try. Without any, the page uses its ordinary leases.
        self.pools: list[str] = []
        self._unusable: set[str] = set()
        #: The failed attempts through ordinary leases that have a next pool.
        self._causes: list[FailedAttempt] = []
        #: Whether the page is given up if these pools fail, and whether it has tried them before.
        self._is_last = self.has_started = False
        self._started_at = math.inf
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
        """Returns whether the page could fall back."""
        offered = failure.use.exit.fallback_pools
        self._causes = [cause for cause in self._causes if cause.use.exit.fallback_pools == offered]
        if failure.use.exit.next_pools:
            self._causes.append(failure)
        return bool(self._causes and self._next_pools())

    def start(self, *, is_last: bool) -> None:
        self.pools, self._exits, self._waits_since = self._next_pools(), [], math.inf
        self._is_last, self.has_started, self._page.is_urgent = is_last, True, True
        self._page.waits_until, self._started_at = 0, math.inf

    def take_over(self, hop: "Fallback[R]") -> None:
        """The page's redirects have ended at a refusal that falls back, so its first URL has to do so too."""
        self.pools, self._causes, self._is_last = list(hop.pools), hop._causes, hop._is_last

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
        if site.host.rescued_at == -math.inf:
            pool = self.pools[0]
            log.warning("%s has failed in pool %s, and has come through pool %s", page.url, page.wanted.pool, pool)
        self._on_end(has_come=True)
        if not self.is_pool_silent or self._cause.evidence.outcome.is_rate_limit:
            return
        # An outage may have ended during the first fallback. Only a refusal after it shows that the pool is the cause.
        is_proven = self._cause.use.started > site.rescued_since.setdefault(self._cause.use.exit.pool, now)
        if is_proven and (page.wanted.session is not None or now > site.fallback_reported_at + REPORT_SECONDS):
            site.fallback_reported_at = now
            page.crawl.leases.report_fallback_soon(page.wanted, self._cause.use.exit.pool)

    def fail(self, use: Use, outcome: Outcome, *, may_repeat: bool) -> bool:
        """Returns whether to try again."""
        page, pool = self._page, self.pools[0]
        page.failed_at, self._waits_since, self.waited = monotonic(), math.inf, 0.0
        self._started_at = min(self._started_at, page.failed_at)
        has_time = page.failed_at < self._started_at + RETRY_DEADLINE
        if use.pacer is not None and outcome.is_proxy_at_fault and may_repeat and has_time:
            use.member.backoff.fail(page.failed_at)
            page.waits_until = page.failed_at + backoff(use.member.backoff.failures)
            page.site.warn("%s waits for fallback pool %s: %s", page.hostname, pool, outcome.answer)
            return True
        self._exits.append(use.exit.name)
        tries = page.site.host.fallback_attempts(page.failed_at)
        if use.pacer is None and outcome.result == Result.BANNED and self.is_pool_silent:
            tries = PROMISING_FALLBACK_ATTEMPTS
        if outcome.is_rate_limit and use.keeps_pace and not self._cause.evidence.outcome.is_rate_limit:
            refusal = Refusal(use.started, page.failed_at, outcome.status, outcome.retry_after, is_unexplained=False)
            page.crawl.leases.pause_soon(use, refusal)
            tries = RATE_LIMITED_STRIKES
        if len(self._exits) >= tries:
            self._leave_pool()
        if not self.pools:
            self._on_end(has_come=False)
        if may_repeat and (self.pools or not self._is_last):
            return True
        level = page.level_of_loss(Verdict.FAILING_HOST if page.site.host.is_open else Verdict.BAD_PAGE)
        log.log(level, "%s has failed in pool %s, too: %s; giving up", page.url, pool, outcome.answer)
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

    @property
    def is_pool_silent(self) -> bool:
        """Whether no page of the host has come through the page's own pool for two minutes."""
        return monotonic() > self._page.site.came_at.get(self._cause.use.exit.pool, -math.inf) + MAX_PAUSE
