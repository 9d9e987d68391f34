"""The state machine of one lease, from its create to its release. Everything here runs in the background loop.

    Unheld   -> Changing   acquire()
    Changing -> Bound      the server has granted an exit
    Changing -> Lost       it has not
    Lost     -> Changing   after a wait, to create another lease
    Bound    -> Changing   the exit was reported or taken away, or the lease has ended
    Bound    -> Bound      the server has exchanged an offered exit
    any      -> Unheld     release(), or an offered exit has gone to another crawler

Every transition goes through `_enter`. A state has at most one task, which ends when the state does.

`Holding` decides on the transitions, and sets the time limits. Its parts talk to the server: `ServerLease` creates and
renews the lease, `Results` counts its requests, `Offers` lets the server exchange its exit, and `Delivery` sees to the
reports and deletes that outlast their state.

`used` is the exit that a request went through, which the lease may have left by now.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from time import monotonic
from typing import Any

from .. import _background
from .._kube.api import PATIENCE, Api, Lease, as_lease_error, is_object_missing
from ..errors import ApiError, LeaseError
from .delivery import REPORT_SECONDS, Delivery, outage_of
from .downloads import Download
from .exit import Exit
from .offers import OfferAnswer, Offers
from .pace import Pace, Refusal
from .pacer import Pacer
from .results import COUNTED_AS, Results, verdict_spec
from .sender import SOON, Message, Sender, Spec
from .server_lease import ServerLease
from .states import Bound, Changing, LeaseState, Lost, Unheld
from .wanted import Wanted

log = logging.getLogger("crawl_leases")

#: A lease is renewed after this part of its time.
RENEW_AFTER = 1 / 3
#: The most seconds that a renewal waits for its batch before it is also sent on its own.
LATE_RENEWAL_SECONDS = 12.0
#: A failed renewal is repeated after half the time that the lease has left. Below these seconds, it is given up.
MIN_RENEWAL_PAUSE = 0.5
#: Seconds between attempts after a failure that says nothing about the time.
RETRY_SECONDS = 5.0
#: The longest time between two attempts. An owner may raise a budget, or end a cooldown, before the announced time.
MAX_RETRY_SECONDS = 60.0
#: The seconds that a lease may wait for another exit, even if the caller does not want to wait for a free proxy.
MIN_REPLACE_SECONDS = 5
#: Seconds that a caller waits for a release. It then continues in the background.
RELEASE_PATIENCE = 5.0
#: The further seconds for a server that is only slow. Both fit into the 30 seconds that a pod has to stop.
SLOW_RELEASE_PATIENCE = 15.0
#: The seconds after which a lease uses its exit again, if its offer has not left yet.
UNSENT_OFFER_SECONDS = 5.0
#: The seconds after which a lease uses its exit again, if its offer has left but has no answer.
OFFER_SECONDS = 20.0


class Holding:
    """Keeps a lease, and gets another one if it ends early."""

    def __init__(
        self, api: Api, wanted: Wanted, on_change: Callable[[], None] = lambda: None, patience: float = PATIENCE
    ) -> None:
        self._wanted = wanted
        #: The callbacks for a change of the lease, one for each site that uses it.
        self._listeners = [on_change]
        #: Whether another host than its target has used it. From then on, each request names its host to the pacer.
        self.was_lent = False
        self.state: LeaseState = Unheld(LeaseError("the lease is not held: use it in a `with` block"))
        #: The task of the present state.
        self._task: asyncio.Task[Any] | None = None
        self._delivery = Delivery(api, self, report_patience=wanted.ttl + REPORT_SECONDS)
        self._lease = ServerLease(api, wanted, self._delivery, patience=max(patience, wanted.wait))
        self._results = Results(self._lease)
        self._offers = Offers(self._lease, seconds_to_leave=UNSENT_OFFER_SECONDS, seconds_to_answer=OFFER_SECONDS)
        self.move_warnings = self._lease.move_warnings
        api.availability.listeners.add(self)

    # --- Acquire and release -------------------------------------------------------------------

    async def acquire(self) -> None:
        """Creates the lease, and waits for its exit. If this fails or is cancelled, no lease is left."""
        self._change_lease()
        try:
            await self.next_exit()
        except BaseException:
            self.start_release()
            raise

    def start_release(self) -> asyncio.Task[Any] | None:
        """Returns a task that ends when the server has all reports and has deleted the lease. None means it has."""
        # The last report needs the state that ends here, and a delete waits only for the reports before it.
        self._send_last_report()
        self._enter(Unheld(LeaseError("the lease was released")))
        self._lease.start_delete()
        if self._delivery.is_done:
            return None
        return _background.keep_running(asyncio.wait(self._delivery.hurry()))

    async def release(self) -> None:
        releasing = self.start_release()
        if releasing:
            await wait_for_releases(self._lease.api, {releasing})

    def _send_last_report(self) -> None:
        if isinstance(self.state, Bound):
            self._delivery.send_last_report(self.state)

    # --- The sites of this process that share the lease ----------------------------------------

    @property
    def users(self) -> int:
        return len(self._listeners)

    def join(self, on_change: Callable[[], None], target: str | None) -> None:
        """Lets another site of this process use the lease too."""
        self._listeners.append(on_change)
        if not self.is_for(target):
            self.was_lent = True

    def is_for(self, target: str | None) -> bool:
        return target == self._wanted.target

    def leave(self, on_change: Callable[[], None]) -> asyncio.Task[Any] | None:
        """Removes a user that has joined. If it is the last one, this returns the task of the release."""
        if self.users == 1:
            return self.start_release()
        self._listeners.remove(on_change)
        return None

    def notify_users(self) -> None:
        for listener in self._listeners:
            listener()

    def pace_changed(self) -> None:
        self.notify_users()

    # --- What the lease has now ----------------------------------------------------------------

    @property
    def rotates(self) -> bool:
        return self._lease.rotates

    @property
    def domain(self) -> str | None:
        return self._lease.domain

    @property
    def is_changing(self) -> bool:
        """Whether the lease is getting another exit. The server may have given the old one to others."""
        return isinstance(self.state, Changing)

    @property
    def is_pending(self) -> bool:
        return isinstance(self.state, Changing) and self.state.is_pending

    @property
    def is_cut_off(self) -> bool:
        """Whether the API is away, so that nothing could take the place of this lease or its exit."""
        return self._lease.api.outage is not None

    @property
    def pacer(self) -> Pacer | None:
        state = self.state
        return state.pacer if isinstance(state, Bound) else None

    def has_exit(self, used: Exit) -> bool:
        return self._bound_to(used) is not None

    def pacer_of(self, used: Exit) -> Pacer | None:
        bound = self._bound_to(used)
        return bound.pacer if bound else None

    @property
    def exit(self) -> Exit:
        """The present exit, or the one that is being replaced. Raises an exception while there is none."""
        match self.state:
            case Bound(exit=exit) | Changing(previous=Exit() as exit):
                return exit
            case Unheld(failure) | Lost(failure):
                raise failure
        raise LeaseError("the lease is getting another proxy: wait for it with `await proxy.ready()`")

    async def next_exit(self) -> Exit:
        """Like `exit`, but waits while the exit changes."""
        while self.is_changing and self._task is not None:
            await asyncio.wait([self._task])
        return self.exit

    async def next_turn(self, refused_at: float = math.inf) -> Exit:
        """Like `next_exit`, but also waits until the pace lets a request start. A retry has a time in `refused_at`."""
        while True:
            await self.next_exit()
            if (pacer := self.pacer) is None or await pacer.wait_turn(refused_at=refused_at):
                return self.exit

    async def is_draining(self) -> bool:
        return await self._lease.is_draining()

    def _bound_to(self, used: Exit) -> Bound | None:
        """Returns the state if the lease still has this exit."""
        state = self.state
        return state if isinstance(state, Bound) and (state.exit is used or state.exit == used) else None

    def _sender_of(self, used: Exit) -> Sender:
        if bound := self._bound_to(used):
            return bound.sender
        return self._delivery.sender_of_left_exit(used)

    # --- Counts and reports --------------------------------------------------------------------

    def count(
        self,
        result: str | None,
        used: Exit,
        started: float,
        ended: float,
        size: int,
        host: str | None = None,
        *,
        has_backoff: bool = False,
    ) -> asyncio.Future[Any] | None:
        """Counts a request. If its result differs from the last one, it returns the report on that.

        `result` is "OK" or "Error", or None to count only the `size` in bytes.
        With `has_backoff`, the caller decides what follows from errors.
        """
        bound = self._bound_to(used)
        if bound is None:
            late_counts = {"bytes": size}
            if result:
                late_counts[COUNTED_AS[result]] = 1
            return self.add_counts(used, late_counts)
        bound.sender.add({"bytes": size})
        if result is None:
            return None
        if result == "OK":
            self.move_warnings.note_success()
            if bound.pacer is not None:
                bound.pacer.succeed(host, started, ended)

        has_too_many_errors = bound.update_error_streak(result, host, has_backoff=has_backoff)
        return self._results.count(self, bound, used, result, has_too_many_errors=has_too_many_errors)

    def add_counts(self, used: Exit, counts: Mapping[str, int]) -> Message | None:
        """Adds to the counts of `used`. If the lease has left that exit, returns the report that carries them."""
        sender = self._sender_of(used)
        sender.add(counts)
        if self.has_exit(used):
            return None
        return self._delivery.send_late_counts(sender)

    def add_download(self, used: Exit, download: Download[Any]) -> None:
        """Notes a body that is still coming through `used`. Any thread may call this."""
        if bound := self._bound_to(used):
            bound.downloads.add(download)

    def start_report(self, used: Exit, report: Spec) -> Message:
        """Sends a report that counts as no request, and keeps the exit."""
        return self._delivery.send_routine(self._sender_of(used), {**report, "inTraffic": True})

    # --- Leaving an exit -----------------------------------------------------------------------

    def start_replace(self, used: Exit, report: Spec) -> Message | None:
        """Reports on `used`, and replaces it unless that has happened. Returns None if it has sent this before."""
        sender = self._sender_of(used)
        spec = verdict_spec(report)
        if not self.has_exit(used):
            if self._delivery.repeats_last_verdict(used, spec):
                return None
            return self._delivery.send_verdict(sender, used, spec)
        spec["then"] = "Replace"
        # The report comes first, so that it carries the exit's last counts, and the change waits for it.
        message = self._delivery.send_verdict(sender, used, spec)
        self._change_exit(used, previous=used)
        return message

    async def replace(self, used: Exit, report: Mapping[str, Any]) -> Exit:
        """Like `start_replace`, but waits for the next exit. A change waits for the report by itself."""
        reporting = self.start_replace(used, report)
        if reporting and not self.is_changing:
            await asyncio.wait([reporting], timeout=RELEASE_PATIENCE)
        return await self.next_exit()

    async def slow_down(
        self, used: Exit, started: float, status: int | None, retry_after: int | None, refused_at: float
    ) -> Exit:
        """The site has refused a request for its rate. Returns when its retry may start, or else with another exit.

        `refused_at` says when its page was first refused.
        """
        if (pacer := self.pacer_of(used)) and pacer.can_pause:
            pacer.refuse(None, Refusal(started, monotonic(), status, retry_after))
            await pacer.reserve_turn(refused_at)
        elif not self._lease.keeps_pace or not used.is_fixed:
            report = {"result": "RateLimited", "httpStatus": status, "retryAfterSeconds": retry_after}
            return await self.replace(used, {key: value for key, value in report.items() if value is not None})
        # An exit that the lease has left gets no report, which would start a cooldown instead of a pause.
        return await self.next_exit()

    def lose(self, used: Exit) -> None:
        """The server has taken this exit away, so the lease waits for its next one."""
        if self._bound_to(used):
            log.debug("the server has taken %s from lease %s", used.label, self._lease.name)
            self._change_exit(used)

    async def has_lost(self, used: Exit) -> bool:
        """Finds out whether the lease no longer has this exit. If that is news, it begins to get the next one."""
        if self.has_exit(used) and await self._lease.has_lost(used):
            self.lose(used)
        return not self.has_exit(used)

    async def offer_exit(self, used: Exit, request: Spec, *, dry_run: bool, gap: float = SOON) -> OfferAnswer | None:
        """Lets the server exchange the exit, or give it to a waiting lease.

        Returns None if the offer could not be made now, has got no answer, or the lease no longer has the exit.
        """
        bound = self._bound_to(used)
        if bound is None:
            return None
        rotation = await self._offers.make(self, bound, used, request, dry_run=dry_run, gap=gap)
        if rotation is None:
            return None
        answer = OfferAnswer(rotation["outcome"], rotation["retryAfterMilliseconds"] / 1000, rotation["freeExits"])
        if dry_run or self.state is not bound:
            return answer
        if answer.outcome == "Exchanged":
            self._take_exchanged_exit(bound, rotation["lease"])
        elif answer.outcome == "GaveWay":
            log.debug("lease %s has left %s to another crawler", self._lease.name, used.label)
            self._enter(Unheld(LeaseError("the lease has given way")))
        return answer

    def _take_exchanged_exit(self, previous: Bound, status: Mapping[str, Any]) -> None:
        lease = Lease(self._lease.name, "", "Bound", status, self._lease.keeps_pace, rotates=True)
        following = self._lease.adopt(self, lease, lease.status["proxyURL"])
        following.follow_exchange(previous)
        self._enter(following, self._keep_renewing(following))

    # --- Transitions, and the tasks of Changing and Lost ---------------------------------------

    def _enter(self, state: LeaseState, work: Coroutine[Any, Any, None] | None = None) -> None:
        """Ends the present state, and begins this one with `work` as its task.

        If the task of the present state calls this, it is not cancelled, and has to return by itself.
        """
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        if pacer := self.pacer:
            pacer.stop()
        if isinstance(self.state, Bound):
            # The pacer has withdrawn its planned report by now, and users hear of the change only when it is complete.
            self._delivery.leave_exit(self.state)
        self.state = state
        self._task = _background.keep_running(work) if work else None
        self.notify_users()

    def _change_lease(self) -> None:
        """Begins to create a lease, in place of the present one if there is one."""
        self._change(lambda: self._lease.create(self))

    def _change_exit(self, used: Exit, previous: Exit | None = None) -> None:
        """Begins to wait until the server has given the present lease another exit than `used`."""
        seconds = max(self._wanted.wait, MIN_REPLACE_SECONDS)
        self._change(lambda: self._lease.follow(self, used, seconds), previous)

    def _change(self, get_exit: Callable[[], Coroutine[Any, Any, Bound]], previous: Exit | None = None) -> None:
        """Enters Changing, and then Bound or Lost. Meanwhile, the property `exit` returns `previous`."""

        async def change() -> None:
            try:
                bound = await get_exit()
            except Exception as error:
                self._lease.start_delete()
                failure = as_lease_error(error)
                self._enter(Lost(failure), self._recover(failure))
            else:
                log.debug("lease %s has %r", self._lease.name, bound.exit)
                self._enter(bound, self._keep_renewing(bound))

        self._enter(Changing(previous), change())

    async def _recover(self, failure: LeaseError) -> None:
        await asyncio.sleep(min(max(RETRY_SECONDS, getattr(failure, "retry_after", 0)), MAX_RETRY_SECONDS))
        log.warning("lease %s has no proxy, and tries again: %s", self._lease.name, failure)
        self._change_lease()

    # --- The task of Bound ---------------------------------------------------------------------

    def check_lease(self, used: Exit) -> None:
        """Renews soon, to find out whether the lease has ended or has another exit."""
        if bound := self._bound_to(used):
            bound.sender.renew_soon()

    @property
    def is_in_outage(self) -> bool:
        """Whether the cluster says that the lease API is unavailable. A single 429 or timeout does not say that."""
        return self._lease.api.availability.error is not None

    def api_returned(self) -> None:
        """Renews soon, because the server may have lost or changed the lease during the outage."""
        if isinstance(self.state, Bound):
            self.state.sender.renew_soon()

    async def _keep_renewing(self, bound: Bound) -> None:
        """Renews the lease for as long as it is in this state."""
        # A lease with a name may have been created earlier.
        pause = 0 if self._wanted.name else self._wanted.ttl * RENEW_AFTER
        while self.state is bound:
            try:
                await self._renew(bound, pause)
                pause = (bound.term.end - monotonic()) * RENEW_AFTER
            except Exception as error:
                pause = min(RETRY_SECONDS, (bound.term.end - monotonic()) / 2)
                if pause < MIN_RENEWAL_PAUSE or not bound.term.outlasts_outage:
                    log.warning("lease %s was not renewed: %s", self._lease.name, as_lease_error(error))
                if pause < MIN_RENEWAL_PAUSE:
                    # Others may get the proxy now.
                    self._send_last_report()
                    self._change_lease()

    async def _renew(self, bound: Bound, pause: float) -> None:
        """Renews once after `pause` seconds, and follows the changes that the answer shows."""
        used = bound.exit
        try:
            renewal = await self._lease.renew(bound, pause, LATE_RENEWAL_SECONDS)
        except TimeoutError:
            raise outage_of(self._lease.api) from None
        except ApiError as error:
            if error.reason == "LeasePending":
                self._change_exit(used)
            elif is_object_missing(error) or error.reason in ("LeaseExpired", "LeaseRevoked"):
                log.info("lease %s has lost its proxy: %s", self._lease.name, error)
                self._lease.note_ended()
                self._change_lease()
            else:
                raise
        else:
            self._follow_renewal(bound, used, renewal)

    def _follow_renewal(self, bound: Bound, used: Exit, renewal: Mapping[str, Any]) -> None:
        """Reacts if the server has changed its exit or its pace."""
        pools = tuple(renewal.get("fallbackPools") or ())
        if pools != bound.exit.fallback_pools:
            bound.update_exit(replace(bound.exit, fallback_pools=pools))
        if renewal.get("binding", used.binding) != used.binding:
            self._change_exit(used)
        elif renewal.get("drainDeadline"):
            log.info("the server takes back the proxy of lease %s", self._lease.name)
            self.start_replace(used, {"result": "OK"})
        elif bound.pacer is not None:
            bound.pacer.offer(Pace.of(renewal))


async def wait_for_releases(api: Api, releases: set[asyncio.Future[Any]]) -> None:
    """Waits a limited time for these tasks of `start_release`, and warns if some are still running."""
    if releases:
        _, releases = await asyncio.wait(releases, timeout=RELEASE_PATIENCE)
    if releases and api.outage is None:
        _, releases = await asyncio.wait(releases, timeout=SLOW_RELEASE_PATIENCE)
    if releases:
        log.warning(
            "the API server has not confirmed all releases and reports. They are repeated while this process runs; "
            "otherwise the leases end after their TTL"
        )
