"""Keeps the time of one lease, and counts for its reports. No I/O and no clock: the time is an argument.

The server sets the rate. docs/pacing.md describes what a client has to do.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

#: If a site asks for a longer pause than so many seconds, the server gives the exit a cooldown.
MAX_PAUSE = 120
#: Seconds of the pause after a refusal that is probably the fault of the page.
SHORT_PAUSE = 0.25
#: The first report does not cover the time before a gap of so many seconds without requests.
IDLE_GAP = 10.0
#: A timer or a request that is late by at most this part of an interval does not delay the next turn.
CATCH_UP = 0.1
#: Seconds between two reports: the least, and the most while they fail.
MIN_REPORT_AFTER, MAX_BACKOFF = 0.05, 16.0


def pause_after(in_a_row: int, retry_after: float | None) -> float:
    """The pause begins at one second and doubles with each refusal, unless the site asks for more."""
    return max(2.0 ** min(in_a_row - 1, 6), retry_after or 0)


@dataclass(frozen=True)
class Pace:
    """How fast a lease may send requests. Times are in seconds."""

    serial: int
    #: Requests a second, or None if the site has no known limit yet.
    rate: float | None = None
    limited_by: str | None = None
    under_ceiling: bool = False
    pause: float = 0.0
    report_after: float = 1.0

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> "Pace | None":
        """Reads the status of a lease, a renewal or a report."""
        if not (pace := status.get("pace")):
            return None
        return cls(
            pace["serial"],
            pace.get("requestsPerSecond"),
            pace.get("limitedBy"),
            pace.get("underCeiling", False),
            pace.get("pauseMilliseconds", 0) / 1000,
            pace["reportAfterMilliseconds"] / 1000,
        )

    @property
    def is_share_of_total(self) -> bool:
        """Whether the limit is one for all exits together, so that more exits do not help."""
        return self.limited_by in ("Ceiling", "SiteTotal")


class Gate:
    """Spaces the requests of all leases that a process has for a site with a ceiling."""

    def __init__(self) -> None:
        self._rates: dict[object, float] = {}
        self._interval = 0.0
        self._last_start = -math.inf

    def set_rate(self, lease: object, rate: float) -> None:
        if rate:
            self._rates[lease] = rate
        else:
            self._rates.pop(lease, None)
        self._interval = 1 / sum(self._rates.values()) if self._rates else 0.0

    @property
    def turn(self) -> float:
        return self._last_start + self._interval

    def start(self, now: float) -> None:
        self._last_start = max(self.turn, now - CATCH_UP * self._interval)


class Timekeeper:
    """The turns and the counts of one lease, for as long as it has the same exit."""

    def __init__(self, gate: Gate, granted: float, last_start: float = -math.inf) -> None:
        self.pace: Pace | None = None
        self.paused_until = -math.inf
        #: When the last request really left, which is a moment after its turn. The threads of the crawler write it.
        self.last_sent = -math.inf
        #: When the next report should be sent.
        self.report_due = math.inf
        self._gate = gate
        self._granted = granted
        self._last_turn = last_start
        #: The beginning and the end of the last pause that the site has asked for.
        self._refused_from = self._refused_until = -math.inf
        self._refusals_in_a_row = 0
        #: The fields of the refusal that the server does not know yet.
        self._refusal: dict[str, Any] | None = None
        self._successes = 0
        self._counted_since: float | None = None
        self._last_response = -math.inf
        self._held_back = False
        #: `heldBack` of the last report. It is None before the first one.
        self._reported_held_back: bool | None = None
        self._failed_reports = 0

    # --- Turns ---------------------------------------------------------------------------------

    @property
    def last_start(self) -> float:
        return max(self._last_turn, self.last_sent)

    @property
    def turn(self) -> float:
        """When the next request may start. It is infinite while the lease has no share of a ceiling."""
        pace = self.pace
        if pace is None or pace.rate is None:
            return self.paused_until
        if pace.rate <= 0:
            return math.inf
        interval = 1 / pace.rate
        # Each request needs a moment to leave. If that moment counted, every interval would be too long.
        turn = max(self._last_turn + interval, self.last_sent + (1 - CATCH_UP) * interval, self.paused_until)
        return max(turn, self._granted + interval, self._gate.turn) if pace.under_ceiling else turn

    def start(self, now: float) -> None:
        """A request takes its turn."""
        self._last_turn = now
        if self.pace is not None and self.pace.under_ceiling:
            self._gate.start(now)

    def hold_back(self, now: float) -> None:
        """A request waits for its turn."""
        self._held_back = True
        if self._reported_held_back is False and self.pace is not None:
            self.report_soon(now)

    def adopt(self, pace: Pace | None, now: float) -> None:
        """Keeps this pace from now on. None means that the site has no limit."""
        self.pace, self._failed_reports = pace, 0
        self._gate.set_rate(self, (pace.rate or 0) if pace and pace.under_ceiling else 0)
        if pace and pace.pause:
            self._pause_for_site(pace.pause, now)
        if self._refusal is None:
            self.report_due = now + max(pace.report_after, MIN_REPORT_AFTER) if pace else math.inf

    def leave_gate(self) -> None:
        self._gate.set_rate(self, 0)

    # --- Responses -----------------------------------------------------------------------------

    def succeed(self, started: float, now: float) -> None:
        """The request that began at `started` got a response that is no refusal."""
        self._count_response(started, now)
        self._successes += 1
        if not self._belongs_to_last_refusal(started, now):
            self._refusals_in_a_row = 0

    def refuse(self, started: float, now: float, status: int | None, retry_after: int | None) -> bool:
        """The site has refused a request for its rate. Returns whether this is a new refusal, which is reported."""
        self._count_response(started, now)
        asks_for_cooldown = (retry_after or 0) > MAX_PAUSE > self._refused_until - now
        if self._belongs_to_last_refusal(started, now) and not asks_for_cooldown:
            self.paused_until = max(self.paused_until, now + (retry_after or 0))
            return False
        self._refusals_in_a_row += 1
        self._pause_for_site(pause_after(self._refusals_in_a_row, retry_after), now)
        fields = {"result": "RateLimited", "httpStatus": status, "retryAfterSeconds": retry_after}
        self._refusal = {name: value for name, value in fields.items() if value is not None}
        self.report_due = now
        return True

    def pause_briefly(self, now: float) -> None:
        self.paused_until = max(self.paused_until, now + SHORT_PAUSE)

    def _belongs_to_last_refusal(self, started: float, now: float) -> bool:
        return started <= self._refused_from or now < self._refused_until

    def _pause_for_site(self, seconds: float, now: float) -> None:
        if now >= self._refused_until:
            self._refused_from = now
        self._refused_until = max(self._refused_until, now + seconds)
        self.paused_until = max(self.paused_until, self._refused_until)

    def _count_response(self, started: float, now: float) -> None:
        if self._reported_held_back is None and started > self._last_response + IDLE_GAP:
            self._counted_since, self._successes = started, 0
        self._last_response = now

    # --- Reports -------------------------------------------------------------------------------

    def report_soon(self, now: float) -> None:
        if not self._failed_reports:
            self.report_due = min(self.report_due, now)

    def report(self, now: float) -> dict[str, Any]:
        """Returns the spec of the next report, and begins to count for the one after it."""
        since = now if self._counted_since is None else self._counted_since
        counts: dict[str, Any] = {
            "successes": self._successes,
            "milliseconds": max(1, round(1000 * (now - since))),
            "heldBack": self._held_back,
        }
        if self.pace is not None:
            counts["serial"] = self.pace.serial
            if self.pace.rate is not None:
                counts["requestsPerSecond"] = self.pace.rate
        spec = {**(self._refusal or {"result": "OK"}), "pace": counts}
        self._reported_held_back, self._held_back = self._held_back, False
        self._counted_since, self._successes, self._refusal = now, 0, None
        self.report_due = math.inf
        return spec

    def report_failed(self, spec: Mapping[str, Any], now: float) -> None:
        """The counts are dropped. A refusal is reported again, unless its pause is over by then."""
        self.report_due = now + min(2.0 ** min(self._failed_reports, 10), MAX_BACKOFF)
        self._failed_reports += 1
        if spec["result"] != "OK" and self._refusal is None and self.report_due < self._refused_until:
            self._refusal = {name: value for name, value in spec.items() if name != "pace"}

    @property
    def has_last_report(self) -> bool:
        """Whether the server needs one more report before the release."""
        return self.pace is not None or self._refusal is not None
