"""The timekeepers of one lease: its own, and one for each host if the lease serves several. No I/O and no clock.

A timekeeper computes turns, which are the times at which a pace lets requests start. A request needs a turn in each
timekeeper that applies to it.
"""

import math
import re
from typing import Any

from .pace import IDLE_GAP, Gate, Limit, Pace, Refusal, Timekeeper

#: The most hosts that have a timekeeper of their own. Further ones share that of UNNAMED_HOSTS.
MAX_HOSTS = 16
#: The name under which our reports count those further hosts together, and those whose names the server would refuse.
UNNAMED_HOSTS = "*.*"
#: The name under which a pace has the common limit of all hosts that it does not list.
OTHER_HOSTS = "*"
_HOST_NAME = re.compile(r"[a-z0-9._:-]{1,253}")


class Turns:
    """Finds the timekeepers that apply to a request, and passes each call on to them.

    In all methods, the host None stands for the target of the lease, which has only the lease's own timekeeper.
    """

    def __init__(self, own: Timekeeper) -> None:
        self.own = own
        #: The timekeeper of each host. The dictionary is replaced and never changed, because other threads read it.
        self._hosts: dict[str, Timekeeper] = {}

    @property
    def all(self) -> list[Timekeeper]:
        return [self.own, *self._hosts.values()]

    def of(self, host: str | None) -> Timekeeper:
        """Returns the timekeeper that has the pauses of this host. The first call for a host creates it."""
        if host is None:
            return self.own
        if (keeper := self._hosts.get(host)) is not None:
            return keeper
        cannot_be_named = len(self._hosts) >= MAX_HOSTS or not _HOST_NAME.fullmatch(host)
        if cannot_be_named and host not in (OTHER_HOSTS, UNNAMED_HOSTS):
            return self.of(UNNAMED_HOSTS)
        keeper = Timekeeper(Gate(), -math.inf)
        keeper.adopt(_pace_of_host(self.own.pace, host), self.own.adopted_at)
        self._hosts = self._hosts | {host: keeper}
        return keeper

    def can_name(self, host: str) -> bool:
        """Whether this host has a timekeeper of its own, or can still get one."""
        return host in self._hosts or len(self._hosts) < MAX_HOSTS

    def _keepers_for(self, host: str | None) -> set[Timekeeper]:
        """Returns the timekeepers in which a request to this host needs a turn."""
        own_pace = self.own.pace
        limits_other_hosts = own_pace is not None and OTHER_HOSTS in own_pace.hosts
        of_host = self.of(host)
        if limits_other_hosts and host is not None and of_host.pace is None:
            return {self.own, of_host, self.of(OTHER_HOSTS)}
        return {self.own, of_host}

    def turn(self, host: str | None) -> float:
        return max(keeper.turn for keeper in self._keepers_for(host))

    def start(self, host: str | None, now: float, *, counts_pages: bool = True) -> None:
        for keeper in self._keepers_for(host):
            keeper.start(now, counts_pages=counts_pages)

    def note_sent(self, host: str | None, now: float) -> None:
        self.own.note_sent(now)
        self.of(host).note_sent(now)

    def hold_back(self, host: str | None, now: float) -> None:
        for keeper in {self.own, self.of(host)}:
            keeper.hold_back(now)

    def succeed(self, host: str | None, started: float, now: float) -> None:
        for keeper in {self.own, self.of(host)}:
            keeper.succeed(started, now)

    def limit(self, host: str | None) -> Limit | None:
        """Returns the lowest limit for requests to this host."""
        paces = [keeper.pace for keeper in self._keepers_for(host)] if self.own.pace else ()
        limits = [(pace.rate, pace.limited_by) for pace in paces if pace and pace.rate and pace.limited_by]
        if not limits:
            return None
        rate, limited_by = min(limits)
        return Limit(limited_by, rate, self.of(host).has_held_back)

    def slowest_pace(self, now: float) -> Pace | None:
        """Returns the slowest among the paces of the lease and of the hosts that it sends to."""
        used = [keeper for keeper in self._hosts.values() if now < keeper.last_start + IDLE_GAP]
        paces = [keeper.pace for keeper in [self.own, *used] if keeper.pace]
        return min(paces, key=lambda pace: math.inf if pace.rate is None else pace.rate, default=None)

    def adopt(self, pace: Pace | None, now: float) -> None:
        self.own.adopt(pace, now)
        for name, keeper in self._hosts.items():
            keeper.adopt(_pace_of_host(pace, name), now)

    def report(self, now: float) -> dict[str, Any]:
        """Returns the spec of the next report, with the counts of all hosts. It has room for only one refusal."""
        spec = self.own.report(now)
        for name, keeper in self._hosts.items():
            has_room_for_refusal = spec["result"] == "OK"
            host_spec = keeper.report(now, with_refusal=has_room_for_refusal)
            entry = {key: host_spec["pace"][key] for key in ("successes", "milliseconds", "heldBack")}
            entry["name"] = name
            entry["refused"] = keeper.reported is not None
            spec["pace"].setdefault("hosts", []).append(entry)
            if keeper.reported is not None:
                spec = _with_refusal_of_host(spec, host_spec)
        return spec

    @property
    def reported(self) -> Refusal | None:
        return next((keeper.reported for keeper in self.all if keeper.reported), None)


def _pace_of_host(pace_of_lease: Pace | None, host: str) -> Pace | None:
    return None if pace_of_lease is None else pace_of_lease.hosts.get(host)


def _with_refusal_of_host(spec: dict[str, Any], host_spec: dict[str, Any]) -> dict[str, Any]:
    """Returns a report with the result and the evidence of a host's refusal, and with the counts of `spec`."""
    evidence = {key: value for key, value in host_spec["pace"].items() if key in ("evidence", "mayMove")}
    return host_spec | {"pace": spec["pace"] | evidence}
