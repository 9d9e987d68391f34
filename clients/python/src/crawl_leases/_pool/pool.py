"""All leases of one crawler: moves slots between its sites, and says why requests wait.

It runs in the background loop. But while no request waits and a site has no limit, the threads of the crawler take
and return leases themselves, because each change of threads costs processor time.
"""

import asyncio
import atexit
import math
import os
from collections import deque
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import suppress
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from .. import _background
from .._kube.api import Api, exceeds_quota
from .._lease.holding import wait_for_releases
from .._lease.pace import Refusal
from .._lease.wanted import Source, Wanted
from ..errors import LeaseError, NoProxyAvailable
from .login import LoginSign
from .retry_exits import Tried
from .rotation import Policy
from .site import EXPLAIN_AFTER, MAX_PACED, LeaseSet, Use, Waiter

#: Leases without requests are released after so many seconds.
IDLE_SECONDS = 30.0
#: The same if another site would be faster with the slot. If it has no lease at all, it gets the slot at once.
WANTED_IDLE_SECONDS = 1.0
#: Seconds for which a crawl that sends a cookie keeps its idle lease, if the crawler has at most FEW_SITES sites.
LOGIN_IDLE_SECONDS, FEW_SITES = 300.0, 8
#: After an error, the next request waits at most so many seconds for a new password or another exit.
ERROR_PAUSE_SECONDS = 2.0
TICK_SECONDS = 0.25
#: For so many seconds, a pool that had no free slot is assumed to have none but those of this crawler.
FULL_SECONDS = 15.0
#: A site that has waited so many seconds for one of these slots joins the server's queue.
QUEUE_AFTER = 5.0
#: A site whose requests fail waits for up to so many seconds while other sites need a slot.
FAILING_QUEUE_AFTER = 60.0
#: The log hears of waiting requests at this interval. Without a reason, they must have waited for the longer time.
LOG_SECONDS, STALLED_SECONDS = 1.0, 30.0
#: The server does not know why a crawl keeps its exit, so this is added to its explanation.
KEPT_EXITS = (
    "Crawls take turns, but a session keeps its exit, and so does a crawl that may have logged in because it sends a "
    "cookie or an Authorization header. If those have not logged in, give them rotate=True (in Scrapy, "
    "CRAWL_LEASES_ROTATE)"
)

#: The managers that were not closed, with the ID of their process.
_open: "WeakKeyDictionary[LeaseManager, int]" = WeakKeyDictionary()


class LeaseManager:
    def __init__(
        self,
        api: Api,
        max_leases: int,
        requests_per_lease: int | None,
        library_limit: Callable[[Wanted], int] = lambda _: MAX_PACED,
        rotation: Policy | None = None,
        on_wait: Callable[[str, str | None], None] = lambda _host, _reason: None,
    ) -> None:
        """Without `requests_per_lease`, the sets choose it. `library_limit` says how many requests the HTTP library
        sends through one exit at a time; more would wait there, and miss their turns."""
        self.api = api
        self.working_pools: set[Source] = set()
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self._library_limit = library_limit
        self._rotation = rotation
        self._on_wait = on_wait
        self._sets: dict[Wanted, LeaseSet] = {}
        #: Releases and reports that the server has not confirmed yet.
        self._unsent: set[asyncio.Future[Any]] = set()
        #: The same for the reports that only count, and free no slot.
        self._counting: set[asyncio.Future[Any]] = set()
        #: By pool: until when it counts as full, and how many of its slots this crawler has had at a time.
        self._full: dict[Source, tuple[float, int]] = {}
        #: The pools in which the present update has found no slot, so that other waiting sites need not count again.
        self._without_slot: set[Source] = set()
        self._released = asyncio.Event()
        self._ticker: asyncio.Task[Any] | None = None
        self._update: asyncio.Handle | None = None
        self._logged_at = -math.inf
        #: It is held to change how many requests use a lease, and to act on that number.
        self._lock = _background.lock()
        self._has_waiters = False
        #: The successes that threads have put back themselves, with their end and their size.
        self._uncounted: deque[tuple[Use, float, int]] = deque()
        #: What threads have added with `count_soon`.
        self._added: deque[tuple[Use, Mapping[str, int]]] = deque()
        #: By pool and exit: when a response last came, if that is less than IDLE_SECONDS ago.
        self._worked_at: dict[tuple[Source, str], float] = {}
        _open[self] = os.getpid()

    async def wait_turn(self, use: Use, gives_up: Callable[[], bool] = lambda: False) -> bool:
        """Waits until a lease that is in use may start one more request. Returns False if its exit pauses instead."""
        if use.pacer is None:
            return True
        waiting = asyncio.ensure_future(use.pacer.wait_turn(use.host, is_control=True))
        try:
            while not (await asyncio.wait([waiting], timeout=TICK_SECONDS))[0]:
                if gives_up():
                    return False
            return waiting.result()
        finally:
            waiting.cancel()

    async def close(self) -> None:
        _open.pop(self, None)
        with self._lock:
            self._collect_counts()
            while self._sets:
                self._sets.popitem()[1].close()
        await wait_for_releases(self.api, self._unsent | self._counting)

    @property
    def is_closed(self) -> bool:
        return self not in _open

    def obstacle(self, wanted: Wanted) -> LeaseError | None:
        """Why there are no more leases, if that is known."""
        leases = self._sets.get(wanted)
        denial = leases.denial if leases else None
        if leases and leases.waits_for_others and isinstance(denial, NoProxyAvailable):
            denial = NoProxyAvailable(f"{str(denial).rstrip('.')}. {KEPT_EXITS}", denial.causes, denial.retry_after)
        return self.api.outage or denial

    def is_held_back(self, wanted: Wanted) -> bool:
        """Whether requests wait for the pace or for the next turn of their crawl, and not for a proxy."""
        leases = self._sets.get(wanted)
        return leases is not None and (leases.is_held_back or leases.has_given_way)

    # --- For the threads of the crawler --------------------------------------------------------

    def take_soon(
        self, wanted: Wanted, tried: Tried | None, gives_up: Callable[[], bool], host: str | None = None
    ) -> "Future[Use | None]":
        """Waits for a lease that has room and whose turn has come, or until `gives_up`.

        Unless the future is cancelled in time, `put_back_soon` must follow. `host` is for a lease that serves several.
        """
        waiter = Waiter(tried, gives_up, host)
        with self._lock:
            leases = None if tried or self._has_waiters else self._sets.get(wanted)
            use = leases.take_at_once(host) if leases else None
        if use is None:
            _background.call(self._enqueue, wanted, waiter)
        else:
            waiter.future.set_result(use)
        return waiter.future

    def put_back_soon(self, use: Use, result: str | None = None, *, ends_retries: bool = False, bytes: int = 0) -> None:
        """The request has ended. `result` says whether a response came through the proxy, if that is known."""
        with self._lock:
            if result == "OK" and not ends_retries and not self._has_waiters and use.member.is_plain:
                use.member.requests -= 1
                use.member.last_used = monotonic()
                self._uncounted.append((use, use.member.last_used, bytes))
                return
        _background.call(self._put_back, use, result, ends_retries, bytes)

    def count_soon(self, use: Use, **counts: int) -> None:
        """Adds bytes, or requests that `put_back_soon` does not count. The lease may have been put back long ago."""
        self._added.append((use, counts))
        if not self._sets:
            _background.call(self._collect_counts)

    def pause_soon(self, use: Use, refusal: Refusal) -> None:
        _background.call(self._pause, use, refusal)

    def replace_soon(self, use: Use, report: Mapping[str, Any]) -> None:
        """Reports on the exit, and gets another one."""
        _background.call(self._replace, use, report)

    def release_soon(self, use: Use) -> None:
        """Releases the lease of a request that is about to be put back, unless others use it."""

        def release() -> None:
            with self._lock:
                if use.member.requests == 1 and use.member in use.leases.members:
                    self._collect_counts()
                    use.leases.drop(use.member)

        _background.call(release)

    def report_soon(self, use: Use, report: Mapping[str, Any]) -> None:
        _background.call(lambda: self._finish_before_close(use.member.holding.start_report(use.exit, report)))

    def report_fallback_soon(self, wanted: Wanted, pool: str | None) -> None:
        """Replaces the exits of this pool whose last request has failed. The page's own exits may be gone by now."""

        def report(leases: LeaseSet) -> None:
            for member in leases.ready:
                if member.exit.pool == pool and member.history.has_failed:
                    self._replace(
                        Use(leases, member, member.exit, member.history), {"result": "OK", "fallbackWorked": True}
                    )

        if leases := self._sets.get(wanted):
            _background.call(report, leases)

    # --- Requests ------------------------------------------------------------------------------

    def _enqueue(self, wanted: Wanted, waiter: Waiter) -> None:
        if self.is_closed:
            if waiter.claim():
                waiter.future.set_exception(LeaseError("the leases were released"))
            return
        if (leases := self._sets.get(wanted)) is None:
            leases = self._sets[wanted] = self._new_set(wanted)
        self._has_waiters = True
        leases.waiters.insert(0 if waiter.tried else len(leases.waiters), waiter)
        if self._ticker is None or self._ticker.done():
            self._ticker = _background.keep_running(self._tick())
        self.update_soon()

    def _new_set(self, wanted: Wanted) -> LeaseSet:
        if wanted.session:
            # The requests of an account use one exit, and by default one after the other.
            return LeaseSet(self, wanted, 1, self._requests_per_lease or 1, is_fixed=True)
        most = self._requests_per_lease or min(self._library_limit(wanted), MAX_PACED)
        return LeaseSet(
            self, wanted, self._max_leases, most, is_fixed=self._requests_per_lease is not None, policy=self._rotation
        )

    def _put_back(self, use: Use, result: str | None, ends_retries: bool, size: int) -> None:
        def free_place(_: object = None) -> None:
            with self._lock:
                use.member.requests -= 1
                use.member.ended_requests -= 1
                use.member.last_used = monotonic()
                if ends_retries:
                    use.leases.drop_surplus()
            self.update_soon()

        self._collect_counts()
        use.member.ended_requests += 1
        reporting = self._count(use, result, monotonic(), size)
        if reporting is not None and result == "Error":
            waiting = _background.keep_running(asyncio.wait([reporting], timeout=ERROR_PAUSE_SECONDS))
            waiting.add_done_callback(free_place)
        else:
            free_place()

    def _collect_counts(self) -> None:
        while self._added:
            use, counts = self._added.popleft()
            self._finish_before_close(use.member.holding.add_counts(use.exit, counts))
        while self._uncounted:
            use, ended, size = self._uncounted.popleft()
            self._count(use, "OK", ended, size)

    def _count(self, use: Use, result: str | None, ended: float, size: int) -> asyncio.Future[Any] | None:
        if result == "OK":
            self._worked_at[use.leases.wanted.source, use.exit.name] = ended
            use.history.add_page(ended - use.started)
        holding, has_backoff = use.member.holding, use.pacer is not None
        reporting = holding.count(result, use.exit, use.started, ended, size, use.host, has_backoff=has_backoff)
        self._finish_before_close(reporting)
        return reporting

    def _finish_before_close(self, counting: asyncio.Future[Any] | None) -> None:
        if counting is not None:
            self._counting.add(counting)
            counting.add_done_callback(self._counting.discard)

    def _pause(self, use: Use, refusal: Refusal) -> None:
        self._collect_counts()
        if use.overlaps:
            use.history.overlap_refused_at = refusal.at
        if use.pacer is not None:
            use.pacer.refuse(use.host, refusal)

    def _replace(self, use: Use, report: Mapping[str, Any]) -> None:
        self._collect_counts()
        if reporting := use.member.holding.start_replace(use.exit, report):
            reporting.add_done_callback(lambda _: use.leases.expire_explanation())
            self.track(reporting)

    # --- For the sets --------------------------------------------------------------------------

    def update_now(self) -> None:
        if self._update is not None:
            self._update.cancel()
            self._update = None
        with self._lock:
            self._collect_counts()
            waiting = [leases for leases in self._sets.values() if leases.waiters]
            self._without_slot.clear()
            for leases in waiting:
                if leases.size or self.may_create(leases):
                    leases.update()
            if needy := [(leases, leases.is_blocked) for leases in waiting if leases.needs_slot]:
                self._release_idle(needy)
            self._has_waiters = any(leases.waiters for leases in waiting)

    def update_soon(self) -> None:
        if self._update is None:
            self._update = asyncio.get_running_loop().call_soon(self.update_now)

    def track(self, task: asyncio.Future[Any] | None) -> None:
        def confirm(task: asyncio.Future[Any]) -> None:
            self._unsent.discard(task)
            self._released.set()
            self._released.clear()
            self.update_soon()

        if task is not None:
            self._unsent.add(task)
            task.add_done_callback(confirm)

    def may_create(self, leases: LeaseSet) -> bool:
        """In a full pool, a new site first waits here for a release. The server's queue costs twice the requests."""
        now, pool = monotonic(), leases.wanted.source
        if leases.is_failing and now < leases.last_progress + FAILING_QUEUE_AFTER and self._has_working_rival(leases):
            return False
        if leases.members or now > leases.last_progress + QUEUE_AFTER:
            return True
        if pool in self._without_slot:
            return False
        others = [other for other in self._sets.values() if other.wanted.source == pool]
        until, slots = self._full.get(pool, (0.0, 1))
        if now > until:
            if not any(other.size and not other.members and other.needs_slot for other in others):
                return True
            until = now + FULL_SECONDS
        slots = max(slots, sum(len(other.ready) for other in others))
        self._full[pool] = until, slots
        # A lease that waits for the end of a cooldown takes no slot.
        taken = sum(other.size if other.denial is None else len(other.ready) for other in others)
        if taken + len(self._unsent) >= slots:
            self._without_slot.add(pool)
        return pool not in self._without_slot

    def _has_working_rival(self, leases: LeaseSet) -> bool:
        return any(not it.is_failing and it.needs_slot and _compete(it, leases) for it in self._sets.values())

    def has_other_proxy(self, leases: LeaseSet) -> bool:
        """Whether another site has a proxy that this one has not, or is about to get or to release one."""
        own = {member.exit.proxy_uid for member in leases.members}
        others = (other for other in self._sets.values() if other is not leases and _compete(leases, other))
        return any(other.waiters or {member.exit.proxy_uid for member in other.ready} - own for other in others)

    def keeps_exit(self) -> bool:
        """Whether a site has a lease that it releases only for a site that certainly needs the slot."""
        return self._has_few_sites and any(leases.kept for leases in self._sets.values())

    @property
    def _has_few_sites(self) -> bool:
        return len(self._sets) <= FEW_SITES

    def knows_working_exit(self, source: Source, besides: Collection[str]) -> bool:
        return any(its_source == source and exit not in besides for its_source, exit in self._worked_at)

    async def wait_for_release(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._released.wait()

    # --- Updates -------------------------------------------------------------------------------

    def _release_idle(self, needy: list[tuple[LeaseSet, bool]]) -> None:
        """`needy` has the sets that need a slot, and whether they are blocked."""
        now = monotonic()
        for leases in self._sets.values():
            for member in [member for member in leases.members if not (member.requests or member.is_held)]:
                is_in_the_way = leases.is_failing and member.turn > now and member is not leases.kept
                if is_in_the_way and self._has_working_rival(leases):
                    leases.drop(member)
                    continue
                if now < member.history.keep_until:
                    continue
                if leases.waiters and (member.holding.is_changing or member.history.is_leaving or member.turn > now):
                    continue
                has_login = self._has_few_sites and member is leases.kept
                rivals = [
                    blocked
                    for other, blocked in needy
                    if other is not leases
                    and (_compete(other, leases) or other.may_get(member.exit.pool))
                    and (other.has_no_slot or not has_login)
                ]
                if leases.waiters:
                    # Only retries wait, for another exit. They get their turn first.
                    limit = 2 * EXPLAIN_AFTER if any(rivals) else math.inf
                else:
                    usual = LOGIN_IDLE_SECONDS if has_login and leases.login.sign is LoginSign.SENT else IDLE_SECONDS
                    limit = 0 if any(rivals) else WANTED_IDLE_SECONDS if rivals else usual
                if now >= member.last_used + limit:
                    leases.drop(member)

    async def _tick(self) -> None:
        while self._sets:
            await asyncio.sleep(TICK_SECONDS)
            with self._lock:
                self._collect_counts()
                for wanted, leases in list(self._sets.items()):
                    leases.update()
                    if leases.is_unused:
                        del self._sets[wanted]
                self._release_idle([])
            self._worked_at = {key: at for key, at in self._worked_at.items() if monotonic() < at + IDLE_SECONDS}
            if monotonic() > self._logged_at + LOG_SECONDS:
                self._logged_at = monotonic()
                for leases in self._sets.values():
                    self._log_wait(leases, self._logged_at)
            for leases in self._sets.values():
                for waiter in leases.waiters:
                    if not waiter.future.done() and waiter.gives_up() and waiter.claim():
                        waiter.future.set_result(None)
                leases.waiters = deque(waiter for waiter in leases.waiters if not waiter.future.done())
            self.update_soon()

    def _log_wait(self, leases: LeaseSet, now: float) -> None:
        (host, started), reason = leases.last_start, self._explain_wait(leases, now - leases.last_progress)
        if leases.waiters:
            host, started = leases.waiters[0].host, leases.last_progress
        is_busy = leases.waiters or any(member.requests for member in leases.members)
        if reason or (is_busy and now > started + STALLED_SECONDS):
            self._on_wait(host or str(leases.wanted.target).strip("[]"), reason)

    def _explain_wait(self, leases: LeaseSet, seconds: float) -> str | None:
        """Returns why requests get no proxy. A wait for the pace has no such reason."""
        takes_turns = leases.has_given_way and seconds < STALLED_SECONDS
        if seconds <= EXPLAIN_AFTER or takes_turns or leases.is_held_back or not leases.is_blocked:
            return None
        if (obstacle := self.obstacle(leases.wanted)) is None:
            return "no lease was granted yet" if seconds >= 3 * EXPLAIN_AFTER else None
        return f"the lease API is not available: {obstacle}" if self.api.outage else str(obstacle)


@atexit.register
def _close_all() -> None:
    """For programs that do not close their adapter, and for a spider that was interrupted twice."""
    managers = [manager for manager, process in list(_open.items()) if process == os.getpid()]
    for closing in [_background.submit(manager.close()) for manager in managers]:
        _background.wait_at_exit(closing)


def _compete(needy: LeaseSet, other: LeaseSet) -> bool:
    """Whether a release by `other` may give `needy` a lease."""
    pools = {pool.rpartition("/")[2] for pool in (needy.wanted.pool, other.wanted.pool) if pool}
    labels = dict(needy.wanted.selector or ())
    labels_agree = all(labels.get(key, value) == value for key, value in other.wanted.selector or ())
    return (len(pools) < 2 and labels_agree) or exceeds_quota(needy.denial)
