"""The attempts of one page through the fallback pools, which it tries in order when its own pool has failed.

The server decides whether the whole site follows. A fallback proves nothing against an exit, because a site may close
some of its pages to a whole pool. A pool is silent if no page of the host has come through it for two minutes.

A `Case` is one attempt, and a `Ruling` is what follows from it. Methods that take a case need the lock of the crawl.
"""

import logging
import math
import random
from time import monotonic

from .._lease.pace import Refusal
from .._pool import Tried
from .._responses.outcome import Result
from .._rule.attempt import Attempt
from .._rule.backoff import NO_BACKOFF
from .._rule.fallback_retries import FallbackRetries
from . import news
from .case import Case, FailedAttempt, Ruling, kind_of
from .host_memory import HostMemory
from .judge import Judge

log = logging.getLogger("crawl_leases")

#: The seconds that a page waits for a fallback pool before it tries its own pool again.
WAIT_SECONDS = 60.0
#: The seconds between two pages of a host that tell the server of their fallback.
REPORT_SECONDS = 1.0


class Fallback:
    def __init__(self, hostname: str) -> None:
        self._hostname = hostname
        #: The pools that the page has left to try. Without any, the page uses its ordinary leases.
        self.pools: list[str] = []
        self._unusable: set[str] = set()
        #: The failed attempts through ordinary leases that have a next pool.
        self._causes: list[FailedAttempt] = []
        #: Whether the page is given up if these pools fail.
        self._is_last = False
        #: The page's retries in the present pool. It is None until an attempt has failed there.
        self._retries: FallbackRetries | None = None
        #: The exit of each failed attempt in the present pool.
        self._exits: list[str] = []
        self._waits_since = math.inf
        #: The seconds of its earlier waits for a fallback pool, which have ended without a lease.
        self.waited = 0.0

    # --- Attempts through the ordinary leases --------------------------------------------------

    def note_failure(self, case: Case) -> bool:
        """Records a failure in the page's own pool, and returns whether the page could fall back."""
        exit = case.ticket.exit
        self._causes = [cause for cause in self._causes if cause.ticket.exit.fallback_pools == exit.fallback_pools]
        if exit.next_pools:
            self._causes.append(case.failure(None, monotonic()))
        return bool(self._causes and self._next_pools()) and case.sent.may_repeat

    def start(self, ruling: Ruling) -> Ruling:
        """Returns the ruling with an immediate attempt in the first fallback pool."""
        self.pools = self._next_pools()
        self._exits = []
        self._is_last = not ruling.tries_again
        self._retries = None
        self._waits_since = math.inf
        return ruling._replace(progress=ruling.progress._replace(is_urgent=True, waits_until=0), tries_again=True)

    def take_over(self, hop: "Fallback") -> None:
        """The page's redirects have ended at a refusal that falls back, so its first URL has to do so too."""
        self.pools = list(hop.pools)
        self._causes = hop._causes
        self._is_last = hop._is_last

    # --- The wait for a lease ------------------------------------------------------------------

    def tried(self, failed_at: float) -> Tried | None:
        return Tried(set(self._exits), (), failed_at) if self._exits else None

    def has_waited_enough(self, memory: HostMemory) -> bool:
        """Whether to stop waiting for a lease. That is also so if the ordinary leases have moved to this pool."""
        if not self.pools:
            return False
        self._waits_since = min(self._waits_since, monotonic())
        has_moved = memory.pools.came_at(self.pools[0]) > self._waits_since
        return has_moved or monotonic() > self._waits_since + WAIT_SECONDS

    def end_wait(self, memory: HostMemory, error: BaseException | None) -> None:
        """Ends a wait that has brought no lease. After an error, the page never tries that pool again."""
        if error is None:
            self.pools = []
            self.waited += max(0.0, monotonic() - self._waits_since)
        else:
            memory.warn("%s cannot fall back to pool %s: %s", self._hostname, self.pools[0], error)
            pool = self._leave_pool()
            self._unusable.add(pool)

    # --- Attempts through a fallback pool ------------------------------------------------------

    def decide(self, case: Case, judge: Judge) -> Ruling:
        if case.outcome.result != Result.OK:
            return self._fail(case, judge)._replace(proxy_result="Error" if case.outcome.is_proxy_failure else None)
        if case.outcome.is_served and not case.redirects_to_refusal:
            self._succeed(case, judge)
        return Ruling(case.progress, tries_again=False, proxy_result="OK")

    def _succeed(self, case: Case, judge: Judge) -> None:
        """Records the page, and tells the server once it is clear that the page's own pool is refused."""
        memory = case.memory
        cause = self._cause
        url = case.address.url
        case.crawl.pool.feedback.set_backoff(case.ticket, NO_BACKOFF)
        if memory.host.fallbacks.rescued_at == -math.inf:
            log.warning("%s has failed in pool %s, and has come through pool %s", url, case.wanted.pool, self.pools[0])
        judge.end_fallback(case, has_come=True)
        if not self._is_pool_silent(case) or cause.outcome.is_rate_limit:
            return
        # An outage may have ended during the first fallback. Only a refusal after it shows that the pool is the cause.
        first_rescue = memory.pools.note_rescue(cause.ticket.exit.pool)
        is_proven = cause.ticket.started > first_rescue
        if is_proven and memory.may_tell("fallback", 0 if case.wanted.session else REPORT_SECONDS):
            case.crawl.pool.reports.send_fallback_worked(case.wanted, cause.ticket.exit.pool)

    def _fail(self, case: Case, judge: Judge) -> Ruling:
        """Decides whether the page tries this pool again, goes on to the next one, or is given up."""
        ticket = case.ticket
        outcome = case.outcome
        pool = self.pools[0]
        now = monotonic()
        self._waits_since = math.inf
        self.waited = 0.0
        if self._retries is None:
            cause = kind_of(self._cause.ticket, self._cause.outcome)
            self._retries = FallbackRetries(case.memory.host.breaker.patience, cause)
        decision = self._retries.fail(_attempt_of(case), case.memory.host.fallbacks.attempts(now))
        if outcome.is_proxy_at_fault:
            case.crawl.pool.feedback.set_backoff(ticket, decision.backoff)
            case.memory.warn("%s waits for fallback pool %s: %s", self._hostname, pool, outcome.answer)
        else:
            self._exits.append(ticket.exit.name)
        if decision.pauses_exit:
            refusal = Refusal(ticket.started, now, outcome.status, outcome.retry_after, is_unexplained=False)
            case.crawl.pool.reports.pause(ticket, refusal)
        progress = case.progress._replace(failed_at=now, waits_until=now + (decision.delay or 0))
        if decision.delay is None:
            self._leave_pool()
        if not self.pools:
            judge.end_fallback(case, has_come=False)
        if case.sent.may_repeat and (self.pools or not self._is_last):
            return Ruling(progress, tries_again=True)
        level = news.level_of_loss(case, is_common=case.memory.host.has_tripped_breaker)
        log.log(level, "%s has failed in pool %s, too: %s; giving up", case.address.url, pool, outcome.answer)
        return Ruling(progress, tries_again=False)

    @property
    def _cause(self) -> FailedAttempt:
        """The last failed attempt in the cheapest pool that the page has had."""
        return max(self._causes, key=lambda cause: (len(cause.ticket.exit.next_pools), cause.at))

    def _next_pools(self) -> list[str]:
        return [pool for pool in self._cause.ticket.exit.next_pools if pool not in self._unusable]

    def _leave_pool(self) -> str:
        self._exits = []
        self._retries = None
        self._waits_since = math.inf
        return self.pools.pop(0)

    def _is_pool_silent(self, case: Case) -> bool:
        return case.memory.pools.is_silent(self._cause.ticket.exit.pool)


def _attempt_of(case: Case) -> Attempt:
    """Describes the attempt for the rule for failures. It leaves out logins, because no lease moves for it."""
    return Attempt(
        case.ticket.exit.name,
        kind_of(case.ticket, case.outcome),
        case.ticket.started,
        case.ended,
        case.outcome.status,
        case.outcome.retry_after or 0,
        is_gateway=not case.ticket.can_pause,
        backoff=case.ticket.backoff,
        may_repeat=case.sent.may_repeat,
        jitter=random.random(),
    )
