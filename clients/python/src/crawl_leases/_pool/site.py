"""Leases for one site that many requests share. Everything but `take_at_once` runs in the background loop."""

import asyncio
import logging
import math
import uuid
from collections import deque
from collections.abc import Callable, Collection
from copy import copy
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any, Protocol, TypeGuard

from .. import _background
from .._background import Future
from .._kube.api import Api, exceeds_quota, is_outage
from .._kube.reasons import ENDED_BY, EndedBy
from .._lease.exit import Exit
from .._lease.holding import Bound, Holding, Lost, Unheld
from .._lease.pacer import Pacer
from .._lease.wanted import Source, Wanted
from ..errors import ApiError, LeaseError, NoProxyAvailable
from .login import Login, LoginSign
from .member import ExitHistory, Member
from .retry_exits import Tried, best_for_retry
from .rotation import GIVE_WAY_SECONDS, Policy, Rotation
from .speed import PageTimes

log = logging.getLogger("crawl_leases")

#: Seconds between two leases that got no proxy.
PAUSE_SECONDS = 1.0
#: When requests have waited so many seconds, the server is asked why.
EXPLAIN_AFTER = 2.0
#: Seconds for which its explanation is used.
EXPLANATION_SECONDS = 5.0
#: Seconds that a retry waits for an exit that this crawler uses for another site.
HANDOVER_SECONDS = 2.0
#: The same if its own exits may be broken, and the other one is known to work. A busy server needs some seconds.
SLOW_HANDOVER_SECONDS = 15.0
#: A create is repeated with the same request ID for so many seconds, so that an outage leaves no second lease.
OUTAGE_SECONDS = 3600.0
#: Unless the user sets a number, a lease takes so many requests at a time if no more leases can be had.
MAX_SHARED = 4
#: After a pause, it takes only one for so many seconds, because the server may be about to learn a rate.
RECOVERY_SECONDS = 1.0
#: The most for a lease with a rate. A slow response must not make it miss its turns, except for so many seconds after
#: the site has refused such an overlap.
MAX_PACED, OVERLAP_SECONDS = 8, 120.0
#: When a limit for all exits together has held requests back for so many seconds, unneeded leases are released.
SURPLUS_SECONDS = 5.0
#: A crawl that rotates releases the leases that no request has needed for so many seconds.
UNNEEDED_SECONDS = 30.0
#: What ends a denial because other leases have the proxies.
IN_USE = frozenset({EndedBy.RELEASE_IN_POOL, EndedBy.RELEASE_FOR_TARGET})


@dataclass(frozen=True)
class Use:
    """One request's use of a lease."""

    leases: "LeaseSet"
    member: Member
    exit: Exit
    history: ExitHistory
    pacer: Pacer | None = None
    #: When the request got its turn.
    started: float = 0.0
    #: The host of the request, if the lease serves several.
    host: str | None = None
    #: Whether it has started although the exit had its usual number of requests.
    overlaps: bool = False

    @property
    def keeps_pace(self) -> bool:
        """Whether a refusal pauses this exit, and the server decides what it means."""
        return self.pacer is not None and self.pacer.can_pause

    @property
    def has_login(self) -> bool:
        """Whether the crawl keeps this exit, because it may have logged in through it."""
        return self.leases.kept is self.member

    @property
    def is_pausing(self) -> bool:
        return self.pacer is not None and self.pacer.is_pausing(self.host)

    def mark_sent(self) -> None:
        """The request leaves now, and the next turn is counted from here. Any thread may call it."""
        if self.pacer is not None:
            self.pacer.keeper.last_sent = self.pacer.turns.of(self.host).last_sent = monotonic()

    @property
    def route(self) -> str:
        """Requests with the same route may share connections. The hash of a string is salted."""
        route = (self.exit.url, self.leases.wanted.session or self.exit.name, self.history.generation)
        return f"{abs(hash(route)):x}"


@dataclass(eq=False)
class Waiter:
    tried: Tried | None
    gives_up: Callable[[], bool]
    host: str | None = None
    #: Any thread may cancel it.
    future: "Future[Use | None]" = field(default_factory=Future)

    def claim(self) -> bool:
        """Returns whether the request still waits. If so, it can no longer be cancelled, and must get a result."""
        return not self.future.done() and self.future.set_running_or_notify_cancel()


class Owner(Protocol):
    """What a set needs from the crawler's other sets."""

    api: Api
    #: The pools that have granted a lease.
    working_pools: set[Source]

    def update_now(self) -> None: ...
    def update_soon(self) -> None: ...
    def track(self, task: asyncio.Future[Any] | None) -> None: ...
    def may_create(self, leases: "LeaseSet") -> bool: ...
    def has_other_proxy(self, leases: "LeaseSet") -> bool: ...
    def keeps_exit(self) -> bool: ...
    def knows_working_exit(self, source: Source, besides: Collection[str]) -> bool: ...
    async def wait_for_release(self, seconds: float) -> None: ...


class LeaseSet:
    """Grows while requests wait, as far as proxies can be leased. So the number of requests at a time follows the
    number of free proxies."""

    def __init__(
        self,
        owner: Owner,
        wanted: Wanted,
        max_leases: int,
        requests_per_lease: int,
        *,
        is_fixed: bool,
        policy: Policy | None = None,
    ) -> None:
        """Without `is_fixed`, `requests_per_lease` is only the most, and a lease takes one request where it can.
        Without a `policy`, the leases do not rotate."""
        self._owner = owner
        self.wanted = wanted
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self._is_fixed = is_fixed
        self.members: list[Member] = []
        #: Retries come first.
        self.waiters: deque[Waiter] = deque()
        #: When a request last got a lease, or none waited.
        self.last_progress = monotonic()
        #: The host of the last request that got a lease, and when that was.
        self.last_start: tuple[str | None, float] = None, self.last_progress
        self._last_demand = monotonic()
        #: Why there are no more leases.
        self.denial: LeaseError | None = None
        self._denied_at = -math.inf
        #: The lease that is being created, and its task. One at most waits for a proxy.
        self._growing: tuple[Holding, asyncio.Task[Any]] | None = None
        self._explaining: asyncio.Task[Any] | None = None
        #: Fires at the next turn for which a request waits.
        self._timer: asyncio.TimerHandle | None = None
        #: When a request last waited for a limit that holds for all exits together.
        self._capped_at = -math.inf
        #: Since when more leases would not have helped, and the most requests at a time since then.
        self._surplus_since, self._peak = math.inf, 0
        #: The limit for each exit, if the server has ever named it.
        self._rate_per_exit = math.inf
        #: The fewest leases that were left idle at the start of a request, and since when that is counted.
        self._fewest_idle, self._idle_since = math.inf, monotonic()
        self._rotation = Rotation(policy, max_leases, owner.update_soon) if policy else None
        #: Whether the crawl has needed several exits, or has to rotate. Until then, a second one serves only retries.
        self._spreads = policy is not None and policy.from_start
        #: Whether it would keep the exit of a login. That ends when it sends the login through several at a time.
        self._may_keep = not (self._spreads or wanted.session)
        self.login = Login()
        #: The threads of the crawler use it, under the lock of the crawl.
        self.page_times = PageTimes()
        #: Whether its last requests have all failed. In a full pool, other sites then come first.
        self.is_failing = False
        self._has_warned_of_rate = False
        self._announced = wanted
        self._fallback_pools: tuple[str, ...] = ()
        if self._rotation is not None:
            needed = max_leases if self._rotation.takes_extras else None
            self._announced = replace(wanted, crawl=uuid.uuid4().hex, needed_leases=needed)

    @property
    def _most_leases(self) -> int:
        return self._rotation.most_leases if self._rotation else self._max_leases

    @property
    def has_given_way(self) -> bool:
        """Whether it has no lease because another crawl has got its last one."""
        gave_way_at = self._rotation.gave_way_at if self._rotation else -math.inf
        return not self.members and monotonic() < gave_way_at + GIVE_WAY_SECONDS

    @property
    def ready(self) -> list[Member]:
        return [member for member in self.members if isinstance(member.holding.state, Bound)]

    @property
    def kept(self) -> Member | None:
        """The lease of a crawl that may have logged in, and needs only one exit. The server keeps that of a session."""
        member = self.login.member if self._may_keep else None
        return member if member and not self._is_parallel(len(self.waiters)) else None

    def _is_parallel(self, waiting: int) -> bool:
        """Whether the running requests and so many waiting ones could use several exits."""
        return self._max_leases > 1 and waiting + sum(it.requests - it.ended_requests for it in self.members) > 1

    @property
    def is_unused(self) -> bool:
        return not (self.members or self.waiters or self._growing or self.has_given_way)

    @property
    def size(self) -> int:
        """With the lease that is being created."""
        return len(self.members) + (self._growing is not None)

    @property
    def is_blocked(self) -> bool:
        """Whether a request cannot continue with the present leases, however long it waits for its turn."""
        return bool(self.waiters) and (not self.ready or bool(self._retries_without_exit()))

    @property
    def is_held_back(self) -> bool:
        """Whether requests wait for a turn, for the end of a pause or a rotation, or for a share of a ceiling."""
        now = monotonic()
        return bool(self.waiters) and any(it.turn > now or it.history.is_leaving for it in self.ready)

    @property
    def needs_slot(self) -> bool:
        """Whether the release of another lease may help."""
        ends = self._denial_ends()
        may_be_full = self._is_pending() and (not ends or not IN_USE.isdisjoint(ends))
        return bool(self.waiters) and (may_be_full or self.size == 0 or exceeds_quota(self.denial))

    @property
    def waits_for_others(self) -> bool:
        """Whether it has no lease because the proxies are in use."""
        return not self.members and not IN_USE.isdisjoint(self._denial_ends())

    @property
    def has_no_slot(self) -> bool:
        """Whether it is certain that only the release of another site's lease can give it its first one."""
        is_full = EndedBy.RELEASE_IN_POOL in self._denial_ends() or exceeds_quota(self.denial)
        return not self.ready and (is_full or self.size == 0)

    def may_get(self, pool: str | None) -> bool:
        """Whether its next lease may come from this pool. While it has exits of its own pool, that is not closed."""
        if self.wanted.selector:
            return False
        own = (self.wanted.pool or "").rpartition("/")[2]
        return pool == own or (pool in self._fallback_pools and all(it.exit.pool != own for it in self.ready))

    def update(self) -> None:
        """Gives free places to requests, and leases another proxy if some are left."""
        ready = self._refresh_members()
        if self.waiters and _is_site_blocked(self.denial):
            self._fail(self.denial)
        self._rotate(ready)
        self._serve(ready)
        now = monotonic()
        if not self.waiters:
            self.last_progress = now
        retries = self._retries_without_exit()
        is_capped = self._is_capped(ready, now)
        leaving = sum(member.history.is_leaving and not member.requests for member in ready)
        has_queue = len(self.waiters) > leaving or any(member.requests > 1 for member in self.members)
        is_short = has_queue and not is_capped and self.kept is None
        self._warn_of_rate(now)
        self._release_unneeded(ready, is_capped, now)
        most = self._most_leases if self._timer else self._max_leases
        if (is_short and len(self.members) < most) or any(map(self._may_grow_for, retries)):
            self._last_demand = now
            if self._growing is None and self._owner.may_create(self):
                holding = Holding(self._owner.api, self._announced, self._owner.update_soon, OUTAGE_SECONDS)
                self._growing = holding, _background.keep_running(self._add_member(holding))
        elif now > self._last_demand + PAUSE_SECONDS:
            self._stop_growing()
        # The lease of a login is released only for a site that is known to need its slot, so such a site asks at once.
        wants_reason = self._is_pending() and (
            retries or now > self.last_progress + EXPLAIN_AFTER or (not self.members and self._owner.keeps_exit())
        )
        if wants_reason and self._explaining is None and now > self._denied_at + EXPLANATION_SECONDS:
            self._explaining = _background.keep_running(self._explain())

    def drop(self, member: Member) -> asyncio.Task[Any] | None:
        self.members.remove(member)
        releasing = member.holding.start_release()
        self._owner.track(releasing)
        return releasing

    def drop_surplus(self) -> None:
        """Retries may have leased more than the maximum."""
        kept = self.kept
        idle = [member for member in reversed(self.members) if not member.requests and member is not kept]
        idle.sort(key=lambda member: (not member.holding.is_changing, not member.history.has_failed))
        if not self._retries():
            for member in idle[: max(0, len(self.members) - self._most_leases)]:
                self.drop(member)

    def expire_explanation(self) -> None:
        """After a report, the server may have another reason than the one that it gave before."""
        if self._explaining is not None:
            self._explaining.cancel()
        self._explaining, self._denied_at = None, -math.inf

    def close(self) -> None:
        self._fail(LeaseError("the leases were released while this request waited for one"))
        self._wake_at(math.inf)
        self._stop_growing()
        self.expire_explanation()
        for member in list(self.members):
            self.drop(member)

    # --- Which lease a request gets ------------------------------------------------------------

    def take_at_once(self, host: str | None) -> Use | None:
        """Serves a first attempt in the crawler's thread, if the lease that is next needs no timer and no attention."""
        suitable = self._suitable(None, host, self.ready)
        # An idle lease would win anyway, and it is expensive to find out whether a busy one has room.
        idle = [member for member in suitable if not member.requests] if self._spreads else []
        free = self._with_room(idle) or self._with_room(suitable)
        return self._start_request(free, host, monotonic()) if free and self._best(free).is_plain else None

    def _rotate(self, ready: list[Member]) -> None:
        if self._rotation is None:
            return
        is_stuck = self.waiters and (len(self.members) >= self._most_leases or exceeds_quota(self.denial))
        waits_for = (lambda member: member.turn_for(self.waiters[0].host)) if is_stuck else None
        self._rotation.update(ready, waits_for, len(self.waiters), spreads=self._spreads, kept=self.kept)
        if monotonic() > self._idle_since + UNNEEDED_SECONDS:
            if not self.waiters:
                self._release_unused(ready)
            self._fewest_idle, self._idle_since = math.inf, monotonic()

    def _release_unused(self, ready: list[Member]) -> None:
        """Releases as many leases as were idle at the start of every recent request, but never the first one."""
        kept = self.kept
        idle = [it for it in ready[1:] if it.works and not (it.requests or it is kept or it.history.is_streaming())]
        for member in idle[: int(min(self._fewest_idle, len(idle)))]:
            ready.remove(member)
            self.drop(member)

    def _refresh_members(self) -> list[Member]:
        """Follows the changes of the holdings, and returns the members that have an exit."""
        ready = []
        for member in list(self.members):
            state = member.holding.state
            if isinstance(state, Bound):
                if state.exit is not member.exit and state.exit != member.exit:
                    member.history = ExitHistory(previous=member.exit if member.history.is_leaving else None)
                member.exit, member.pacer = state.exit, state.pacer
                self._fallback_pools = state.exit.fallback_pools
                ready.append(member)
            elif isinstance(state, Lost | Unheld):
                self.drop(member)
                if _is_site_blocked(state.failure):
                    self._record_denial(state.failure)
                    return []
        return ready

    def _serve(self, ready: list[Member]) -> None:
        position, next_turn = 0, math.inf
        waiting_hosts: set[str | None] = set()
        while position < len(self.waiters):
            waiter, now = self.waiters[position], monotonic()
            if waiter.future.done():
                del self.waiters[position]
                continue
            if waiter.host in waiting_hosts:
                position += 1
                continue
            with_room = self._with_room(self._suitable(waiter.tried, waiter.host, ready))
            if free := [member for member in with_room if member.turn_for(waiter.host) <= now]:
                if waiter.claim():
                    waiter.future.set_result(self._start_request(free, waiter.host, now))
                del self.waiters[position]
                continue
            for member in with_room:
                next_turn = min(next_turn, member.turn_for(waiter.host))
                # The server would take a backoff for a wait that a higher rate could end.
                if member.pacer is not None and member.backoff.until <= now:
                    member.pacer.hold_back(waiter.host)
            if waiter.tried is None:
                if waiter.host is None or not with_room:
                    break
                waiting_hosts.add(waiter.host)
            position += 1
        self._wake_at(next_turn)

    def _best(self, free: list[Member]) -> Member:
        return min(free, key=_load) if self._spreads or free[0].requests else free[0]

    def _start_request(self, free: list[Member], host: str | None, now: float) -> Use:
        member = self._best(free)
        if not self._spreads and min(len(self.members), self._max_leases) > 1 and self.kept is None:
            self._spreads = any(it.requests or it.has_own_rate for it in self.members)
        if self._may_keep and self._spreads and self.login.sign is LoginSign.SENT and self._is_parallel(1):
            self._may_keep = False
            if self.login.has_posted:
                log.warning(
                    "the crawl of %s may have logged in, but uses several exits for its parallel requests. If the site "
                    "ties a login to the address, give it a session (in Scrapy, lease_account)",
                    self.wanted.target,
                )
        overlaps = member.requests >= member.usual_overlap
        member.requests += 1
        member.history.requests += 1
        self._fewest_idle = min(self._fewest_idle, sum(not other.requests for other in free))
        self.last_progress, self.last_start = now, (host, now)
        if member.pacer is not None:
            member.pacer.turns.start(host, now)
        return Use(self, member, member.exit, member.history, member.pacer, now, host, overlaps)

    def _with_room(self, members: list[Member]) -> list[Member]:
        most = self._requests_per_lease
        members = [member for member in members if not member.history.is_leaving]
        running = sum(member.requests for member in self.members)
        if self._most_leases > self._max_leases and running >= most * self._max_leases:
            return []
        if self._is_fixed:
            return [member for member in members if member.requests < most]
        # The site gets no more requests at a time than it would get from a pool with enough proxies.
        is_pool_used_up = self.denial is not None or self._is_pending()
        has_refused_exit = any(it.history.has_failed and not it.requests for it in self.members)
        may_share = (is_pool_used_up or has_refused_exit) and running < self._max_leases
        shared, now = min(most, MAX_SHARED) if may_share else 1, monotonic()

        def places(member: Member) -> int:
            # Without a pacer, one request too many would cost the exit a cooldown.
            if member.pacer is None or not member.history.has_worked or member.history.has_failed:
                return 1
            if member.rate < math.inf:
                limits_connections = now < member.history.overlap_refused_at + OVERLAP_SECONDS
                return min(most, math.ceil(member.usual_overlap)) if limits_connections else most
            has_paused = any(now < keeper.paused_until + RECOVERY_SECONDS for keeper in member.pacer.turns.all)
            return 1 if has_paused else shared

        return [member for member in members if not member.requests or member.requests < places(member)]

    def _wake_at(self, turn: float) -> None:
        def wake() -> None:
            self._timer = None
            self._owner.update_now()

        if self._timer is not None and self._timer.when() != turn:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and turn < math.inf:
            self._timer = asyncio.get_running_loop().call_at(turn, wake)

    def _suitable(self, tried: Tried | None, host: str | None, ready: list[Member]) -> list[Member]:
        """The leases that a request may take. It waits until one of them has room."""
        if (tried is None or tried.may_stay) and (kept := self.kept):
            return [kept] if tried is None or monotonic() >= tried.not_before else []
        if tried is None:
            return ready[: self._most_leases]
        if preferred := [member for member in ready if member.exit.name == tried.preferred_exit]:
            return preferred
        return best_for_retry(self._allowed_for_retry(tried, ready), tried, host, ready)

    def _allowed_for_retry(self, tried: Tried, ready: list[Member]) -> list[Member]:
        """A retry takes another exit if one can be had."""
        if untried := [member for member in ready if tried.is_new(member)]:
            # Dead proxies must not keep a page from the only ones that work.
            are_dead = all(member.backoff.is_failing for member in untried)
            return ready if are_dead else untried
        if not self._must_repeat_exit(tried):
            return []
        if self._expects_better_exit(tried):
            # Until it comes, a broken one must not use up the retries.
            return [it for it in ready if it.history.has_worked or it.exit.name not in tried.with_error]
        return ready

    def _must_repeat_exit(self, tried: Tried) -> bool:
        if monotonic() < tried.not_before:
            return False
        if not self._may_grow_for(tried):
            return True
        expects_handover = monotonic() < tried.at + HANDOVER_SECONDS and self._owner.has_other_proxy(self)
        return self.denial is not None and self._owner.api.outage is None and not expects_handover

    def _expects_better_exit(self, tried: Tried) -> bool:
        if EndedBy.TIME in self._denial_ends():
            return True
        may_wait = self._may_grow_for(tried) and monotonic() < tried.at + SLOW_HANDOVER_SECONDS
        return may_wait and self._owner.knows_working_exit(self.wanted.source, besides=tried.exits)

    def _may_grow_for(self, tried: Tried) -> bool:
        return self.wanted.session is None and len(self.ready) < self._most_leases + len(tried.exits)

    def _retries(self) -> list[Tried]:
        retries = []
        for waiter in self.waiters:
            if waiter.tried is None:
                break
            retries.append(waiter.tried)
        return retries

    def _retries_without_exit(self) -> list[Tried]:
        leaving = [tried for tried in self._retries() if not (tried.may_stay and self.kept)]
        return [tried for tried in leaving if not any(map(tried.is_new, self.ready))]

    def _warn_of_rate(self, now: float) -> None:
        """Says once that other exits would make the crawl faster."""
        if self._has_warned_of_rate or not self.waiters or self._max_leases == 1 or (kept := self.kept) is None:
            return
        if self.login.sign is LoginSign.SENT and kept.has_own_rate and kept.turn > now and not kept.has_paused:
            self._has_warned_of_rate = True
            log.warning(
                "the crawl of %s waits for the rate of a single exit, because it sends a cookie or an Authorization "
                "header, and may have logged in. To use more exits, pass rotate=True (in Scrapy, CRAWL_LEASES_ROTATE)",
                self.wanted.target,
            )

    # --- A limit for all exits together --------------------------------------------------------

    def _is_capped(self, ready: list[Member], now: float) -> bool:
        """Whether the requests wait only for such a limit, so that more leases would not help."""
        misses_turn = False
        for member in ready if self.waiters else ():
            if (pace := member.pace) is None or pace.rate is None:
                continue
            if not pace.is_share_of_total:
                self._rate_per_exit = pace.rate or self._rate_per_exit
            elif member.turn > now:
                self._capped_at = now
            elif member.requests >= self._requests_per_lease:
                misses_turn = True
        return bool(ready) and not misses_turn and now < self._capped_at + PAUSE_SECONDS

    def _release_unneeded(self, ready: list[Member], is_capped: bool, now: float) -> None:
        """Other processes may wait for an exit, while fewer leases could send the same requests."""
        if not is_capped:
            self._surplus_since, self._peak = math.inf, 0
            return
        self._surplus_since = min(self._surplus_since, now)
        self._peak = max(self._peak, sum(member.requests for member in ready))
        if now < self._surplus_since + SURPLUS_SECONDS or self._retries():
            return
        total = sum(member.rate for member in ready if member.rate < math.inf)
        # Without a margin, the limit for each exit would take over, and the set would grow again.
        needed = int(1.1 * total / self._rate_per_exit) + 1
        needed = max(needed, math.ceil(self._peak / min(self._requests_per_lease, MAX_SHARED)))
        kept = self.kept
        idle = [it for it in ready if not it.requests and now >= it.history.keep_until and it is not kept]
        idle.sort(key=lambda member: (member.history.has_worked and not member.history.has_failed, member.rate))
        surplus = max(0, len(ready) - needed)
        for member in idle[:surplus]:
            if releasing := self.drop(member):
                releasing.add_done_callback(self._ask_for_shares)
        if len(idle) >= surplus:
            self._surplus_since, self._peak = now, 0

    def _ask_for_shares(self, _: object) -> None:
        for member in self.members:
            if pacer := member.holding.pacer:
                pacer.report_soon()

    # --- More leases ---------------------------------------------------------------------------

    async def _add_member(self, holding: Holding) -> None:
        try:
            await holding.acquire()
        except LeaseError as error:
            self._record_denial(error)
            await self._owner.wait_for_release(PAUSE_SECONDS)
        else:
            self._owner.working_pools.add(self.wanted.source)
            self.members.append(Member(holding, holding.exit))
            if self._rotation is not None:
                self._rotation.gave_way_at = -math.inf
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
        if _is_site_blocked(self.denial):
            for member in list(self.members):
                self.drop(member)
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
        return not exceeds_quota(denial) and not has_ended and self.wanted.source not in self._owner.working_pools

    def _fail(self, error: LeaseError) -> None:
        while self.waiters:
            if (waiter := self.waiters.popleft()).claim():
                # A copy has no traceback. Scrapy clears the frames of one, which would end our waiting coroutines.
                waiter.future.set_exception(copy(error))

    def _is_pending(self) -> bool:
        is_growing = self._growing is not None and self._growing[0].is_pending
        return is_growing or any(member.holding.is_pending for member in self.members)

    def _denial_ends(self) -> set[EndedBy | None]:
        return _ends_of(self.denial) if isinstance(self.denial, NoProxyAvailable) else set()


def _load(member: Member) -> tuple[int, float]:
    """Among busy leases, the one that has had no response for the longest time comes last, because it may hang."""
    return member.requests, -member.last_used if member.requests else member.last_used


def _is_site_blocked(denial: LeaseError | None) -> TypeGuard[NoProxyAvailable]:
    return isinstance(denial, NoProxyAvailable) and denial.causes.keys() == {"SiteBlocked"}


def _ends_of(denial: NoProxyAvailable) -> set[EndedBy | None]:
    """What would end the reasons of a denial. None stands for a reason that only a newer server knows."""
    return {ENDED_BY.get(reason) for reason in denial.causes}
