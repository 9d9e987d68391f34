"""All leases of one crawler: moves slots between its sites, and says why requests wait. Runs in the background loop."""

import asyncio
import atexit
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from . import _background
from ._api import Api, exceeds_quota
from ._holding import wait_for_releases
from ._lease_set import EXPLAIN_AFTER, LeaseSet, Tried, Use, Waiter
from ._wanted import Wanted
from .errors import LeaseError

log = logging.getLogger("crawl_leases")

#: Leases without requests are released after so many seconds.
IDLE_SECONDS = 30.0
#: The same if another site would be faster with the slot. If it has no lease at all, it gets the slot at once.
WANTED_IDLE_SECONDS = 1.0
#: After an error, the next request waits at most so many seconds for a new password or another exit.
ERROR_PAUSE_SECONDS = 2.0
TICK_SECONDS = 0.25
#: For so many seconds, a pool that had no free slot is assumed to have none but those of this crawler.
FULL_SECONDS = 5.0
#: Seconds between two messages about waiting requests.
LOG_SECONDS = 30.0

#: The managers that were not closed, with the ID of their process.
_open: "WeakKeyDictionary[LeaseManager, int]" = WeakKeyDictionary()


class LeaseManager:
    def __init__(self, api: Api, max_leases: int, requests_per_lease: int) -> None:
        self.api = api
        self.working_pools: set[str | None] = set()
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self._sets: dict[Wanted, LeaseSet] = {}
        #: Releases and reports that the server has not confirmed yet.
        self._unsent: set[asyncio.Task[Any]] = set()
        #: By pool: until when it counts as full, and how many of its slots this crawler has had at a time.
        self._full: dict[str | None, tuple[float, int]] = {}
        self._released = asyncio.Event()
        self._ticker: asyncio.Task[Any] | None = None
        self._update: asyncio.Handle | None = None
        self._logged_at = -math.inf
        _open[self] = os.getpid()

    async def take(self, wanted: Wanted, tried: Tried | None, gives_up: Callable[[], bool]) -> Use | None:
        """Waits for a lease that has room for another request, or until `gives_up`. `put_back` must follow."""
        if self not in _open:
            raise LeaseError("the leases were released")
        if wanted not in self._sets:
            # The requests of an account use one exit.
            max_leases = 1 if wanted.session else self._max_leases
            self._sets[wanted] = LeaseSet(self, wanted, max_leases, self._requests_per_lease)
        waiter = Waiter(asyncio.get_running_loop().create_future(), tried, gives_up)
        waiters = self._sets[wanted].waiters
        waiters.insert(0 if tried else len(waiters), waiter)
        if self._ticker is None or self._ticker.done():
            self._ticker = _background.keep_running(self._tick())
        self.update_soon()
        return await waiter.future

    async def put_back(self, use: Use, result: str | None = None, *, ends_retries: bool = False, bytes: int = 0) -> None:
        """The request has ended. `result` says whether a response came through the proxy, if that is known."""
        if result is not None:
            counting = _background.keep_running(use.member.holding.count(result, use.exit))
            await asyncio.wait([counting], timeout=ERROR_PAUSE_SECONDS if result == "Error" else 0)
        use.member.requests -= 1
        use.member.last_used = monotonic()
        if ends_retries:
            use.leases.drop_surplus()
        self.update_soon()

    async def pause(self, use: Use, status: int | None, retry_after: int | None, *, counts: bool) -> None:
        """The site has refused the request for its rate. Without `counts`, the page is probably to blame."""

    async def wait_turn(self, use: Use) -> None:
        """Waits until a lease that is in use may start one more request."""

    async def replace(self, use: Use, report: Mapping[str, Any]) -> None:
        if reporting := use.member.holding.start_replace(use.exit, report):
            reporting.add_done_callback(lambda _: use.leases.expire_explanation())
            self.track(reporting)

    async def close(self) -> None:
        _open.pop(self, None)
        while self._sets:
            self._sets.popitem()[1].close()
        await wait_for_releases(self._unsent)

    def obstacle(self, wanted: Wanted) -> LeaseError | None:
        """Why there are no more leases, if that is known."""
        leases = self._sets.get(wanted)
        return self.api.outage or (leases.denial if leases else None)

    # --- For the sets --------------------------------------------------------------------------

    def update_soon(self) -> None:
        if self._update is None:
            self._update = asyncio.get_running_loop().call_soon(self._update_sets)

    def track(self, task: asyncio.Task[Any] | None) -> None:
        def confirm(task: asyncio.Task[Any]) -> None:
            self._unsent.discard(task)
            self._released.set()
            self._released.clear()
            self.update_soon()

        if task is not None:
            self._unsent.add(task)
            task.add_done_callback(confirm)

    def may_create(self, leases: LeaseSet) -> bool:
        """In a full pool, a new site first waits here for a release. The server's queue costs twice the requests."""
        now, pool = monotonic(), leases.wanted.pool
        if leases.members or now > leases.last_progress + FULL_SECONDS:
            return True
        others = [other for other in self._sets.values() if other.wanted.pool == pool]
        until, slots = self._full.get(pool, (0.0, 1))
        if now > until:
            if not any(other.size and not other.members and other.needs_slot for other in others):
                return True
            until = now + FULL_SECONDS
        slots = max(slots, sum(len(other.ready) for other in others))
        self._full[pool] = until, slots
        # A lease that waits for the end of a cooldown takes no slot.
        taken = sum(other.size if other.denial is None else len(other.ready) for other in others)
        return taken + len(self._unsent) < slots

    def has_other_proxy(self, leases: LeaseSet) -> bool:
        """Whether another site has a proxy that this one has not, or is about to get or to release one."""
        own = {member.exit.proxy_uid for member in leases.members}
        others = (other for other in self._sets.values() if other is not leases and _compete(leases, other))
        return any(other.waiters or {member.exit.proxy_uid for member in other.ready} - own for other in others)

    async def wait_for_release(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._released.wait()

    # --- Updates -------------------------------------------------------------------------------

    def _update_sets(self) -> None:
        self._update = None
        waiting = [leases for leases in self._sets.values() if leases.waiters]
        for leases in waiting:
            leases.update()
        if needy := [(leases, leases.is_blocked) for leases in waiting if leases.needs_slot]:
            self._release_idle(needy)

    def _release_idle(self, needy: list[tuple[LeaseSet, bool]]) -> None:
        """`needy` has the sets that need a slot, and whether they are blocked."""
        now = monotonic()
        for leases in self._sets.values():
            for member in [member for member in leases.members if not member.requests]:
                if now < member.history.keep_until or (leases.waiters and member.holding.is_changing):
                    continue
                rivals = [blocked for other, blocked in needy if other is not leases and _compete(other, leases)]
                if leases.waiters:
                    # Only retries wait, for another exit. They get their turn first.
                    limit = 2 * EXPLAIN_AFTER if any(rivals) else math.inf
                else:
                    limit = 0 if any(rivals) else WANTED_IDLE_SECONDS if rivals else IDLE_SECONDS
                if now >= member.last_used + limit:
                    leases.drop(member)

    async def _tick(self) -> None:
        while self._sets:
            await asyncio.sleep(TICK_SECONDS)
            for wanted, leases in list(self._sets.items()):
                leases.update()
                self._log_wait(leases)
                for waiter in leases.waiters:
                    if not waiter.future.done() and waiter.gives_up():
                        waiter.future.set_result(None)
                leases.waiters = deque(waiter for waiter in leases.waiters if not waiter.future.done())
                if leases.is_unused:
                    del self._sets[wanted]
            self._release_idle([])
            self.update_soon()

    def _log_wait(self, leases: LeaseSet) -> None:
        now = monotonic()
        is_due = now > max(self._logged_at + LOG_SECONDS, leases.last_progress + EXPLAIN_AFTER)
        if not is_due or not leases.is_blocked:
            return
        obstacle = self.obstacle(leases.wanted)
        if obstacle is None and now < leases.last_progress + 3 * EXPLAIN_AFTER:
            return
        self._logged_at = now
        reason = f"the lease API is not available: {obstacle}" if self.api.outage else obstacle
        count, target = len(leases.waiters), leases.wanted.target
        log.warning(
            "waiting for a proxy for %s (requests: %d): %s", target, count, reason or "no lease was granted yet"
        )


@atexit.register
def _close_all() -> None:
    """For programs that do not close their adapter, and for a spider that was interrupted twice."""
    managers = [manager for manager, process in list(_open.items()) if process == os.getpid()]
    for closing in [_background.submit(manager.close()) for manager in managers]:
        closing.result()


def _compete(needy: LeaseSet, other: LeaseSet) -> bool:
    """Whether a release by `other` may give `needy` a lease."""
    pools = {pool.rpartition("/")[2] for pool in (needy.wanted.pool, other.wanted.pool) if pool}
    return len(pools) < 2 or exceeds_quota(needy.denial)
