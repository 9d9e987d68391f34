"""Finds the outage of a site in the failures since its last success. No I/O and no clock.

A failure has a depth, which says how far its request has come: to the proxy, to the tunnel or to the site. Failures in
a row form one streak for each depth, and a success ends all streaks. A streak that lasts is an outage.
"""

from typing import NamedTuple

from .._lease.pace import MAX_PAUSE
from .._rule.attempt import SUSPECT_STREAK, Kind
from .counts import DEPTH, RESPONSE, Counts, Failure
from .exit_counts import ExitsSeen

#: The seconds without a good request after which a site is failing. If that may be due to the rate, it gets MAX_PAUSE.
FAILING_SECONDS = 10.0


class DepthStreak(NamedTuple):
    """Failures in a row that have all come equally far."""

    since: float
    until: float
    length: int
    last: Failure
    exits: ExitsSeen


class Streaks:
    def __init__(self, total: Counts) -> None:
        """`total` has the site's counts for the whole crawl, which its `SiteLog` keeps up to date."""
        self._total = total
        self._by_depth: dict[int, DepthStreak] = {}

    def clear(self) -> None:
        self._by_depth.clear()

    def fail(self, exit: str | None, failure: Failure, now: float, *, concerns_site: bool) -> None:
        """Ends the streaks of requests that have come less far. Only a failure that `concerns_site` extends its own."""
        depth = DEPTH.get(failure.kind, RESPONSE)
        self._end_shallower_streaks(depth)
        if concerns_site:
            self._extend_streak(depth, exit, failure, now)

    def _end_shallower_streaks(self, depth: int) -> None:
        """Drops the streaks below this depth. If one of them was long, the streak at this depth begins anew too."""
        shallower = [streak for its_depth, streak in self._by_depth.items() if its_depth < depth]
        if any(streak.length >= SUSPECT_STREAK for streak in shallower):
            self._by_depth.pop(depth, None)
        self._by_depth = {its_depth: streak for its_depth, streak in self._by_depth.items() if its_depth >= depth}

    def _extend_streak(self, depth: int, exit: str | None, failure: Failure, now: float) -> None:
        """Adds the failure to the streak at this depth, or begins one."""
        streak = self._by_depth.get(depth)
        if streak is None:
            streak = DepthStreak(since=now, until=now, length=0, last=failure, exits=ExitsSeen())
        self._by_depth[depth] = DepthStreak(
            since=streak.since, until=now, length=streak.length + 1, last=failure, exits=streak.exits.with_exit(exit)
        )

    def outage(self, busy_until: float, *, is_over: bool) -> DepthStreak | None:
        """Returns the failures if the site gets no page any more. `is_over` says that the crawl has ended.

        `busy_until` is when a request to the site last ended or waited. Among several outages, the shallowest counts.
        """
        for _, streak in sorted(self._by_depth.items()):
            if self._has_lasted(streak, busy_until):
                return streak
        if self._total.pages or not self._by_depth:
            return None
        # For a site that has never served a page, a short streak is enough once waiting can no longer help.
        has_lost_pages = self._total.lost > 0 and self._total.requests >= SUSPECT_STREAK
        if is_over or has_lost_pages:
            return self._by_depth[max(self._by_depth)]
        return None

    def _has_lasted(self, streak: DepthStreak, busy_until: float) -> bool:
        """Whether a streak has enough failures, over a long enough time, to count as an outage."""
        last = streak.last
        # Proxies that fail soon count as unhealthy, so the wait for another one belongs to their outage.
        until = busy_until if last.kind is Kind.PROXY_ERROR else streak.until
        is_paced_refusal = last.kind is Kind.FORBIDDEN and self._total.limit is not None
        may_be_due_to_rate = last.kind in (Kind.RATE_LIMITED, Kind.BUSY) or bool(last.block) or is_paced_refusal
        needed_seconds = MAX_PAUSE if may_be_due_to_rate and self._total.pages else FAILING_SECONDS
        return streak.length >= SUSPECT_STREAK and until - streak.since >= needed_seconds
