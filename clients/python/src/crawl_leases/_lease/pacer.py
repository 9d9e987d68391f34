"""Lets the requests of one lease wait for their turn, which is the time at which the pace lets them start.

The timekeepers in pace.py compute those times. This module does the waiting, sends their reports, and passes on the
pace in each answer. It runs in the background loop.

A timekeeper is doubtful while its exit has paused and has not worked since. Under a ceiling, each lease of a site gets
a share of the rate, which may be 0.
"""

import asyncio
import logging
import math
import os
from bisect import insort
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any, Protocol
from weakref import WeakValueDictionary

from .._kube.api import HTTP_STATUS, is_object_missing, is_outage
from .._kube.availability import is_unavailable
from ..errors import ApiError, LeaseError
from .exit import Exit
from .pace import PROBE_SECONDS, Gate, Pace, Refusal, Timekeeper
from .sender import ONLY_COUNTS, ROUTINE, SOON, Message, Sender, Spec
from .turns import Turns

log = logging.getLogger("crawl_leases")

#: The seconds before a report is due in which a batch takes it along.
EARLY_SECONDS = 0.25
#: The number of released exits for which this process remembers when their last request started.
MAX_LAST_STARTS = 4096
#: Seconds before the first warning that a ceiling leaves nothing to this process, and between two of them.
NO_SHARE_SECONDS = 30.0


@dataclass
class _Site:
    """The leases that this process has for one site."""

    gate: Gate = field(default_factory=Gate)
    pacers: set["Pacer"] = field(default_factory=set)
    #: When one of them last had a rate above 0, or when the last warning said that none has.
    had_share_at: float = field(default_factory=monotonic)


#: The key is the process ID and the site, because a forked process has none of the leases of its parent.
_sites: "WeakValueDictionary[tuple[int, str], _Site]" = WeakValueDictionary()
#: When the last request through a released exit started, by site and exit. Without it, a program that takes a new lease
#: for each request would never wait.
_last_starts: OrderedDict[tuple[str, str], float] = OrderedDict()


class Holder(Protocol):
    """What a pacer tells the holder of its lease."""

    def pace_changed(self) -> None: ...
    def check_lease(self, used: Exit) -> None: ...
    def lose(self, used: Exit) -> None: ...
    def start_replace(self, used: Exit, report: Mapping[str, Any]) -> object: ...


class Pacer:
    """Throttles one lease for as long as it has the same exit.

    Its reports follow each other, one at a time. While the site has no limit, it sends no routine ones.

    1. A report is planned (`_planned`): the sender has it, but it has no counts yet, and can still be withdrawn.
    2. It is unanswered (`_unanswered`) once it has its counts, which is when its batch leaves. A report of a refusal,
       or one that carries an offer of the exit, begins in this state.
    3. Its answer brings the next pace, and with that the time for which the next report is planned.
    """

    def __init__(self, sender: Sender, holder: Holder, exit: Exit, site: str, pace: Pace | None) -> None:
        self._sender = sender
        self._holder = holder
        self._exit = exit
        self._site_name = site
        self._site = _sites.setdefault((os.getpid(), site), _Site())
        self._site.pacers.add(self)
        last_start = _last_starts.pop((site, exit.name), -math.inf)
        self.keeper = Timekeeper(self._site.gate, monotonic(), last_start)
        self.turns = Turns(self.keeper)
        #: How many requests are in `wait_turn`.
        self.waiting = 0
        self._queue = asyncio.Lock()
        #: For each waiting retry, when its page was first refused. They go in this order, and before the queue.
        self._retries: list[float] = []
        #: That time of the retry for which the latest turn was taken, until the retry uses it.
        self._reserved_for: float | None = None
        self._changed = asyncio.Event()
        self._has_stopped = False
        self._planned: Message | None = None
        self._unanswered: Message | None = None
        #: The refusal in the unanswered report.
        self._reported_refusal: Refusal | None = None
        #: Whether the next report may change the pace, so that it does not wait for a routine batch.
        self._has_news = False
        self._has_warned = False
        self.offer(pace)

    @property
    def can_pause(self) -> bool:
        """Whether the exit stops for some seconds after a refusal. A gateway does not, because its address changes."""
        return self._exit.is_fixed

    async def wait_turn(
        self, host: str | None = None, *, is_control: bool = False, refused_at: float = math.inf
    ) -> bool:
        """Takes the next turn. Returns False if the lease loses its exit first.

        `is_control` marks a request that only tests the exit. It also returns False if the exit is pausing.
        `refused_at` marks a retry, and says when its page was first refused.
        """
        if self._take_reserved_turn(refused_at):
            return True
        # After two refusals in a row, the page may be at fault. It then waits in the queue, so that others are tried.
        rank = refused_at if self.keeper.refusal_streak <= 1 else math.inf
        self.waiting += 1
        try:
            async with self._queue if rank == math.inf else self._line_up_retry(rank):
                while not self._has_stopped and (turn := self._turn_for(host, rank)) > monotonic():
                    if is_control and self.is_pausing(host):
                        return False
                    self.hold_back(host)
                    await self._wait_for_change(turn)
                if not self._has_stopped:
                    self.turns.start(host, monotonic(), counts_pages=is_control)
                    self._reserved_for = None
                return not self._has_stopped
        finally:
            self.waiting -= 1
            self._holder.pace_changed()

    async def reserve_turn(self, refused_at: float) -> None:
        """Takes a turn for a retry that the program has yet to begin. Its call of `wait_turn` then gets this turn.

        Otherwise the pages that have lined up during the pause would use up the site's allowance each time.
        """
        has_turn = await self.wait_turn(refused_at=refused_at)
        if has_turn:
            self._reserved_for = refused_at

    def _take_reserved_turn(self, refused_at: float) -> bool:
        """Whether a turn is reserved for this retry, and is still good. Any later turn ends a reservation."""
        if self._reserved_for != refused_at:
            return False
        self._reserved_for = None
        is_recent = monotonic() < self.keeper.last_start + PROBE_SECONDS
        return is_recent and not (self._has_stopped or self.is_pausing(None))

    @asynccontextmanager
    async def _line_up_retry(self, refused_at: float) -> AsyncIterator[None]:
        insort(self._retries, refused_at)
        try:
            yield
        finally:
            self._retries.remove(refused_at)
            self._changed.set()

    def _turn_for(self, host: str | None, refused_at: float) -> float:
        """Returns when this request may start. That is unknown while an older retry waits."""
        return math.inf if self._retries and self._retries[0] < refused_at else self.turns.turn(host)

    def is_pausing(self, host: str | None) -> bool:
        return self.turns.of(host).paused_until > monotonic()

    def hold_back(self, host: str | None) -> None:
        """Notes for the next report that a request has had to wait for its turn."""
        self.turns.hold_back(host, monotonic())
        self._plan_report()

    def succeed(self, host: str | None, started: float, ended: float) -> None:
        was_doubtful = self.turns.of(host).is_doubtful
        self.turns.succeed(host, started, ended)
        if was_doubtful:
            self._has_news = True
            self._plan_report()
            self._changed.set()

    def refuse(self, host: str | None, refusal: Refusal) -> None:
        keeper = self.turns.of(host)
        now = monotonic()
        if refusal.status not in HTTP_STATUS:
            refusal = replace(refusal, status=None)
        begins_pause = keeper.refuse(refusal, now)
        if begins_pause:
            site = host or self._site_name
            seconds = keeper.paused_until - now
            log.debug("%s refuses requests, so %s pauses for %.0f s", site, self._exit.label, seconds)
            self._changed.set()
        self._plan_report()

    def offer(self, pace: Pace | None) -> None:
        """Takes the pace of a grant or a renewal, unless a report has given one or is about to."""
        if pace is not None and self.keeper.pace is None and self._unanswered is None:
            self._adopt(pace)

    def report_soon(self) -> None:
        self.keeper.report_soon(monotonic())
        self._has_news = True
        self._plan_report()

    @property
    def has_refusal(self) -> bool:
        """Whether the server does not know of a refusal yet."""
        return any(keeper.refusal for keeper in self.turns.all)

    async def wait_for_report(self) -> None:
        while self._unanswered is not None and not self._has_stopped:
            await asyncio.wait([self._unanswered])

    def send_with(self, offer: Callable[[], Spec], patience: float) -> Message:
        """Adds `offer`, which lets the server exchange the exit, to the next report. Call `wait_for_report` first."""
        report = self._collect_report()
        message = self._send(Message(lambda: {**report, **offer()}, SOON, patience=patience))
        self._unanswered = message
        self._plan_report()
        return message

    def doubt_share(self) -> None:
        """Stops under a ceiling until the next pace comes. After an unanswered offer, others may have the share."""
        self.keeper.suspend_share()

    def stop(self) -> None:
        self._has_stopped = True
        self._changed.set()
        self._plan_report()
        self._site.pacers.discard(self)
        self.keeper.leave_gate()
        if self.keeper.pace is not None:
            _last_starts[self._site_name, self._exit.name] = self.keeper.last_start
            if len(_last_starts) > MAX_LAST_STARTS:
                _last_starts.popitem(last=False)

    @property
    def has_last_report(self) -> bool:
        return any(keeper.has_last_report for keeper in self.turns.all)

    def last_report(self) -> Spec:
        """Returns the report that goes before the release. Call it just before `stop`."""
        return self._collect_report() if self.has_last_report else ONLY_COUNTS

    async def _wait_for_change(self, until: float) -> None:
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(until - monotonic() if until < math.inf else None):
                await self._changed.wait()

    def _adopt(self, pace: Pace | None) -> None:
        had_pace = self.keeper.pace is not None
        self.turns.adopt(pace, monotonic())
        self._plan_report()
        self._changed.set()
        self._holder.pace_changed()
        self._warn_without_share(pace)
        if pace is not None and not had_pace:
            # The site has just got a limit, so this process's other leases ask for their paces too.
            for other in self._site.pacers:
                if other.keeper.pace is None and other._unanswered is None:
                    other.report_soon()
        elif pace is None and had_pace:
            # Either the limit is gone, or the lease has another exit by now.
            self._holder.check_lease(self._exit)

    def _warn_without_share(self, pace: Pace | None) -> None:
        if pace is None or pace.rate != 0:
            self._site.had_share_at = monotonic()
        elif monotonic() > self._site.had_share_at + NO_SHARE_SECONDS:
            self._site.had_share_at = monotonic()
            log.warning(
                "waiting for a share of the ceiling of %s, most of which %s has. If its crawler is dead, delete that "
                "lease, or set shareTimeoutSeconds in the ProxySite",
                self._site_name,
                f"lease {pace.held_by}" if pace.held_by else "a lease of another namespace",
            )

    def _plan_report(self) -> None:
        """Schedules the next report. At most one is on its way.

        The report of a refusal is built now, and any other one when its batch leaves.
        """
        due = self._next_report_due()
        gap = self._next_report_gap()
        now = monotonic()
        if due <= now and self.has_refusal:
            self._withdraw_planned()
            pause = max(keeper.paused_until for keeper in self.turns.all) - now
            self._unanswered = self._send(Message(self._collect_report(), SOON, patience=max(pause, ROUTINE)))
            return
        if self._planned is not None and self._planned.due == due and self._planned.gap == gap:
            return
        self._withdraw_planned()
        if due < math.inf:
            self._planned = self._send(Message(self._fill_planned, gap, due=due, early=EARLY_SECONDS))

    def _next_report_due(self) -> float:
        """Returns when the next report is due. That is never after `stop`, or while another one is unanswered."""
        if self._has_stopped or self._unanswered is not None:
            return math.inf
        return min(keeper.report_due for keeper in self.turns.all)

    def _next_report_gap(self) -> float:
        """Returns the seconds after the previous batch before the next report may cause a batch of its own."""
        pace = self.keeper.pace
        server_wants_it_sooner = pace is not None and pace.report_after < ROUTINE
        return SOON if self._has_news or server_wants_it_sooner else ROUTINE

    def _withdraw_planned(self) -> None:
        if self._planned is not None:
            self._planned.cancel()
            self._planned = None

    def _fill_planned(self) -> Spec:
        """Returns the counts for the planned report, whose batch is leaving. From now on, it is the unanswered one."""
        spec = self._collect_report()
        self._unanswered = self._planned
        self._planned = None
        return spec

    def _collect_report(self) -> Spec:
        """Takes the counts and any refusal out of the timekeepers, and returns them as the spec of a report."""
        spec = self.turns.report(monotonic())
        self._has_news = False
        if self._unanswered is None:
            self._reported_refusal = self.turns.reported
        if spec["result"] != "OK":
            return spec | {"inTraffic": True}
        return spec

    def _send(self, message: Message) -> Message:
        message.add_done_callback(lambda _: self._take_answer(message))
        return self._sender.send(message)

    def _take_answer(self, message: Message) -> None:
        """Acts on the answer to a report: the lease takes the new pace, or leaves its exit."""
        if message is not self._unanswered:
            return  # It was only planned, and never got its counts.
        self._unanswered = None
        status = LeaseError("it got no answer in time") if message.cancelled() else message.result()
        if isinstance(status, LeaseError):
            self._handle_failure(status)
            return
        is_in_cooldown = bool(status.get("restUntil"))
        if is_in_cooldown and (refusal := self._reported_refusal):
            log.debug("%s goes on refusing %s, so this exit is in cooldown", self._site_name, self._exit.label)
            refusal.on_cooldown()
        if self._has_stopped:
            return
        outcome_of_offer = status.get("rotation", {}).get("outcome", "Kept")
        if outcome_of_offer != "Kept":
            return  # The holder follows that answer itself.
        if self._sender.has_left(status):
            self._holder.lose(self._exit)
        elif is_in_cooldown:
            report_without_pace = {key: it for key, it in message.spec.items() if key != "pace"}
            self._holder.start_replace(self._exit, report_without_pace)
        else:
            self._adopt(Pace.of(status))

    def _handle_failure(self, error: LeaseError) -> None:
        if is_object_missing(error):
            self._holder.lose(self._exit)
            return
        # A server that is unavailable gives the share to nobody else.
        if is_unavailable(error) and self.keeper.resume_share():
            self._changed.set()
            self._holder.pace_changed()
        level = logging.DEBUG
        if isinstance(error, ApiError) and not is_outage(error) and not self._has_warned:
            self._has_warned = True
            level = logging.WARNING
        log.log(level, "lease %s keeps its rate, because its report has failed: %s", self._exit.lease_name, error)
        for keeper in self.turns.all:
            keeper.report_failed(monotonic())
        self._plan_report()
