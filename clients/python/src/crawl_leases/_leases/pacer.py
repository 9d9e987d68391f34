"""Lets the requests of one lease wait for their turn, and sends its paced reports. Runs in the background loop."""

import asyncio
import logging
import math
import os
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any, Protocol
from weakref import WeakValueDictionary

from .. import _background
from .._kube.api import HTTP_STATUS, Api, is_outage
from ..errors import ApiError
from .exit import Exit
from .pace import Gate, Pace, Refusal, Timekeeper
from .turns import Turns

log = logging.getLogger("crawl_leases")

#: Seconds for one paced report.
REPORT_TIMEOUT = 10.0
#: For so many exits that this process has released, it remembers when their last request started.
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


#: By process ID and site, because a forked process has none of the leases of its parent.
_sites: "WeakValueDictionary[tuple[int, str], _Site]" = WeakValueDictionary()
#: By site and exit. Without it, a program that takes a new lease for each request would never wait.
_last_starts: OrderedDict[tuple[str, str], float] = OrderedDict()


class Holder(Protocol):
    """What a pacer tells the holder of its lease."""

    def pace_changed(self) -> None: ...
    def check_lease(self, used: Exit) -> None: ...
    def send_counts(self, used: Exit) -> None: ...
    def lose(self, used: Exit) -> None: ...
    def start_replace(self, used: Exit, report: Mapping[str, Any]) -> object: ...


class Pacer:
    """It serves one exit of a lease. While the site has no limit, it has no timer and sends nothing."""

    def __init__(self, api: Api, holder: Holder, exit: Exit, site: str, pace: Pace | None) -> None:
        self._api = api
        self._holder = holder
        self._exit = exit
        self._site_name = site
        self._site = _sites.setdefault((os.getpid(), site), _Site())
        self._site.pacers.add(self)
        self.keeper = Timekeeper(self._site.gate, monotonic(), _last_starts.pop((site, exit.name), -math.inf))
        self.turns = Turns(self.keeper)
        #: How many requests are in `wait_turn`.
        self.waiting = 0
        self._queue = asyncio.Lock()
        self._changed = asyncio.Event()
        self._has_stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._reporting: asyncio.Task[Any] | None = None
        self._has_warned = False
        self.offer(pace)

    @property
    def can_pause(self) -> bool:
        """A gateway has no exit that could pause."""
        return self._exit.is_fixed

    async def wait_turn(self, host: str | None = None, *, is_control: bool = False) -> bool:
        """Takes the next turn. Returns False if the lease loses its exit first, or a control request meets a pause."""
        self.waiting += 1
        try:
            async with self._queue:
                while not self._has_stopped and (turn := self.turns.turn(host)) > monotonic():
                    if is_control and self.is_pausing(host):
                        return False
                    self.hold_back(host)
                    await self._wait_for_change(turn)
                if not self._has_stopped:
                    self.turns.start(host, monotonic(), counts_pages=is_control)
                return not self._has_stopped
        finally:
            self.waiting -= 1
            self._holder.pace_changed()

    def is_pausing(self, host: str | None) -> bool:
        return self.turns.of(host).paused_until > monotonic()

    async def wait_while_paused(self) -> None:
        while not self._has_stopped and self.keeper.paused_until > monotonic():
            await self._wait_for_change(self.keeper.paused_until)

    def hold_back(self, host: str | None) -> None:
        """A request waits for its turn."""
        self.turns.hold_back(host, monotonic())
        self._plan_report()

    def succeed(self, host: str | None, started: float, ended: float) -> None:
        was_doubtful = self.turns.of(host).is_doubtful
        self.turns.succeed(host, started, ended)
        if was_doubtful:
            self._plan_report()
            self._changed.set()

    def refuse(self, host: str | None, refusal: Refusal) -> None:
        keeper, now = self.turns.of(host), monotonic()
        if keeper.refuse(refusal if refusal.status in HTTP_STATUS else replace(refusal, status=None), now):
            site, seconds = host or self._site_name, keeper.paused_until - now
            log.info("%s refuses requests, so %s pauses for %.0f s", site, self._exit.name, seconds)
            self._changed.set()
            self._holder.send_counts(self._exit)
        self._plan_report()

    def offer(self, pace: Pace | None) -> None:
        """Takes the pace of a grant or a renewal, unless a report has given one or is about to."""
        if pace is not None and self.keeper.pace is None and self._reporting is None:
            self._adopt(pace)

    def report_soon(self) -> None:
        self.keeper.report_soon(monotonic())
        self._plan_report()

    async def report_with(self, offer: Mapping[str, Any]) -> Mapping[str, Any]:
        """Sends the offer of the exit in the next report. Returns its status, which is empty after a failure."""
        while self._reporting is not None:
            await asyncio.wait([self._reporting])
        if self._has_stopped or any(keeper.refusal for keeper in self.turns.all):
            return {}
        task = self._reporting = _background.keep_running(self._report({**self.turns.report(monotonic()), **offer}))
        self._plan_report()
        status: Mapping[str, Any] = {}
        try:
            status = await asyncio.shield(task)
        finally:
            pace = self.keeper.pace
            if "rotation" not in status and pace and (pace.under_ceiling or pace.limited_by == "CeilingPerExit"):
                # Without an answer, others may have this lease's share of the ceiling by now. The next report tells.
                self.keeper.pace = replace(pace, rate=0)
        return status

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
        return any(keeper.has_last_report for keeper in self.turns.all) or self._reporting is not None

    async def send_last_report(self) -> None:
        """Call it after `stop`, and before the release."""
        if self._reporting is not None:
            await asyncio.wait([self._reporting])
        if any(keeper.has_last_report for keeper in self.turns.all):
            await self._send(self.turns.report(monotonic()))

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
            for other in self._site.pacers:
                if other.keeper.pace is None and other._reporting is None:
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
                *(self._site_name, f"lease {pace.held_by}" if pace.held_by else "a lease of another namespace"),
            )

    def _plan_report(self) -> None:
        """Sets the timer for the next report. At most one report is in flight."""
        due = math.inf if self._has_stopped or self._reporting else min(keeper.report_due for keeper in self.turns.all)
        if self._timer is not None and self._timer.when() != due:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and due < math.inf:
            self._timer = asyncio.get_running_loop().call_at(due, self._start_report)

    def _start_report(self) -> None:
        self._timer = None
        self._reporting = _background.keep_running(self._report(self.turns.report(monotonic())))

    async def _report(self, spec: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            status = await self._send(spec)
            pace = Pace.of(status)
        except Exception as error:
            self._reporting = None
            self._handle_failure(error)
            return {}
        self._reporting = None
        if status.get("restUntil") and (refusal := self.turns.reported):
            log.info("%s goes on refusing %s, so this exit is in cooldown", self._site_name, self._exit.name)
            refusal.on_cooldown()
        if self._has_stopped or status.get("rotation", {}).get("outcome", "Kept") != "Kept":
            return status
        if status.get("phase") != "Bound":
            self._holder.lose(self._exit)
        elif status.get("restUntil"):
            self._holder.start_replace(self._exit, {name: value for name, value in spec.items() if name != "pace"})
        else:
            self._adopt(pace)
        return status

    async def _send(self, spec: Mapping[str, Any]) -> Mapping[str, Any]:
        if spec["result"] != "OK" and self._exit.has_full_counts:
            spec = {**spec, "inTraffic": True}
        async with asyncio.timeout(REPORT_TIMEOUT):
            return await self._api.report(self._exit.lease_name, {**spec, "binding": self._exit.binding}, 0)

    def _handle_failure(self, error: Exception) -> None:
        if isinstance(error, ApiError) and error.reason == "NotFound":
            self._holder.lose(self._exit)
            return
        is_news = isinstance(error, ApiError) and not is_outage(error) and not self._has_warned
        self._has_warned |= is_news
        level = logging.WARNING if is_news else logging.DEBUG
        log.log(level, "lease %s keeps its rate, because its report has failed: %s", self._exit.lease_name, error)
        for keeper in self.turns.all:
            keeper.report_failed(monotonic())
        self._plan_report()
