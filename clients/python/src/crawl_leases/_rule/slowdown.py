"""Spaces the requests to an overloaded host through a gateway, for which the server learns no rate.

Each `Host` has one `Slowdown`. It tells that of every success and failure, and asks it before each attempt.
"""

import math

from .attempt import SUSPECT_STREAK, Attempt, Kind

OVERLOAD_STATUS = (502, 504)
#: Each overload doubles the seconds between two attempts within these bounds.
SHORTEST_INTERVAL = 0.125
LONGEST_INTERVAL = 1.0
#: Each success shortens them by this factor, until they are negligible.
SPEED_UP = 0.95
NEGLIGIBLE_INTERVAL = SHORTEST_INTERVAL / 8


class Slowdown:
    def __init__(self) -> None:
        #: The overloads since the last success.
        self._overloads = 0
        self._interval = 0.0
        self._slowed_at = -math.inf
        self._next_start = -math.inf

    def succeed(self) -> None:
        self._overloads = 0
        self._interval = SPEED_UP * self._interval if self._interval > NEGLIGIBLE_INTERVAL else 0.0

    def fail(self, attempt: Attempt) -> None:
        is_overload = attempt.kind is Kind.SERVER_ERROR and attempt.status in OVERLOAD_STATUS
        if not (is_overload and attempt.is_gateway):
            return
        self._overloads += 1
        # A request that began before the last slowdown does not show whether that was enough.
        if self._overloads >= SUSPECT_STREAK and attempt.started > self._slowed_at:
            self._interval = min(max(2 * self._interval, SHORTEST_INTERVAL), LONGEST_INTERVAL)
            self._slowed_at = attempt.ended

    def take_turn(self, now: float) -> float:
        """Returns 0 if a request may start now, and otherwise the seconds until it should ask again."""
        if now < self._next_start:
            return self._next_start - now
        self._next_start = now + self._interval
        return 0
