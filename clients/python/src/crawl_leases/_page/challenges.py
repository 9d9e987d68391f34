"""Decides whether a crawl that keeps its exit gets a challenge with a status such as 403, or whether that is retried.

If only the kept exit is challenged, the challenge is a refusal like any other. If other exits get it too, the program
gets it, and can answer it through its own exit. The forwarder does the same in fleet/turns/challenge.rs.
"""

import math
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from time import monotonic
from typing import Generic

from .._pool.retry_exits import Tried
from .._pool.site import HANDOVER_SECONDS, Use
from .._responses.outcome import Outcome, Result
from .._rule.host import IN_A_ROW
from ..errors import LeaseError
from .crawl import SAFE_METHODS, R
from .page import Page

#: The number of other exits that are tested, and the longest wait for each of them in seconds.
TESTED_EXITS, WAIT_FOR_EXIT = 5, 5.0


@dataclass
class ChallengeCheck(Generic[R]):
    """One attempt at a page, with the means by which its library tests other exits."""

    page: Page[R]
    use: Use
    request: R
    method: str
    wait_for: Callable[["Future[Use | None]"], Awaitable[Use | None]]
    #: Sends a request through this lease, without its cookies and its login, and discards the response.
    send_anonymously: Callable[[R, Use], Awaitable[Outcome]]

    async def is_retried(self, outcome: Outcome, *, may_repeat: bool) -> bool:
        page, use = self.page, self.use
        if not (outcome.is_refusing_challenge and may_repeat) or page.in_browser or page.fallback.pools:
            return False
        if page.wanted.session is None and not use.has_login:
            return False  # The rule retries it anyway.
        if page.is_back_for_challenge:
            return False
        if use.has_login and page.crawl.raise_option is None and not use.leases.login.has_posted:
            return True  # The program would get an exception, and has no login to lose.
        if (request := self._test_request()) is None:
            return True
        answers = await self._test_other_exits(request)
        if not answers:
            return len(page.failures) + 1 < IN_A_ROW
        return answers[-1].result == Result.OK or not any(answer.is_challenge for answer in answers)

    def _test_request(self) -> R | None:
        """A page that has worked comes first, because this one may be a link that works only once."""
        with self.page.crawl.lock:
            control = self.page.crawl.most_similar(self.page.key, self.page.url)
        if control is not None:
            return control.request()
        # Before its first success, a crawl has no login to lose, and searches for an exit as it does after a 403.
        return self.request if self.use.history.has_worked and self.method in SAFE_METHODS else None

    async def _test_other_exits(self, request: R) -> list[Outcome]:
        """Returns the responses up to the first good one."""
        leases, own_pool = self.page.crawl.leases, self.page.wanted.pool
        namespace, slash, _ = (own_pool or "").rpartition("/")
        exits_by_pool = {own_pool: TESTED_EXITS} | {namespace + slash + name: 1 for name in self.use.exit.next_pools}
        answers: list[Outcome] = []
        # They are held to the end, so that the server grants another exit each time.
        taken: list[Use] = []
        try:
            for pool, exits in exits_by_pool.items():
                for _attempt in range(exits):
                    if (other := await self._take(pool, taken)) is None:
                        break
                    taken.append(other)
                    answer = await self.send_anonymously(request, other)
                    leases.count_soon(other, **{answer.counted_as: 1})
                    if answer.status is not None and not answer.no_tunnel:
                        answers.append(answer)
                    if answer.result == Result.OK:
                        return answers
            return answers
        finally:
            for other in taken:
                leases.release_soon(other)
                leases.put_back_soon(other)

    async def _take(self, pool: str | None, taken: list[Use]) -> Use | None:
        """Returns None if the pool has no further exit to spare."""
        leases, now = self.page.crawl.leases, monotonic()
        wanted = replace(self.page.wanted, pool=pool, session=None, is_for_test=True)
        tried = Tried({it.exit.name for it in (self.use, *taken)}, (), now, not_before=math.inf)

        def gives_up() -> bool:
            # Even a full pool may have an exit in a moment, because the last test is still releasing its own.
            return monotonic() > now + (HANDOVER_SECONDS if leases.obstacle(wanted) else WAIT_FOR_EXIT)

        taking = leases.take_soon(wanted, tried, gives_up, self.use.host)
        try:
            return await self.wait_for(taking)
        except LeaseError:
            return None
        except BaseException:
            self.page.cancel(taking)
            raise
