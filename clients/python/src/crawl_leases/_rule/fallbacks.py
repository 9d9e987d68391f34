"""Decides which pages of a host are worth the price of a fallback pool, and how many attempts they get there.

A page falls back early if the host seems to refuse its whole pool, and otherwise only before it would be given up. A
page is rescued if it comes through a fallback pool. If those pools fail too, they get only an occasional page, which is
called a probe.
"""

import math
from dataclasses import dataclass

from .._lease.pace import MAX_PAUSE
from .attempt import DEFAULT_RETRIES, SUSPECT_STREAK, Attempt, Tie
from .backoff import MAX_BACKOFF, backoff
from .breaker import Breaker, LastResponse, Success
from .table import Owner

#: The usual attempts of a page in a fallback pool.
FALLBACK_ATTEMPTS = 2
#: The attempts of a page in a fallback pool that is likely to get it.
PROMISING_FALLBACK_ATTEMPTS = 6


@dataclass
class _Ration:
    """Limits the pages that fall back. Once SUSPECT_STREAK have failed there too, only probes are admitted."""

    failures: int = 0
    next_probe: float = -math.inf

    def take(self, now: float) -> bool:
        """Returns whether a page may fall back now."""
        return self.failures < SUSPECT_STREAK or self.take_probe(now)

    def take_probe(self, now: float) -> bool:
        """Returns whether a probe is due. If so, it schedules the next one."""
        if now < self.next_probe:
            return False
        self.next_probe = now + MAX_BACKOFF
        return True


class Fallbacks:
    def __init__(self, breaker: Breaker) -> None:
        self._breaker = breaker
        #: When a page last came through a fallback pool.
        self.rescued_at = -math.inf
        #: The ration for the pages of a failing host.
        self._for_streak = _Ration()
        #: The ration for pages that are blocked while others work.
        self._for_blocks = _Ration()

    def admit_early(self, owner: Owner, now: float) -> bool:
        """Whether a page falls back although it has attempts left in its own pool."""
        if owner not in (Owner.HOST, Owner.EXIT) or not self._seems_to_refuse_pool():
            return False
        return self.rescue_pages(now) or self._for_streak.take_probe(now)

    def admit_last(self, owner: Owner, attempt: Attempt, *, is_second_time: bool) -> bool:
        """Whether a page falls back before it is given up. `owner` is who is at fault for its last failure."""
        now = attempt.ended
        if owner is not Owner.HOST:
            if attempt.has_session or attempt.tie is Tie.MAY_HAVE_LOGGED_IN:
                return False
            return not attempt.is_block or self._for_blocks.take(now)
        if self.rescue_pages(now):
            return True
        if is_second_time and self._breaker.success is Success.NONE:
            return False
        return self._for_streak.take(now)

    def rescue_pages(self, now: float) -> bool:
        """Whether the host seems to refuse the whole pool, and has just served a fallback pool."""
        return self._seems_to_refuse_pool() and now < self.rescued_at + MAX_PAUSE

    def attempts(self, now: float) -> int:
        """How many attempts a page gets in each fallback pool."""
        streak = self._breaker.streak
        if now < self.rescued_at + MAX_PAUSE:
            return PROMISING_FALLBACK_ATTEMPTS
        if self._for_streak.failures or streak.is_busy or not streak.has_responded:
            return FALLBACK_ATTEMPTS
        # The host may have banned the whole pool, and some addresses of the next one.
        may_be_ban = self._seems_to_refuse_pool() or self._breaker.success < Success.RESPONSE
        return PROMISING_FALLBACK_ATTEMPTS if may_be_ban else FALLBACK_ATTEMPTS

    def end_page(self, now: float, *, has_come: bool, was_blocked: bool) -> None:
        """Records how a page has ended in the fallback pools."""
        if has_come:
            self.rescued_at = now
            self._for_blocks.failures = 0
            return
        self._for_blocks.failures += int(was_blocked)
        if self._breaker.streak.failures:
            self._for_streak.failures += 1
            # `backoff` gives no delay for the first two failures. Adding 2 makes even the first one delay the probe.
            self._for_streak.next_probe = now + backoff(self._for_streak.failures + 2)

    def end_streak(self) -> None:
        self._for_streak = _Ration()

    def _seems_to_refuse_pool(self) -> bool:
        """Whether the host's failures since its last success suggest that it refuses all exits of the page's pool."""
        streak = self._breaker.streak
        has_served = self._breaker.success >= Success.RESPONSE
        is_refused_from_start = not (has_served or streak.is_busy)
        if is_refused_from_start or streak.last_response is LastResponse.LASTING_BLOCK:
            return streak.failures > DEFAULT_RETRIES
        if has_served and streak.last_response is LastResponse.RATE_LIMIT:
            return False
        return streak.time.seconds >= MAX_PAUSE
