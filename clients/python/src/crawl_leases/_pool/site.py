"""Matches the waiting requests of one site with its leases, and says when the site needs more or fewer of them.

Each lease is a `Member`, and a visit is its time on one exit. A turn is the time at which its pace lets a request
start. The kept lease is the one through which the crawl may have logged in. The site's `supply` has its leases, its
`queue` has the waiting requests, and its `spread` says whether those stay on one exit.

A site knows nothing of the other sites. `plan` returns what it needs, and the pool carries that out under its lock.
"""

import math
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from time import monotonic
from typing import NamedTuple

from .._lease.exit import Exit
from .._lease.holding import Holding
from .._lease.pacer import Pacer
from .._lease.wanted import Wanted
from .capacity import Capacity
from .member import Member
from .retry_exits import Outlook, Tried, choose_for_retry
from .rotation import Rotation
from .speed import PageTimes
from .spread import Spread
from .supply import Supply
from .surplus import Spares, TotalLimit
from .visit import Visit
from .waiters import Queue, Waiter

#: The seconds for which a lease that is being created is still wanted after the demand for it has ended.
DEMAND_SECONDS = 1.0


class Use(NamedTuple):
    """One request's use of a lease. The lease may have another exit, visit and pacer by the time the request ends."""

    site: "Site"
    member: Member
    exit: Exit
    visit: Visit
    pacer: Pacer | None
    started: float
    host: str | None
    #: Whether it has started although the exit had its usual number of requests.
    overlaps: bool


class Demand(Enum):
    ANOTHER_LEASE = auto()
    #: The site has needed another lease a moment ago, so a create that is under way goes on.
    RECENT = auto()
    NONE = auto()


@dataclass
class Plan:
    """What the pool has to do for a site."""

    served: list[tuple[Waiter, Use]] = field(default_factory=list)
    #: The leases to release. After those in `over_total`, the remaining ones get larger shares of the total limit.
    unneeded: list[Member] = field(default_factory=list)
    over_total: list[Member] = field(default_factory=list)
    demand: Demand = Demand.NONE
    #: The next turn for which a request waits.
    wake_at: float = math.inf


#: Says whether a retry of this site can expect a new exit, which depends on the other sites.
Forecast = Callable[["Site", Tried], Outlook]


class Site:
    def __init__(self, wanted: Wanted, capacity: Capacity, rotation: Rotation | None = None) -> None:
        self.wanted = wanted
        #: What its creates ask for. The server rotates the leases that name a crawl.
        self.announced = wanted
        if rotation is not None:
            self.announced = replace(wanted, crawl=uuid.uuid4().hex, needed_leases=rotation.needed_leases)
        labels = wanted.host.removesuffix(".").split(".")
        #: Its host and all parents of that, one of which is its registrable domain.
        self.possible_domains = [".".join(labels[first:]) for first in range(len(labels))]
        self.supply = Supply()
        self.queue = Queue()
        self.spread = Spread(wanted, capacity.max_leases, rotates_from_start=bool(rotation and rotation.is_from_start))
        self.page_times = PageTimes()
        self.capacity = capacity
        #: When a download last gave up its slot for this site.
        self.got_download_slot_at = -math.inf
        self._rotation = rotation
        self._total_limit = TotalLimit(capacity.requests_per_lease)
        self._spares = Spares()
        self._last_demand = monotonic()

    def note_download_slot(self, now: float) -> None:
        self.got_download_slot_at = now

    def plan(self, forecast: Forecast) -> Plan:
        """Assigns leases with room to waiting requests, and says which leases to release and whether to add one."""
        supply = self.supply
        queue = self.queue
        plan = Plan(unneeded=supply.refresh())
        if supply.denial is not None and supply.is_site_blocked:
            queue.fail(supply.denial)
        ended_shares = [it for it in supply.members if self._ends_share(it) and it.is_idle]
        plan.unneeded += supply.remove(ended_shares)
        ready = supply.ready
        if self._rotation is not None:
            kept_before_serving = self.kept
            self._rotate(self._rotation, ready, kept_before_serving)
            spares = self._spares.take_surplus(ready, kept_before_serving, has_waiters=bool(queue.waiters))
            if spares and not self._is_cut_off:
                plan.unneeded += supply.remove(spares)
                ready = supply.ready
        self._serve(plan, ready, forecast)
        now = monotonic()
        kept = self.kept  # This depends on the running and waiting requests, which have just changed.
        self._total_limit.observe(ready, now, has_waiters=bool(queue.waiters))
        if kept is not None and queue.waiters:
            self.spread.note_wait(kept, supply.members, len(queue.waiters), now)
        if not (queue.retries or self._is_cut_off):
            plan.over_total = supply.remove(self._total_limit.take_surplus(ready, kept, now))
        if self._needs_lease(ready, kept, waits_for_turn=plan.wake_at < math.inf):
            plan.demand = Demand.ANOTHER_LEASE
            self._last_demand = now
        elif now <= self._last_demand + DEMAND_SECONDS:
            plan.demand = Demand.RECENT
        return plan

    def serve_at_once(self, host: str | None) -> Use | None:
        """Serves a first attempt in the crawler's thread, if the lease that is next needs no timer and no attention."""
        suitable = self._for_first_attempt(self.supply.ready)
        # An idle lease would win anyway, and it is expensive to find out whether a busy one has room.
        idle = [member for member in suitable if not member.requests] if self.spread.uses_several_exits else []
        free = self._with_room(idle) or self._with_room(suitable)
        if not free:
            return None
        member = self.spread.choose(free)
        if not member.is_unthrottled_and_healthy:
            return None
        return self._start_request(member, free, host)

    def add_lease(self, holding: Holding) -> Member:
        member = Member(holding, holding.exit, self.wanted.host)
        self.supply.add(member)
        if self._rotation is not None:
            self._rotation.note_new_lease()
        return member

    def remove_leases_of_retries(self) -> list[Member]:
        """Removes and returns the idle leases that retries have taken beyond the site's maximum."""
        if self.queue.retries or self._is_cut_off:
            return []
        members = self.supply.members
        kept = self.kept
        idle = [it for it in reversed(members) if not (it.requests or it is kept or it.is_downloading)]
        # The first to go are leases without an exit, and then those whose last request has failed.
        idle.sort(key=lambda member: (not member.holding.is_changing, not member.visit.standing.has_failed))
        surplus = max(0, len(members) - self._most_leases)
        return self.supply.remove(idle[:surplus])

    # --- What the pool asks --------------------------------------------------------------------

    @property
    def kept(self) -> Member | None:
        """The lease of a crawl that may have logged in, and needs only one exit."""
        return self.spread.kept(self.supply.members, len(self.queue.waiters))

    @property
    def has_given_way(self) -> bool:
        """Whether it has no lease because another crawl has got its last one."""
        return not self.supply.members and self._rotation is not None and self._rotation.has_given_way

    @property
    def only_needs_lease(self) -> bool:
        """Whether its plan would do nothing but ask for its first lease."""
        if self.supply.size or self.supply.is_site_blocked:
            return False
        return any(not waiter.future.done() for waiter in self.queue.waiters)

    @property
    def is_unused(self) -> bool:
        return not (self.supply.size or self.queue.waiters or self.has_given_way)

    @property
    def is_stuck(self) -> bool:
        """Whether a request cannot continue with the present leases, however long it waits for its turn."""
        return bool(self.queue.waiters) and (not self.supply.ready or bool(self.retries_without_exit))

    @property
    def is_held_back(self) -> bool:
        """Whether requests wait for a turn, for the end of a pause or a rotation, or for a share of a ceiling."""
        now = monotonic()
        return bool(self.queue.waiters) and any(it.turn > now or it.visit.is_leaving for it in self.supply.ready)

    @property
    def needs_slot(self) -> bool:
        return bool(self.queue.waiters) and self.supply.may_lack_slot

    @property
    def retries_without_exit(self) -> list[Tried]:
        """The waiting retries that have tried every exit that the site has."""
        leaving = [tried for tried in self.queue.retries if not (tried.may_stay and self.kept)]
        return [tried for tried in leaving if not any(map(tried.is_new, self.supply.ready))]

    def may_grow_for(self, tried: Tried) -> bool:
        """Whether the site may take another lease for this retry. It may have one more for each failed exit."""
        return self.wanted.session is None and len(self.supply.ready) < self._most_leases + len(tried.exits)

    # --- The steps of a plan -------------------------------------------------------------------

    @property
    def _most_leases(self) -> int:
        """How many leases the site may have, including the extra ones of a crawl that waits for a rate."""
        return self._rotation.most_leases if self._rotation else self.capacity.max_leases

    @property
    def _is_cut_off(self) -> bool:
        """Whether the API is away. The site then keeps the leases that it could do without, because it gets none."""
        return any(member.holding.is_cut_off for member in self.supply.members[:1])

    def _ends_share(self, member: Member) -> bool:
        """Whether the site gives up a shared lease, so that its last user can offer the exit to other crawlers."""
        if not (member.is_shared and member.holding.rotates and member.owes_offer) or self._is_cut_off:
            return False
        return member is not self.kept and not member.is_held and monotonic() >= member.visit.keep_until

    def _rotate(self, rotation: Rotation, ready: list[Member], kept: Member | None) -> None:
        """Lets the leases offer their exits to the server, which may exchange them."""
        waiters = self.queue.waiters
        cannot_grow = len(self.supply.members) >= self._most_leases or self.supply.is_at_quota
        # If no further lease can shorten the wait of the first request, another exit may.
        waits_for = self._turn_for_first_waiter if waiters and cannot_grow else None
        for member in ready:
            if member.is_on_trial and not member.requests and any(not it.can_retry for it in waiters):
                rotation.end_trial(member, ready, kept)
        rotation.update(ready, waits_for, len(waiters), spreads=self.spread.uses_several_exits, kept=kept)

    def _turn_for_first_waiter(self, member: Member) -> float:
        return member.turn_for(self.queue.waiters[0].host)

    def _serve(self, plan: Plan, ready: list[Member], forecast: Forecast) -> None:
        """Adds the requests that can start now to the plan, and notes when the next one can."""
        hosts_without_turn: set[str | None] = set()
        for waiter in self.queue.walk():
            host = waiter.host
            now = monotonic()
            if host in hosts_without_turn:
                continue
            with_room = self._with_room(self._suitable(waiter, ready, forecast))
            turns = [member.turn_for(host) for member in with_room]
            free = [member for member, turn in zip(with_room, turns, strict=True) if turn <= now]
            if free:
                if waiter.claim():
                    use = self._start_request(self.spread.choose(free), free, host)
                    plan.served.append((waiter, use))
                continue

            # This request has to wait.
            plan.wake_at = min([plan.wake_at, *turns])
            for member in with_room:
                member.hold_back(host, now)
            if waiter.tried is not None:
                continue  # A retry avoids some exits, which the requests behind it may use.
            if host is None or not with_room:
                break  # Only first attempts follow, and they would all wait too.
            hosts_without_turn.add(host)

    def _suitable(self, waiter: Waiter, ready: list[Member], forecast: Forecast) -> list[Member]:
        """The leases that a request may take. It waits until one of them has room."""
        if not waiter.can_retry:
            ready = [member for member in ready if not member.is_on_trial]
        if (tried := waiter.tried) is None:
            return self._for_first_attempt(ready)
        if tried.may_stay and (kept := self.kept):
            return [kept]
        return choose_for_retry(tried, waiter.host, ready, lambda: forecast(self, tried))

    def _for_first_attempt(self, ready: list[Member]) -> list[Member]:
        """Returns the leases that a request may take if it has not failed before."""
        if kept := self.kept:
            return [kept]
        return [member for member in ready[: self._most_leases] if not self._ends_share(member)]

    def _with_room(self, members: list[Member]) -> list[Member]:
        """Returns the members that can take another request.

        The site gets no more requests at a time than it would get from a pool with enough proxies.
        """
        capacity = self.capacity
        running = sum([member.requests for member in self.supply.members])
        has_extras = self._most_leases > capacity.max_leases
        if has_extras and running >= capacity.requests_per_lease * capacity.max_leases:
            return []
        may_share = running < capacity.max_leases and any(it.requests for it in members) and self._lacks_exits()
        return [member for member in members if capacity.has_room(member, may_share=may_share)]

    def _lacks_exits(self) -> bool:
        """Whether the site cannot get another lease at once, or has an idle one whose last request has failed."""
        if self.spread.login.has_logged_in and self.kept is not None:
            return True
        if self.supply.denial is not None or self.supply.is_pending or self.supply.is_in_line or self._is_cut_off:
            return True
        return any(member.visit.standing.has_failed and not member.requests for member in self.supply.members)

    def _start_request(self, member: Member, free: list[Member], host: str | None) -> Use:
        now = monotonic()
        overlaps = member.requests > 0 and member.requests >= member.usual_overlap
        self.spread.note_request(self.supply.members, len(self.queue.waiters))
        self.spread.login.note_start(member)
        host = member.paced_host(host)
        member.start_request(host, now)
        self._spares.observe(free)
        self.queue.note_start(host, now)
        return Use(self, member, member.exit, member.visit, member.pacer, now, host, overlaps)

    def _needs_lease(self, ready: list[Member], kept: Member | None, *, waits_for_turn: bool) -> bool:
        """Whether another lease would help a retry, a waiting request, or requests that share a lease."""
        if any(map(self.may_grow_for, self.retries_without_exit)):
            return True
        members = self.supply.members
        most = self._most_leases if waits_for_turn else self.capacity.max_leases
        if kept is not None or self._total_limit.is_capped or len(members) >= most:
            return False
        # A lease that is exchanging its exit will take one of the waiting requests in a moment.
        rotating = sum(member.visit.is_leaving and not member.requests for member in ready)
        if len(self.queue.waiters) > rotating:
            return True
        return any(member.requests > 1 for member in members)
