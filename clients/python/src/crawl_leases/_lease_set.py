"""Leases for one site that many requests share. Everything here runs in the background loop."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Protocol

from . import _background
from ._api import Api, exceeds_quota, is_outage
from ._exit import Exit
from ._holding import Bound, Holding, Lost
from ._reasons import ENDED_BY, EndedBy
from ._wanted import Wanted
from .errors import ApiError, LeaseError, NoProxyAvailable

#: Seconds between two leases that got no proxy.
PAUSE_SECONDS = 1.0
#: When requests have waited so many seconds, the server is asked why.
EXPLAIN_AFTER = 2.0
#: Seconds for which its explanation is used.
EXPLANATION_SECONDS = 5.0
#: Seconds that a retry waits for an exit that this crawler uses for another site.
HANDOVER_SECONDS = 2.0
#: A create is repeated with the same request ID for so many seconds, so that an outage leaves no second lease.
OUTAGE_SECONDS = 3600.0


@dataclass(eq=False)
class ExitHistory:
    """How the site has treated the present exit of a lease. The threads of the crawler write it."""

    has_worked: bool = False
    #: About the last request.
    has_failed: bool = False
    was_refused: bool = False
    #: Pages that failed here and then came through another exit, since the last success.
    strikes: int = 0
    #: Changes when open connections must not be used again.
    generation: int = 0
    #: Until then the lease is kept, so that the server gives a retry another exit.
    keep_until: float = 0.0


@dataclass(eq=False)
class Member:
    holding: Holding
    #: The last exit of the holding.
    exit: Exit
    history: ExitHistory = field(default_factory=ExitHistory)
    #: Requests that use it now.
    requests: int = 0
    last_used: float = field(default_factory=monotonic)


@dataclass(frozen=True)
class Use:
    """One request's use of a lease."""

    leases: "LeaseSet"
    member: Member
    exit: Exit
    history: ExitHistory
    #: Whether a refusal for rate pauses this exit. Otherwise it is reported, and the exit is replaced.
    keeps_pace: bool = False

    @property
    def route(self) -> str:
        """Requests with the same route may share connections. The hash of a string is salted."""
        route = (self.exit.url, self.leases.wanted.session or self.exit.name, self.history.generation)
        return f"{abs(hash(route)):x}"


@dataclass(frozen=True)
class Tried:
    """The exits through which a page has failed, by name."""

    exits: Collection[str]
    #: Those of them that may be broken.
    with_error: Collection[str]
    #: When the last attempt ended.
    at: float
    #: None of them is tried again before this time.
    not_before: float


@dataclass(eq=False)
class Waiter:
    future: "asyncio.Future[Use | None]"
    tried: Tried | None
    gives_up: Callable[[], bool]


class Owner(Protocol):
    """What a set needs from the crawler's other sets."""

    api: Api
    #: The pools that have granted a lease.
    working_pools: set[str | None]

    def update_soon(self) -> None: ...
    def track(self, task: asyncio.Task[Any] | None) -> None: ...
    def may_create(self, leases: "LeaseSet") -> bool: ...
    def has_other_proxy(self, leases: "LeaseSet") -> bool: ...
    async def wait_for_release(self, seconds: float) -> None: ...


class LeaseSet:
    """Grows while requests wait, as far as proxies can be leased. So the number of requests at a time follows the
    number of free proxies."""

    def __init__(self, owner: Owner, wanted: Wanted, max_leases: int, requests_per_lease: int) -> None:
        self._owner = owner
        self.wanted = wanted
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self.members: list[Member] = []
        #: Retries come first.
        self.waiters: deque[Waiter] = deque()
        #: When a request last got a lease, or none waited.
        self.last_progress = monotonic()
        self._last_demand = monotonic()
        #: Why there are no more leases.
        self.denial: LeaseError | None = None
        self._denied_at = -math.inf
        #: The lease that is being created, and its task. One at most waits for a proxy.
        self._growing: tuple[Holding, asyncio.Task[Any]] | None = None
        self._explaining: asyncio.Task[Any] | None = None

    @property
    def ready(self) -> list[Member]:
        return [member for member in self.members if isinstance(member.holding.state, Bound)]

    @property
    def is_unused(self) -> bool:
        return not (self.members or self.waiters or self._growing)

    @property
    def size(self) -> int:
        """With the lease that is being created."""
        return len(self.members) + (self._growing is not None)

    @property
    def is_blocked(self) -> bool:
        """Whether a request cannot continue with the present leases, however long it waits for its turn."""
        return bool(self.waiters) and (not self.ready or bool(self._retries_without_exit()))

    @property
    def needs_slot(self) -> bool:
        """Whether the release of another lease may help."""
        ends = self._denial_ends()
        is_in_use = EndedBy.RELEASE_IN_POOL in ends or EndedBy.RELEASE_FOR_TARGET in ends
        may_be_full = self._is_pending() and (not ends or is_in_use)
        return bool(self.waiters) and (may_be_full or self.size == 0 or exceeds_quota(self.denial))

    def update(self) -> None:
        """Gives free places to requests, and leases another proxy if some are left."""
        for member in list(self.members):
            state = member.holding.state
            if isinstance(state, Lost):
                self.drop(member)
            elif isinstance(state, Bound):
                if state.exit != member.exit:
                    member.history = ExitHistory()
                member.exit = state.exit
        self._serve()
        now = monotonic()
        if not self.waiters:
            self.last_progress = now
        retries = self._retries_without_exit()
        is_short = self.waiters or any(member.requests > 1 for member in self.members)
        if (is_short and len(self.members) < self._max_leases) or any(map(self._may_grow_for, retries)):
            self._last_demand = now
            if self._growing is None and self._owner.may_create(self):
                holding = Holding(self._owner.api, self.wanted, self._owner.update_soon, OUTAGE_SECONDS)
                self._growing = holding, _background.keep_running(self._add_member(holding))
        elif now > self._last_demand + PAUSE_SECONDS:
            self._stop_growing()
        wants_reason = self._is_pending() and (retries or now > self.last_progress + EXPLAIN_AFTER)
        if wants_reason and self._explaining is None and now > self._denied_at + EXPLANATION_SECONDS:
            self._explaining = _background.keep_running(self._explain())

    def drop(self, member: Member) -> None:
        self.members.remove(member)
        self._owner.track(member.holding.start_release())

    def drop_surplus(self) -> None:
        """Retries may have leased more than the maximum."""
        idle = [member for member in reversed(self.members) if not member.requests]
        idle.sort(key=lambda member: (not member.holding.is_changing, not member.history.has_failed))
        if not self._retries():
            for member in idle[: max(0, len(self.members) - self._max_leases)]:
                self.drop(member)

    def expire_explanation(self) -> None:
        """After a report, the server may have another reason than the one that it gave before."""
        if self._explaining is not None:
            self._explaining.cancel()
        self._explaining, self._denied_at = None, -math.inf

    def close(self) -> None:
        self._fail(LeaseError("the leases were released while this request waited for one"))
        self._stop_growing()
        self.expire_explanation()
        for member in list(self.members):
            self.drop(member)

    # --- Which lease a request gets ------------------------------------------------------------

    def _serve(self) -> None:
        position = 0
        while position < len(self.waiters):
            waiter = self.waiters[position]
            free = [member for member in self._suitable(waiter.tried) if member.requests < self._requests_per_lease]
            if waiter.future.done():
                del self.waiters[position]
            elif free:
                best = min(free, key=lambda member: (member.requests, member.last_used))
                best.requests += 1
                self.last_progress = monotonic()
                waiter.future.set_result(Use(self, best, best.exit, best.history))
            elif waiter.tried:
                position += 1
            else:
                return

    def _suitable(self, tried: Tried | None) -> list[Member]:
        ready = self.ready
        if tried is None:
            return ready[: self._max_leases]
        members = [member for member in ready if member.exit.name not in tried.exits]
        if not members and self._must_repeat_exit(tried):
            members = ready
            if EndedBy.TIME in self._denial_ends():
                # Better exits will return. Until then, a broken one must not use up the retries.
                members = [m for m in ready if m.history.has_worked or m.exit.name not in tried.with_error]
        proven = [member for member in members if member.history.has_worked]
        return [member for member in proven if not member.history.has_failed] or proven or members

    def _must_repeat_exit(self, tried: Tried) -> bool:
        if monotonic() < tried.not_before:
            return False
        if not self._may_grow_for(tried):
            return True
        expects_handover = monotonic() < tried.at + HANDOVER_SECONDS and self._owner.has_other_proxy(self)
        return self.denial is not None and self._owner.api.outage is None and not expects_handover

    def _may_grow_for(self, tried: Tried) -> bool:
        return self.wanted.session is None and len(self.ready) < self._max_leases + len(tried.exits)

    def _retries(self) -> list[Tried]:
        retries = []
        for waiter in self.waiters:
            if waiter.tried is None:
                break
            retries.append(waiter.tried)
        return retries

    def _retries_without_exit(self) -> list[Tried]:
        return [tried for tried in self._retries() if all(member.exit.name in tried.exits for member in self.ready)]

    # --- More leases ---------------------------------------------------------------------------

    async def _add_member(self, holding: Holding) -> None:
        try:
            await holding.acquire()
        except LeaseError as error:
            self._record_denial(error)
            await self._owner.wait_for_release(PAUSE_SECONDS)
        else:
            self._owner.working_pools.add(self.wanted.pool)
            self.members.append(Member(holding, holding.exit))
            self.denial, self._denied_at = None, -math.inf
        self._growing = None
        self._owner.update_soon()

    def _stop_growing(self) -> None:
        if self._growing is not None:
            holding, task = self._growing
            task.cancel()
            self._owner.track(holding.start_release())
            self._growing = None
        if not self._is_pending():
            self.denial, self._denied_at = None, -math.inf

    async def _explain(self) -> None:
        denial: LeaseError | None
        try:
            denial = await self._owner.api.denial(self.wanted.spec())
        except LeaseError as error:
            denial = error
        self._explaining = None
        if self._is_pending():
            self._record_denial(denial)

    def _record_denial(self, denial: LeaseError | None) -> None:
        self.denial, self._denied_at = None if denial and is_outage(denial) else denial, monotonic()
        if self.denial is not None and not self.members and self._is_permanent(self.denial):
            self._fail(self.denial)
        self._owner.update_soon()

    def _is_permanent(self, denial: LeaseError) -> bool:
        if isinstance(denial, NoProxyAvailable):
            return _ends_of(denial) == {EndedBy.NOTHING}
        if isinstance(denial, ApiError) and denial.status in (400, 422):
            return True
        # Before the first lease, the configuration is wrong. Later, somebody may mend the cluster.
        has_ended = isinstance(denial, ApiError) and denial.reason.startswith("Lease")
        return not exceeds_quota(denial) and not has_ended and self.wanted.pool not in self._owner.working_pools

    def _fail(self, error: LeaseError) -> None:
        while self.waiters:
            if not (future := self.waiters.popleft().future).done():
                future.set_exception(error)

    def _is_pending(self) -> bool:
        is_growing = self._growing is not None and self._growing[0].is_pending
        return is_growing or any(member.holding.is_pending for member in self.members)

    def _denial_ends(self) -> set[EndedBy | None]:
        return _ends_of(self.denial) if isinstance(self.denial, NoProxyAvailable) else set()


def _ends_of(denial: NoProxyAvailable) -> set[EndedBy | None]:
    """What would end the reasons of a denial. None stands for a reason that only a newer server knows."""
    return {ENDED_BY.get(reason) for reason in denial.causes}
