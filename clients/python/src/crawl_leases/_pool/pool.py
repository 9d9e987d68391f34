"""The pool has all leases of one crawler, and hands out tickets. A ticket is the right to send one request.

Requests wait in the queue of their site. In each update, every site plans which of them get a lease and whether it
needs more leases, and the pool carries out those plans. A timer starts an update at the next turn, which is the time at
which a lease's pace lets a request start. One lock guards all sites.

It runs in the background loop. But while no request waits and a site has no limit, the threads of the crawler acquire
and finish their tickets themselves, because each change of threads costs processor time.
"""

import asyncio
import atexit
import math
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import cache
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from .. import _background
from .._kube.api import Api
from .._lease.holding import wait_for_releases
from .._lease.wanted import Wanted
from .._workers import at_worker_exit
from ..errors import LeaseError
from .capacity import MAX_PACED, Capacity
from .feedback import Feedback
from .leasing import Leasing
from .obstacles import (
    EXPLAIN_AFTER,
    LimitingSetting,
    OnLimit,
    OnWait,
    denial_of,
    log_borrowers,
    log_limit,
    log_line,
    log_wait,
    may_wait_for_domain,
)
from .reports import Reports
from .retry_exits import Outlook, Tried
from .rotation import Policy, Rotation, warn_of_move
from .sharing import Domains, Lenders
from .site import Demand, Plan, Site, Use
from .slots import Slots
from .ticket import Ticket, ticket_for, use_of
from .waiters import Waiter

#: After an error, these are the seconds that the next request waits at most for a new password or another exit.
ERROR_PAUSE_SECONDS = 2.0
#: The interval at which all sites are checked.
TICK_SECONDS = 0.25
#: The interval at which the log hears of their waits.
LOG_SECONDS = 1.0
#: An update looks at each waiting site. With more than MANY_WAITING of them, the next update comes only after
#: BUSY_UPDATE_SECONDS, to save processor time.
MANY_WAITING = 32
BUSY_UPDATE_SECONDS = 0.025

#: The pools that were not closed, with the ID of their process.
_open: "WeakKeyDictionary[Pool, int]" = WeakKeyDictionary()
#: The pools whose releases are under way. The process waits for them, even if a signal interrupts its exit.
_closing: "set[Pool]" = set()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_closing.clear)


class Pool:
    def __init__(
        self,
        api: Api,
        max_leases: int,
        requests_per_lease: int | None,
        library_limit: Callable[[Wanted], int] = lambda _: MAX_PACED,
        rotation: Policy | None = None,
        on_wait: OnWait = lambda _host, _reason: None,
        on_limit: OnLimit = lambda _host, _limit: None,
        limiting_setting: LimitingSetting = lambda _host: "",
    ) -> None:
        """Without `requests_per_lease`, the sites choose it. `library_limit` says how many requests the HTTP library
        sends through one exit at a time; more would wait there, and miss their turns."""
        self._api = api
        self._max_leases = max_leases
        self._requests_per_lease = requests_per_lease
        self._library_limit = library_limit
        self._rotation = rotation
        self._warn_once = cache(warn_of_move)
        self._on_wait = on_wait
        self._on_limit = on_limit
        self._limiting_setting = limiting_setting
        self._lock = _background.lock()
        self._sites: dict[Wanted, Site] = {}
        self._slots = Slots(self._sites.values())
        self._domains = Domains()
        self._leasing = Leasing(api, self._slots, self._update_soon)
        self.reports = Reports(self._sites, self._leasing, self._slots)
        self.feedback = Feedback(self._lock)
        self._other_hosts = Lenders(self._leasing.by_domain.of, self._domains)
        #: The sites whose requests may wait. `_enqueue` adds one, and only `_update` removes it. Until then, the
        #: crawler's threads leave their tickets to the background loop, so that no request overtakes a waiting one.
        self._waiting: dict[Site, None] = {}
        self._ticker: asyncio.Task[Any] | None = None
        #: The next update. It is due at once, or at the next turn for which a request waits.
        self._next_update: asyncio.Handle | None = None
        #: See BUSY_UPDATE_SECONDS.
        self._no_update_before = -math.inf
        _open[self] = os.getpid()
        at_worker_exit(_close_all)

    # --- For any thread ------------------------------------------------------------------------

    def acquire(
        self,
        wanted: Wanted,
        tried: Tried | None,
        gives_up: Callable[[], bool],
        host: str | None = None,
        *,
        can_retry: bool = True,
        posts_login: bool = False,
    ) -> "Future[Ticket | None]":
        """Waits for a lease that has room and whose turn has come, or until `gives_up`.

        Either `finish` or `cancel` must follow. `host` is for a lease that serves several hosts.
        """
        waiter = Waiter(tried, gives_up, host, can_retry, posts_login)
        with self._lock:
            use = None
            may_skip_queue = tried is None and not (self._waiting or posts_login)
            if may_skip_queue and (site := self._sites.get(wanted)):
                use = site.serve_at_once(host)
        if use is None:
            _background.call(self._enqueue, wanted, waiter)
        else:
            waiter.future.set_result(ticket_for(use))
        return waiter.future

    def note_login(self, wanted: Wanted) -> None:
        """The next request has a cookie or an Authorization header. Call it before `acquire`."""
        with self._lock:
            if site := self._sites.get(wanted):
                site.spread.login.note_sending()

    def cancel(self, acquiring: "Future[Ticket | None]") -> None:
        """Withdraws a call of `acquire`. If its ticket has just come, that is finished."""

        def give_back(_: object) -> None:
            if acquiring.exception() is None and (ticket := acquiring.result()):
                self.finish(ticket)

        if not acquiring.cancel():
            acquiring.add_done_callback(give_back)

    def finish(self, ticket: Ticket, result: str | None = None, *, ends_retries: bool = False) -> None:
        """The request has ended. `result` is "OK" or "Error" if it is known whether the proxy has worked.

        `ends_retries` says that its page needs no further attempt, so that the extra leases of retries may go.
        """
        use = use_of(ticket)
        if result == "OK" and not ends_retries:
            with self._lock:
                if not self._waiting and use.member.is_unthrottled_and_healthy:
                    use.member.end_request()
                    use.member.free_place()
                    self.reports.count_success_later(use)
                    return
        _background.call(self._finish, use, result, ends_retries)

    def release(self, ticket: Ticket) -> None:
        """Releases the lease of a ticket that is about to be finished, unless other requests or downloads use it."""
        _background.call(self._release, use_of(ticket))

    def wait_turn(self, ticket: Ticket, gives_up: Callable[[], bool] = lambda: False) -> "Future[bool]":
        """Waits until the lease of a ticket may start a request that tests it. The result is False if it pauses
        instead.
        """
        return _background.submit(_wait_turn(use_of(ticket), gives_up))

    def is_draining(self, ticket: Ticket) -> "Future[bool]":
        return _background.submit(use_of(ticket).member.holding.is_draining())

    def has_lost_exit(self, ticket: Ticket) -> "Future[bool]":
        return _background.submit(use_of(ticket).member.holding.has_lost(ticket.exit))

    def close(self) -> "_background.Future[None]":
        """Releases all leases. A second call only waits for the releases of the first."""
        _closing.add(self)
        return _background.submit(self._close())

    @property
    def is_closed(self) -> bool:
        return self not in _open

    def obstacle(self, wanted: Wanted) -> LeaseError | None:
        """Why there are no more leases, if that is known."""
        site = self._sites.get(wanted)
        return self._api.outage or (denial_of(site, self._slots) if site else None)

    def awaits_server(self, wanted: Wanted) -> bool:
        """Whether the site has asked for a lease, and the server has not answered yet."""
        site = self._sites.get(wanted)
        incoming = site.supply.incoming if site else None
        return incoming is not None and not incoming.is_pending

    def is_in_moving_line(self, wanted: Wanted) -> bool:
        """Whether the site only waits until the crawler's many other sites have had their slots."""
        site = self._sites.get(wanted)
        return site is not None and self._slots.is_in_moving_line(site)

    def has_worked_since(self, ticket: Ticket, time: float) -> bool:
        """Whether a request to any host has begun on the proxy of this ticket since then, and has worked."""
        return self._slots.proxy_worked_from(ticket.exit.proxy_uid) > time

    def is_held_back(self, wanted: Wanted) -> bool:
        """Whether requests wait for the pace or for the next turn of their crawl, and not for a proxy."""
        site = self._sites.get(wanted)
        return site is not None and (site.is_held_back or site.has_given_way)

    # --- What those methods do in the background loop ------------------------------------------

    def _enqueue(self, wanted: Wanted, waiter: Waiter) -> None:
        if self.is_closed:
            waiter.fail(LeaseError("the leases were released"))
            return
        if (site := self._sites.get(wanted)) is None:
            site = self._sites[wanted] = self._new_site(wanted)
        self._waiting[site] = None
        if waiter.posts_login:
            site.spread.login.note_post_with_login()
        site.queue.add(waiter)
        if self._ticker is None or self._ticker.done():
            self._ticker = _background.keep_running(self._tick())
        self._update_soon()

    def _new_site(self, wanted: Wanted) -> Site:
        if wanted.session:
            # The requests of an account use one exit, and by default one after the other.
            return Site(wanted, Capacity(1, self._requests_per_lease or 1, is_fixed=True))
        most = self._requests_per_lease or min(self._library_limit(wanted), MAX_PACED)
        capacity = Capacity(self._max_leases, most, is_fixed=self._requests_per_lease is not None)
        if self._rotation is None:
            return Site(wanted, capacity)
        return Site(wanted, capacity, Rotation(self._rotation, self._max_leases, self._update_soon, self._warn_once))

    def _finish(self, use: Use, result: str | None, ends_retries: bool) -> None:
        """Counts the request, and frees its place on the lease. After an error, that waits for the server's answer."""

        def free_place(_: object = None) -> None:
            with self._lock:
                use.member.free_place()
                if ends_retries:
                    self._leasing.release(use.site.remove_leases_of_retries())
            self._update_soon()

        self.reports.flush()
        with self._lock:
            use.member.end_request()
        reporting = self.reports.count_result(use, result, monotonic())
        if reporting is not None and result == "Error":
            waiting = _background.keep_running(asyncio.wait([reporting], timeout=ERROR_PAUSE_SECONDS))
            waiting.add_done_callback(free_place)
        else:
            free_place()

    def _release(self, use: Use) -> None:
        with self._lock:
            is_only_use = use.member.requests == 1 and not use.member.is_downloading
            if is_only_use and use.member in use.site.supply.members and not self._api.outage:
                self.reports.flush()
                self._leasing.release(use.site.supply.remove([use.member]))

    async def _close(self) -> None:
        _open.pop(self, None)
        with self._lock:
            self.reports.flush()
            while self._sites:
                _, site = self._sites.popitem()
                self._leasing.close(site)
        self._cancel_update()
        await wait_for_releases(self._api, self._leasing.unconfirmed | self.reports.unconfirmed)
        _closing.discard(self)

    # --- Updates -------------------------------------------------------------------------------

    def _update_soon(self) -> None:
        """Schedules an update for the earliest time that is allowed, unless one is due by then anyway."""
        scheduled = self._next_update
        if scheduled is not None:
            is_too_late = isinstance(scheduled, asyncio.TimerHandle) and scheduled.when() > self._no_update_before
            if not is_too_late:
                return
            self._cancel_update()
        if monotonic() < self._no_update_before:
            self._next_update = asyncio.get_running_loop().call_at(self._no_update_before, self._update)
        else:
            self._next_update = asyncio.get_running_loop().call_soon(self._update)

    def _cancel_update(self) -> None:
        if self._next_update is not None:
            self._next_update.cancel()
            self._next_update = None

    def _update(self) -> None:
        """Serves the sites whose requests wait."""
        self._cancel_update()
        with self._lock:
            self.reports.flush()
            waiting = [site for site in self._waiting if site.queue.waiters]
            if len(waiting) > MANY_WAITING:
                self._no_update_before = monotonic() + BUSY_UPDATE_SECONDS
            wake_at = self._update_sites(waiting)
            if needy := [site for site in waiting if site.needs_slot]:
                self._release_idle(needy)
            self._waiting = {site: None for site in waiting if site.queue.waiters}
        if self._next_update is None and wake_at < math.inf:
            self._next_update = asyncio.get_running_loop().call_at(wake_at, self._update)

    async def _tick(self) -> None:
        """Checks all sites every TICK_SECONDS: releases idle leases, logs waits, and ends those that have given up."""
        logged_at = -math.inf
        while self._sites:
            await asyncio.sleep(TICK_SECONDS)
            with self._lock:
                self.reports.flush()
                sites = list(self._sites.values())
                self._update_sites(sites)
                for site in sites:
                    if site.is_unused:
                        del self._sites[site.wanted]
                        self._leasing.by_domain.remove(site)
                self._release_idle(needy=[])
            self._slots.forget_old_records()
            if monotonic() > logged_at + LOG_SECONDS:
                logged_at = monotonic()
                self._tell_log(logged_at)
            for site in self._sites.values():
                site.queue.dismiss_impatient()
            self._update_soon()

    def _tell_log(self, now: float) -> None:
        """Tells the log why sites wait. Those that only wait for the crawler's other sites are reported together."""
        line = []
        borrowers = {}
        for site in self._sites.values():
            if site.wanted.is_for_test:
                continue  # No page waits for the exits of a comparison.
            if may_wait_for_domain(site, now) and (domain := self._other_hosts.domain_of(site)):
                borrowers[site] = domain
            elif self._slots.is_in_moving_line(site):
                line.append(site)
            else:
                log_wait(site, self._slots, self._api.outage, now, self._on_wait)
                log_limit(site, self._on_limit, self._limiting_setting)
        log_line(line, self._slots, len(self._leasing.unconfirmed), self._on_limit)
        log_borrowers(borrowers, self._on_limit)

    def _update_sites(self, sites: list[Site]) -> float:
        """Serves their requests, and gets leases for those that need more. Returns when the next update is due."""
        wanting = []
        wake_at = math.inf
        for site in sites:
            if site.only_needs_lease:
                wanting.append(site)  # A broad crawl has hundreds of these, so they skip their plans.
                continue
            plan = site.plan(self._forecast)
            self._carry_out(site, plan)
            wake_at = min(wake_at, plan.wake_at)
            if plan.demand is Demand.ANOTHER_LEASE:
                wanting.append(site)
        self._get_leases(wanting)
        return wake_at

    def _get_leases(self, wanting: list[Site]) -> None:
        """Gets each site another lease: one that this process has already, or else a new one if there is a slot."""
        longest_wait_first = sorted(wanting, key=lambda site: site.queue.last_progress)
        for site in longest_wait_first:
            if self._try_to_borrow(site) or self._try_to_share(site):
                wanting.remove(site)
        for site in self._slots.admit(wanting, len(self._leasing.unconfirmed), self._other_hosts):
            self._leasing.create(site)

    def _carry_out(self, site: Site, plan: Plan) -> None:
        """Hands out the tickets of a plan, and releases its leases. `_get_leases` sees to new ones."""
        self._leasing.release(plan.unneeded)
        for waiter, use in plan.served:
            waiter.future.set_result(ticket_for(use))
        self._leasing.release_shares(site, plan.over_total)
        if plan.demand is Demand.NONE:
            self._leasing.cancel_create(site)
        if site.supply.is_pending and self._needs_explanation(site):
            self._leasing.explain(site)

    def _try_to_borrow(self, site: Site) -> bool:
        """Lets the site use a lease of another host of its domain. Returns whether there was one."""
        self._domains.learn(site)
        held = self._other_hosts.find_loan(site)
        if held is None:
            return False
        self._leasing.join(site, held)
        if not held.is_kept:
            # The lender leaves only after the join, because the last user to leave a lease deletes it.
            self._leasing.release(held.site.supply.remove([held.member]))
        return True

    def _try_to_share(self, site: Site) -> bool:
        """Lets a site that the server has denied use a lease of another adapter. Returns whether there was one."""
        is_denied = (site.supply.is_pending or site.supply.awaits_release) and not site.supply.ready
        if not is_denied:
            return False
        held = Lenders(self._sites_of_other_pools_for, self._domains).find_share(site)
        if held is None:
            return False
        self._leasing.join(site, held)
        return True

    def _other_pools(self) -> Iterator["Pool"]:
        """Yields the other pools that have the same process and identity."""
        for reference in _open.keyrefs():
            if (pool := reference()) and pool is not self and pool._api is self._api:
                yield pool

    def _sites_of_other_pools(self) -> Iterator[Site]:
        for pool in self._other_pools():
            yield from pool._sites.values()

    def _sites_of_other_pools_for(self, domain: str) -> Iterator[Site]:
        for pool in self._other_pools():
            yield from pool._leasing.by_domain.of(domain)

    def _forecast(self, site: Site, tried: Tried) -> Outlook:
        return self._slots.forecast(site, tried, is_api_down=self._api.outage is not None)

    def _needs_explanation(self, site: Site) -> bool:
        """Whether to ask the server why the site's lease is still pending."""
        if monotonic() > site.queue.last_progress + EXPLAIN_AFTER or site.retries_without_exit:
            return True
        # The lease of a login is released only for a site that is known to need its slot, so such a site asks at once.
        return not site.supply.members and self._slots.has_kept_lease

    def _release_idle(self, needy: list[Site]) -> None:
        if self._api.outage:
            return  # No site could get the slot, and the lease's own site could not get it back.
        for site, member in self._slots.find_idle(needy, self._other_hosts, self._sites_of_other_pools()):
            self._leasing.release(site.supply.remove([member]))


async def _wait_turn(use: Use, gives_up: Callable[[], bool]) -> bool:
    if use.pacer is None:
        return True
    waiting = asyncio.ensure_future(use.pacer.wait_turn(use.host, is_control=True))
    try:
        while True:
            done, _ = await asyncio.wait([waiting], timeout=TICK_SECONDS)
            if done:
                return waiting.result()
            if gives_up():
                return False
    finally:
        waiting.cancel()


@atexit.register
def _close_all() -> None:
    """Closes the pools of programs that do not close their adapter, and of a spider that was interrupted twice."""
    pools = {pool for pool, process in list(_open.items()) if process == os.getpid()} | _closing
    for closing in [pool.close() for pool in pools]:
        _background.wait_at_exit(closing)
