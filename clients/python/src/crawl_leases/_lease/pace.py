"""Says when the requests of one lease may start, and counts them for its reports. No I/O: the time is an argument.

The server sets the rate. A turn is the time at which that rate lets a request start. After a refusal, the exit pauses,
which means that it sends nothing for some seconds, and the server hears of that in a report. The main class is
`Timekeeper`, which the `Pacer` of pacer.py calls. Leases under a ceiling each get a share of its rate.

docs/reference/protocol.md says what a client does, and testing/pace-cases.json has the cases that this client and the
one in Rust must pass.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

#: The seconds of the longest pause. If a site asks for more, only a cooldown can follow.
MAX_PAUSE = 120
#: The seconds at which the pauses stop doubling.
LONGEST_DOUBLED_PAUSE = 16
#: The longest time for which the other requests wait for the result of the first one after a pause.
PROBE_SECONDS = 1.0
#: The seconds without requests that make a gap. The first report does not cover the time before a gap.
IDLE_GAP = 10.0
#: A timer or a request that is late by at most this part of an interval does not delay the next turn.
CATCH_UP = 0.1
#: The fewest seconds between two reports.
MIN_REPORT_AFTER = 0.05
#: The most seconds between two reports while they fail.
MAX_BACKOFF = 16.0


def pause_after(refusals: int, retry_after: float | None) -> float:
    """The pause begins at one second and doubles with each refusal, unless the site asks for more."""
    doublings = min(refusals - 1, 10)  # The bound keeps the power from overflowing.
    doubled_pause = min(2.0**doublings, LONGEST_DOUBLED_PAUSE)
    return max(doubled_pause, retry_after or 0)


@dataclass(frozen=True)
class Refusal:
    """The site has refused a request, and the page is not the cause."""

    #: When the request started, and when it was refused.
    started: float
    at: float
    status: int | None = None
    retry_after: int | None = None
    #: Whether the site has given no reason. It is None if the program has decided that this is a rate limit.
    is_unexplained: bool | None = None
    #: The latest start of a request of the same crawler that has worked, through any exit.
    worked_from: float = -math.inf
    on_cooldown: Callable[[], None] = lambda: None
    #: Whether the server may give the lease another exit during the pause.
    may_move: bool = True
    #: The name of the known block that the site has answered with.
    block: str | None = None

    @property
    def _is_from_program(self) -> bool:
        """Whether the program has reported it as a rate limit, and no adapter has judged the response."""
        return self.is_unexplained is None

    @property
    def asked(self) -> int:
        """The seconds of pause that the site has asked for.

        A time above MAX_PAUSE counts only if the program itself has reported the rate limit. Otherwise the server
        decides, because a single page may ask everybody for that time.
        """
        seconds = self.retry_after or 0
        return seconds if seconds <= MAX_PAUSE or self._is_from_program else 0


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
    hosts: Mapping[str, "Pace"] = field(default_factory=dict)
    #: The wait before the first request, so that it does not follow too soon on the last one of the previous holder.
    wait: float = 0.0
    #: The lease that has the largest share of the ceiling. It is set only if `rate` is 0.
    held_by: str | None = None

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> "Pace | None":
        """Reads the status of a lease, a renewal or a report."""
        return cls._read(pace, pace) if (pace := status.get("pace")) else None

    @classmethod
    def _read(cls, fields: Mapping[str, Any], of_lease: Mapping[str, Any]) -> "Pace":
        return cls(
            serial=of_lease["serial"],
            rate=fields.get("requestsPerSecond"),
            limited_by=fields.get("limitedBy"),
            under_ceiling=fields.get("underCeiling", False),
            pause=fields.get("pauseMilliseconds", 0) / 1000,
            report_after=of_lease["reportAfterMilliseconds"] / 1000,
            hosts={host["name"]: cls._read(host, of_lease) for host in fields.get("hosts", ())},
            wait=fields.get("waitMilliseconds", 0) / 1000,
            held_by=fields.get("heldBy"),
        )

    @property
    def has_ceiling(self) -> bool:
        return self.under_ceiling or self.limited_by == "CeilingPerExit"

    @property
    def is_share_of_total(self) -> bool:
        """Whether the limit is one for all exits together, so that more exits do not help."""
        return self.limited_by in ("Ceiling", "SiteTotal")


class Limit(NamedTuple):
    """What the log says about a pace."""

    by: str
    rate: float
    #: Whether requests have recently waited for it.
    holds_back: bool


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
    """The turns and the counts of one lease or of one of its hosts, for as long as the lease has the same exit.

    The exit is in one of three states:

    - Working: requests follow each other at the rate of `pace`. A refusal begins a pause.
    - Pausing: nothing is sent before `paused_until`. The responses that still come belong to the same refusal.
    - Probing: the pause is over, and further requests wait briefly for the result of the first. A success leads back
      to working, and another refusal to a pause that is twice as long.

    `is_doubtful` is true in the last two.
    """

    def __init__(self, gate: Gate, granted: float, last_start: float = -math.inf) -> None:
        # The turns.
        self.pace: Pace | None = None
        #: The pace that `suspend_share` has put aside.
        self._suspended_pace: Pace | None = None
        self.adopted_at = granted
        self._gate = gate
        #: Under a ceiling, the first request comes one interval after this time.
        self.granted = granted
        #: The end of the wait that the server has set before the first request.
        self._first_turn = -math.inf
        self._last_turn = last_start
        #: When the last request really left, which is a moment after its turn. The threads of the crawler write it.
        self.last_sent = -math.inf

        # The pauses.
        #: Whether the exit has paused, and has not worked since.
        self.is_doubtful = False
        #: The beginning and the end of the last pause, as its first refusal or the server has set it.
        self._refused_from = -math.inf
        self._refused_until = -math.inf
        #: When requests may go on. That is after `_refused_until` if a later refusal has asked for more time.
        self.paused_until = -math.inf
        #: Until then, requests wait for the result of the first one after a pause.
        self._probed_until = -math.inf
        #: The refusals that have begun a pause since the last success.
        self.refusal_streak = 0
        #: When the first refusal since the last success came.
        self._refused_since = math.inf
        #: The latest start of a request that has worked.
        self._worked_from = -math.inf

        # What the next report says.
        #: The refusal that the server does not know yet.
        self.refusal: Refusal | None = None
        self._successes = 0
        #: Late successes were on their way when a pause began, so they do not show that it has helped.
        self._late_successes = 0
        self._counted_since: float | None = None
        self._last_response = -math.inf
        self._held_back = False

        # The last report, and the time of the next one.
        #: The refusal in the last report.
        self.reported: Refusal | None = None
        #: `heldBack` of the last report. It is None before the first one.
        self._reported_held_back: bool | None = None
        self._failed_reports = 0
        self.report_due = math.inf

    # --- Turns ---------------------------------------------------------------------------------

    @property
    def last_start(self) -> float:
        return max(self._last_turn, self.last_sent)

    @property
    def turn(self) -> float:
        """When the next request may start. It is infinite while the lease has no share of a ceiling."""
        pace = self.pace
        free_at = max(self.paused_until, self._probed_until, self._first_turn)
        if pace is None or pace.rate is None:
            return free_at
        if pace.rate <= 0:
            return math.inf
        interval = 1 / pace.rate
        # Each request needs a moment to leave. If that moment counted, every interval would be too long.
        turn = max(self._last_turn + interval, self.last_sent + (1 - CATCH_UP) * interval, free_at)
        return max(turn, self.granted + interval, self._gate.turn) if pace.under_ceiling else turn

    def start(self, now: float, *, counts_pages: bool = False) -> None:
        """Records that a request takes its turn. After a pause, further requests wait briefly for its result.

        Without `counts_pages`, only the first request after a pause has that effect, because the program may need a
        second request to judge the first.
        """
        is_first_after_pause = self._last_turn < self._refused_until
        if self.is_doubtful and (counts_pages or is_first_after_pause):
            self._probed_until = now + PROBE_SECONDS
        self._last_turn = now
        if self.pace is not None and self.pace.under_ceiling:
            self._gate.start(now)

    def note_sent(self, now: float) -> None:
        self.last_sent = now

    def take_over(self, previous: "Timekeeper") -> None:
        """The lease has rotated. Under a ceiling, its first turn follows its last one on the previous exit."""
        self.granted = previous.last_start

    def suspend_share(self) -> None:
        """Under a ceiling, the lease sends nothing until it adopts its next pace."""
        if self.pace is not None and self.pace.has_ceiling:
            self._suspended_pace = self._suspended_pace or self.pace
            self.pace = replace(self.pace, rate=0)

    def resume_share(self) -> bool:
        """Undoes `suspend_share`. Returns whether the share was suspended."""
        if self._suspended_pace is None:
            return False
        self.pace = self._suspended_pace
        self._suspended_pace = None
        return True

    def hold_back(self, now: float) -> None:
        """Notes that a request waits for its turn. If the last report has said that none does, another one follows."""
        self._held_back = True
        if self._reported_held_back is False and self.pace is not None:
            self.report_soon(now)

    @property
    def has_held_back(self) -> bool:
        return self._held_back or bool(self._reported_held_back)

    def adopt(self, pace: Pace | None, now: float) -> None:
        """Keeps this pace from now on. None means that the site has no limit."""
        self.pace = pace
        self._suspended_pace = None
        self.adopted_at = now
        self._failed_reports = 0
        share_of_ceiling = pace.rate if pace and pace.under_ceiling else None
        self._gate.set_rate(self, share_of_ceiling or 0)
        if pace and pace.wait:
            self._first_turn = now + pace.wait
        if pace and pace.pause:
            self._pause_for_site(pace.pause, now)
        if pace:
            self.report_due = min(self.report_due, now + max(pace.report_after, MIN_REPORT_AFTER))

    def leave_gate(self) -> None:
        self._gate.set_rate(self, 0)

    # --- Responses -----------------------------------------------------------------------------

    def succeed(self, started: float, now: float) -> None:
        """Counts a response that is no refusal. `started` is when its request began."""
        self._count_response(started, now)
        if self.is_doubtful and self._belongs_to_last_refusal(started, now):
            self._late_successes += 1
            return
        # The exit works, so the late successes count too.
        self._successes += self._late_successes + 1
        self._late_successes = 0
        if self.is_doubtful:
            self.report_soon(now)
        self.refusal_streak = 0
        self.is_doubtful = False
        self._probed_until = -math.inf
        self._refused_since = math.inf
        self._worked_from = max(self._worked_from, started)

    def refuse(self, refusal: Refusal, now: float) -> bool:
        """Returns whether the exit begins a pause. A refusal after which it has worked only counts for the rate."""
        self._count_response(refusal.started, now)
        if self._has_passed(refusal):
            if self.refusal is None:
                self.refusal = refusal
            self.report_soon(now)
            return False
        self._refused_since = min(self._refused_since, refusal.at)
        remaining_pause = self._refused_until - now
        asks_for_cooldown = refusal.asked > MAX_PAUSE and remaining_pause < MAX_PAUSE
        if self._belongs_to_last_refusal(refusal.started, now) and not asks_for_cooldown:
            self.paused_until = max(self.paused_until, refusal.at + refusal.asked)
            return False
        self.refusal_streak += 1
        self._pause_for_site(pause_after(self.refusal_streak, refusal.asked), now)
        self.refusal = refusal
        self.report_due = now
        return True

    def _has_passed(self, refusal: Refusal) -> bool:
        """Whether a later request has worked. That does not count for a rate limit that the program has reported."""
        return not refusal._is_from_program and refusal.at <= self._worked_from

    def _belongs_to_last_refusal(self, started: float, now: float) -> bool:
        """Whether a request has begun before the last pause, or has ended during it."""
        return started <= self._refused_from or now < self._refused_until

    def _pause_for_site(self, seconds: float, now: float) -> None:
        if now >= self._refused_until:
            self._refused_from = now
        self._refused_until = max(self._refused_until, now + seconds)
        self.paused_until = max(self.paused_until, self._refused_until)
        self.is_doubtful = True

    def _count_response(self, started: float, now: float) -> None:
        """Notes the time of a response. Before the first report, a gap without requests restarts the counts."""
        has_reported = self._reported_held_back is not None
        if not has_reported and started > self._last_response + IDLE_GAP:
            self._counted_since = started
            self._successes = 0
            self._late_successes = 0
        self._last_response = now

    # --- Reports -------------------------------------------------------------------------------

    def report_soon(self, now: float) -> None:
        if not self._failed_reports:
            self.report_due = min(self.report_due, now)

    def report(self, now: float, *, with_refusal: bool = True) -> dict[str, Any]:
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
        self._reported_held_back = self._held_back
        self._held_back = False
        self._counted_since = now
        self._successes = 0
        self.reported = None
        if with_refusal:
            self.reported = self.refusal
            self.refusal = None
        self.report_due = math.inf if self.refusal is None else now
        return self._describe(self.reported, counts) if self.reported else {"result": "OK", "pace": counts}

    def _describe(self, refusal: Refusal, counts: dict[str, Any]) -> dict[str, Any]:
        """Returns the spec of a report on this refusal."""
        if not refusal._is_from_program:
            counts["evidence"] = {
                "unexplained": refusal.is_unexplained,
                "otherExitWorked": refusal.worked_from >= self._refused_since,
                "hasPassed": self._has_passed(refusal),
            }
        # A program that holds one lease keeps its exit for one pause.
        keeps_exit_for_now = refusal._is_from_program and self.refusal_streak <= 1
        counts["mayMove"] = refusal.may_move and not keeps_exit_for_now
        fields = {
            "result": "RateLimited",
            "httpStatus": refusal.status,
            "retryAfterSeconds": refusal.retry_after,
            "block": refusal.block,
        }
        return {name: value for name, value in fields.items() if value is not None} | {"pace": counts}

    def report_failed(self, now: float) -> None:
        """Schedules another report after a backoff. The counts are lost, but a refusal is repeated in its pause."""
        doublings = min(self._failed_reports, 10)  # The bound keeps the power from overflowing.
        self.report_due = now + min(2.0**doublings, MAX_BACKOFF)
        self._failed_reports += 1
        if self.refusal is None and self.report_due < self._refused_until:
            self.refusal = self.reported

    @property
    def has_last_report(self) -> bool:
        """Whether the server needs one more report before the release."""
        return self.pace is not None or self.refusal is not None
