"""One lease, from its create to its release. Everything here runs in the background loop.

    Unheld -> Changing <-> Bound          release() leads from every state to Unheld
                 ^ v
                 Lost

A state has at most one task, which ends when the state does. Reports and deletes outlast their state, and are
repeated during an outage.

A turn is the time at which the pace lets a request start. An offer is a report that lets the server exchange the
lease's exit, or give it to a crawler that waits; that exchange is called rotation. In the methods of `Holding`,
`used` is the exit that a request went through, which the lease may have left by now.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from .. import _background
from .._kube.api import HTTP_STATUS, PATIENCE, Api, Lease, as_lease_error, is_denial, is_outage
from ..errors import ApiError, ApiUnreachable, LeaseError, NoProxyAvailable
from . import single_requests
from .create import Create
from .exit import Exit
from .move_warnings import MoveWarnings
from .outbox import Outbox
from .pace import Pace, Refusal
from .pacer import Pacer
from .sender import AT_ONCE, COUNTS_SECONDS, ONLY_COUNTS, ROUTINE, SOON, Message, MessageAnswer, Sender, Spec
from .wanted import Wanted

log = logging.getLogger("crawl_leases")

#: A lease is renewed after this part of its time.
RENEW_AFTER = 1 / 3
#: A renewal may leave early with another batch, by at most this fraction of the time between two renewals.
EARLY_RENEWAL = 0.2
#: A renewal is sent on its own once it is late by this fraction of the time that the lease has left, or by
#: LATE_RENEWAL_SECONDS if that is less.
LATE_RENEWAL = 0.25
LATE_RENEWAL_SECONDS = 12.0
#: Seconds between attempts after a failure that says nothing about the time.
RETRY_SECONDS = 5.0
#: The longest time between two attempts. An owner may raise a budget, or end a cooldown, before the announced time.
MAX_RETRY_SECONDS = 60.0
#: The seconds that a lease may wait for another exit, even if the caller does not want to wait for a free proxy.
MIN_REPLACE_SECONDS = 5
#: The errors in a row after which the lease gets another exit.
MAX_ERRORS = 3
#: Seconds that a caller waits for a release. It then continues in the background.
RELEASE_PATIENCE = 5.0
#: The further seconds for a server that is only slow. Both fit into the 30 seconds that a pod has to stop.
SLOW_RELEASE_PATIENCE = 15.0
#: The seconds after the end of a lease in which the server still accepts its reports.
REPORT_SECONDS = 600
#: The seconds after which a lease uses its exit again, if its offer has not left yet.
UNSENT_OFFER_SECONDS = 5.0
#: The seconds after which a lease uses its exit again, if its offer has left but has no answer.
OFFER_SECONDS = 20.0
#: The field of the counts for each result that is no refusal.
COUNTED_AS = {"OK": "ok", "Error": "errors"}


@dataclass(frozen=True)
class OfferAnswer:
    """What the server has answered to the offer of an exit."""

    outcome: str = "Kept"
    retry_after: float = 0.0
    free_exits: int = 0


@dataclass
class Unheld:
    """The lease has not been acquired yet, or was released."""

    failure: LeaseError


@dataclass
class Changing:
    """The lease is getting its first exit, or another one. The task of this state does that."""

    #: The exit that is being replaced.
    previous: Exit | None
    #: Whether the lease is in the server's queue.
    is_pending: bool = False


@dataclass
class Bound:
    """The lease has an exit. The task of this state renews it."""

    exit: Exit
    sender: Sender
    #: When the server ends the lease, unless it is renewed.
    expires: float
    #: None if the requests keep no pace, or if the server sets none.
    pacer: Pacer | None = None
    last_result: str = ""
    #: Errors since the last response.
    errors: int = 0
    #: Whether it has got the exit at a rotation, so that nobody waits for the news of its first page.
    has_rotated: bool = False


@dataclass
class Lost:
    """The lease has got no exit. The task of this state waits, and then tries to get another lease."""

    failure: LeaseError


LeaseState = Unheld | Changing | Bound | Lost


class Holding:
    """Keeps a lease, and gets another one if it ends early."""

    def __init__(
        self, api: Api, wanted: Wanted, on_change: Callable[[], None] = lambda: None, patience: float = PATIENCE
    ) -> None:
        self._api = api
        self._wanted = wanted
        #: The callbacks for a change of the lease, one for each site that uses it.
        self._listeners = [on_change]
        #: Seconds for which a change of the exit waits for the end of an outage.
        self._patience = max(patience, wanted.wait)
        self.state: LeaseState = Unheld(LeaseError("the lease is not held: use it in a `with` block"))
        self._task: asyncio.Task[Any] | None = None
        #: The name of the last lease that had a proxy.
        self._name = ""
        #: Whether that lease has announced a pace to a server that knows it.
        self._keeps_pace = False
        #: Whether that lease belongs to a crawl, and its server can rotate it.
        self.rotates = False
        #: The registrable domain of its target, once the server has accepted a create.
        self.domain: str | None = None
        #: Whether another host than its target has used it. From then on, each request names its host to the pacer.
        self.was_lent = False
        self.move_warnings = MoveWarnings(wanted.target)
        self._last_create: Create | None = None
        self._outbox = Outbox.of(api)
        #: The reports and deletes that a delete or a create waits for. A report comes with its sender.
        self._unsent: dict[asyncio.Future[Any], Sender | None] = {}
        #: The exit and the result of the last report, so that many threads report one ban once.
        self._last_replace_report: tuple[Exit, str] | None = None
        #: The senders of the exits that the lease has left, for as long as a request refers to the exit.
        self._senders: WeakKeyDictionary[Exit, Sender] = WeakKeyDictionary()

    async def acquire(self) -> None:
        """Creates the lease, and waits for its exit. If this fails or is cancelled, no lease is left."""
        self._change(self._create_lease)
        try:
            await self.next_exit()
        except BaseException:
            self.start_release()
            raise

    def start_release(self) -> asyncio.Task[Any] | None:
        """Returns a task that ends when the server has all reports, and has deleted the lease."""
        self._send_last_report()
        self._enter(Unheld(LeaseError("the lease was released")))
        self._delete_lease()
        if not self._unsent:
            return None
        return _background.keep_running(asyncio.wait(self._hurry()))

    async def release(self) -> None:
        releasing = self.start_release()
        if releasing:
            await wait_for_releases(self._api, {releasing})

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

    def _on_change(self) -> None:
        for listener in self._listeners:
            listener()

    @property
    def is_changing(self) -> bool:
        """Whether the lease is getting another exit. The server may have given the old one to others."""
        return isinstance(self.state, Changing)

    @property
    def is_pending(self) -> bool:
        return isinstance(self.state, Changing) and self.state.is_pending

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

    async def next_turn(self) -> Exit:
        """Like `next_exit`, but also waits until a request may start."""
        while True:
            await self.next_exit()
            if (pacer := self.pacer) is None or await pacer.wait_turn():
                return self.exit

    async def is_draining(self) -> bool:
        """Asks the server whether it has given up the proxy. A renewal does not show an unhealthy one."""
        try:
            lease = await self._api.get(self._name)
        except LeaseError:
            return False
        return lease.condition("Draining").get("status") == "True"

    def start_replace(self, used: Exit, report: Spec) -> Message | None:
        """Reports on `used`, and replaces it unless that has happened."""
        sender = self._sender_of(used)
        spec = dict(report)
        if spec.get("httpStatus", 200) not in HTTP_STATUS:
            del spec["httpStatus"]
        if used.has_full_counts:
            spec["inTraffic"] = True
        is_bound = self.has_exit(used)
        if is_bound:
            spec["then"] = "Replace"
        elif self._last_replace_report == (used, spec["result"]) and "retryAfterSeconds" not in spec:
            return None
        self._last_replace_report = (used, spec["result"])
        message = self._send(sender, spec, AT_ONCE, f"a report on {used.name}", logging.WARNING)
        if is_bound:
            self._change(lambda: self._follow_lease(used), previous=used)
        return message

    def start_report(self, used: Exit, report: Spec) -> Message:
        """Sends a report that counts as no request, and keeps the exit."""
        return self._send(self._sender_of(used), {**report, "inTraffic": True}, ROUTINE, "a report")

    async def replace(self, used: Exit, report: Mapping[str, Any]) -> Exit:
        reporting = self.start_replace(used, report)
        if reporting and not self.is_changing:
            await asyncio.wait([reporting], timeout=RELEASE_PATIENCE)
        return await self.next_exit()

    async def slow_down(self, used: Exit, started: float, status: int | None, retry_after: int | None) -> Exit:
        """The site has refused a request for its rate. Returns after the pause, or else with another exit."""
        if (pacer := self.pacer_of(used)) and pacer.can_pause:
            pacer.refuse(None, Refusal(started, monotonic(), status, retry_after))
            await pacer.wait_while_paused()
        elif not self._keeps_pace or not used.is_fixed:
            report = {"result": "RateLimited", "httpStatus": status, "retryAfterSeconds": retry_after}
            return await self.replace(used, {key: value for key, value in report.items() if value is not None})
        # An exit that the lease has left gets no report, which would start a cooldown instead of a pause.
        return await self.next_exit()

    async def offer_exit(self, used: Exit, request: Spec, *, dry_run: bool, gap: float = SOON) -> OfferAnswer | None:
        """Lets the server exchange the exit, or give it to a waiting lease. Returns None if it does not answer."""
        bound = self._bound_to(used)
        if not bound or (self._api.outage and not dry_run):
            return None
        # A dry run changes nothing, so only a real offer has to keep in step with the reports on the pace.
        pacer = None if dry_run else bound.pacer
        if pacer:
            await pacer.wait_for_report()
            if self.state is not bound or pacer.has_refusal:
                return None
        build_offer = partial(_offer_spec, request, bound.pacer)
        if pacer and pacer.has_last_report:
            message = pacer.send_with(build_offer, OFFER_SECONDS)
        else:
            patience = 0 if dry_run else OFFER_SECONDS
            message = bound.sender.send(Message(build_offer, gap, patience=patience, dry_run=dry_run))

        status = await self._wait_for_offer(message)
        if isinstance(status, LeaseError):
            log.debug("lease %s keeps its exit: %s", self._name, status)
            if pacer and message.attempts:
                pacer.doubt_share()
            self.check_lease(used)
            return None
        rotation = status.get("rotation")
        if rotation is None:
            self.lose(used)
            return None

        answer = OfferAnswer(rotation["outcome"], rotation["retryAfterMilliseconds"] / 1000, rotation["freeExits"])
        if dry_run or self.state is not bound:
            return answer
        if answer.outcome == "Exchanged":
            self._take_exchanged_exit(bound, rotation["lease"])
        elif answer.outcome == "GaveWay":
            log.debug("lease %s has left %s to another crawler", self._name, used.label)
            self._enter(Unheld(LeaseError("the lease has given way")))
        return answer

    async def _wait_for_offer(self, message: Message) -> MessageAnswer:
        """Returns the answer to an offer. If that takes too long, it withdraws the offer and returns an error."""
        await asyncio.wait([message], timeout=UNSENT_OFFER_SECONDS)
        if message.attempts:
            await asyncio.wait([message], timeout=OFFER_SECONDS - UNSENT_OFFER_SECONDS)
        message.cancel()  # This does nothing if it has its answer.
        return self._outage() if message.cancelled() else message.result()

    def _take_exchanged_exit(self, previous: Bound, status: Mapping[str, Any]) -> None:
        lease = Lease(self._name, "", "Bound", status, self._keeps_pace, rotates=True)
        following = self._adopt(lease, lease.status["proxyURL"])
        following.has_rotated = True
        if following.pacer and previous.pacer:
            following.pacer.keeper.take_over(previous.pacer.keeper)
            # The first success needs no report of its own if this process has had the exit before.
            following.last_result = "OK" if following.pacer.keeper.last_start > -math.inf else ""
        self._enter(following, self._keep_renewing(following))

    def add_counts(self, used: Exit, counts: Mapping[str, int]) -> Message | None:
        """Adds to the counts of `used`. If the lease has left that exit, returns the report that carries them."""
        sender = self._sender_of(used)
        sender.add(counts)
        if self.has_exit(used):
            return None
        return self._send_late_counts(sender)

    def add_reported(self, used: Exit, counts: Mapping[str, int]) -> None:
        """Counts the request for which the exit is about to be replaced. An older server counts the report."""
        if used.has_full_counts:
            self.add_counts(used, counts)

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

        has_too_many_errors = _update_error_streak(bound, result, host, has_backoff=has_backoff)
        previous_result = bound.last_result
        bound.last_result = result
        needs_report = has_too_many_errors or result != previous_result
        # An older server counts the report itself as a request.
        if used.has_full_counts or not needs_report:
            bound.sender.add({COUNTED_AS[result]: 1})

        # A session keeps its exit, unless a site bans it. It only reports, because its password may have changed.
        if has_too_many_errors and self._wanted.session is None:
            bound.last_result = ""
            return _background.keep_running(self._leave_after_errors(used))
        if needs_report:
            return self._report_result(bound, used, result, is_first=not previous_result)
        return None

    def _report_result(self, bound: Bound, used: Exit, result: str, *, is_first: bool) -> asyncio.Task[None]:
        """Tells the server that the exit works or fails. Returns the task that waits for the answer."""
        spec: dict[str, Any] = {"result": result}
        if used.has_full_counts:
            # Without `then`, the server would take a success for a report that only has counts.
            spec |= {"inTraffic": True, "then": "Keep"}
        can_wait = result == "OK" and is_first and bound.has_rotated
        due = monotonic() + COUNTS_SECONDS if can_wait else 0
        gap = ROUTINE if result == "OK" else SOON
        message = bound.sender.send(Message(spec, gap, due=due, patience=PATIENCE))
        return _background.keep_running(self._follow_result(bound, message))

    async def _follow_result(self, bound: Bound, message: Message) -> None:
        """Waits for the answer to the report on a result, and reacts if the exit or its password has changed."""
        try:
            if bound.sender.has_left(await message.status()):
                self.check_lease(bound.exit)
            elif message.spec["result"] == "Error" and self.state is bound:
                # The password may have changed.
                bound.exit = replace(bound.exit, url=await self._api.credentials(self._name))
        except LeaseError as error:
            log.debug("a result was not reported: %s", error)
            if not bound.exit.has_full_counts:
                bound.sender.add({COUNTED_AS[message.spec["result"]]: 1})
            self.check_lease(bound.exit)

    async def _leave_after_errors(self, used: Exit) -> None:
        try:
            # If the API server does not answer, it is better to keep the exit.
            await self._api.get(self._name)
        except LeaseError:
            self.check_lease(used)
        else:
            log.info("lease %s gets another exit after %d errors", self._name, MAX_ERRORS)
            self.start_replace(used, {"result": "Error"})

    def _sender_of(self, used: Exit) -> Sender:
        if bound := self._bound_to(used):
            return bound.sender
        return self._senders.get(used) or self._senders.setdefault(used, Sender(used, self._outbox.plan))

    def _bound_to(self, used: Exit) -> Bound | None:
        state = self.state
        return state if isinstance(state, Bound) and (state.exit is used or state.exit == used) else None

    def _enter(self, state: LeaseState, work: Coroutine[Any, Any, None] | None = None) -> None:
        """Ends the present state, and begins this one with `work` as its task."""
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        if pacer := self.pacer:
            pacer.stop()
        if isinstance(previous := self.state, Bound):
            self._senders[previous.exit] = previous.sender
            previous.sender.leave()
            self._send_late_counts(previous.sender)
        self.state = state
        self._task = _background.keep_running(work) if work else None
        self._on_change()

    # --- For the pacer -------------------------------------------------------------------------

    def pace_changed(self) -> None:
        self._on_change()

    def check_lease(self, used: Exit) -> None:
        """Renews soon, to find out whether the lease has ended or has another exit."""
        if bound := self._bound_to(used):
            bound.sender.renew_soon()

    def lose(self, used: Exit) -> None:
        """The server has taken this exit away, so the lease waits for its next one."""
        if self._bound_to(used):
            log.debug("the server has taken %s from lease %s", used.label, self._name)
            self._change(lambda: self._follow_lease(used))

    # --- Changing and Lost ---------------------------------------------------------------------

    def _change(self, get_exit: Callable[[], Coroutine[Any, Any, Bound]], previous: Exit | None = None) -> None:
        async def change() -> None:
            try:
                bound = await get_exit()
            except Exception as error:
                self._delete_lease()
                failure = as_lease_error(error)
                self._enter(Lost(failure), self._recover(failure))
            else:
                log.debug("lease %s has %r", self._name, bound.exit)
                self._enter(bound, self._keep_renewing(bound))

        self._enter(Changing(previous), change())

    async def _recover(self, failure: LeaseError) -> None:
        await asyncio.sleep(min(max(RETRY_SECONDS, getattr(failure, "retry_after", 0)), MAX_RETRY_SECONDS))
        log.warning("lease %s has no proxy, and tries again: %s", self._name, failure)
        self._change(self._create_lease)

    async def _create_lease(self) -> Bound:
        # The earlier lease may have the same name, or an exit whose ban the server does not know yet.
        self._delete_lease()
        await self._flush()
        self._last_create = Create(self._api, self._wanted, self._patience)
        created = await self._last_create.result()
        self.domain = created.status.get("target")
        lease = await self._wait_while_pending(created)
        if lease.phase != "Bound":
            raise await self._denial(lease)
        # Only the response to a create has the password.
        url = lease.status["proxyURL"] if lease is created else await self._api.credentials(lease.name)
        return self._adopt(lease, url)

    async def _follow_lease(self, used: Exit) -> Bound:
        """Waits until the lease has another proxy. Creates another lease if it has ended."""
        await self._flush()
        try:
            lease = await self._api.get(self._name)
            async with asyncio.timeout(max(self._wanted.wait, MIN_REPLACE_SECONDS)):
                lease = await self._wait_while_pending(lease)
            if lease.phase == "Bound" and Exit.of(lease, "") != used:
                return self._adopt(lease, await self._api.credentials(lease.name))
        except TimeoutError:
            self._delete_lease()
            await self._flush()
            raise await self._denial(lease) from None
        except ApiError as error:
            log.info("lease %s is replaced: %s", self._name, error)
        return await self._create_lease()

    async def _wait_while_pending(self, lease: Lease) -> Lease:
        state = self.state
        assert isinstance(state, Changing)
        state.is_pending = lease.phase == "Pending"
        self._on_change()
        deadline = monotonic() + self._patience
        try:
            while True:
                try:
                    return await self._api.wait_while_pending(lease)
                except LeaseError as error:
                    if not is_outage(error) or monotonic() > deadline:
                        raise
        finally:
            state.is_pending = False

    async def _denial(self, lease: Lease) -> NoProxyAvailable:
        message = lease.condition("Bound").get("message", f"lease {lease.name} is {lease.phase}")
        return await self._api.denial(self._wanted.spec()) or NoProxyAvailable(message, {}, retry_after=1)

    def _adopt(self, lease: Lease, url: str) -> Bound:
        """Takes over what the server has granted, and returns the state for it."""
        self._name = lease.name
        self.rotates = lease.rotates
        if moved := lease.condition("SessionMoved"):
            self.move_warnings.tell_of_move(moved["message"])
        exit = Exit.of(lease, url)
        bound = Bound(exit, Sender(exit, self._outbox.plan), monotonic() + self._wanted.ttl)
        self._keeps_pace = self._wanted.pace and lease.keeps_pace
        if self._keeps_pace:
            site = lease.status.get("target") or str(self._wanted.target)
            bound.pacer = Pacer(bound.sender, self, bound.exit, site, Pace.of(lease.status))
        return bound

    # --- Bound ---------------------------------------------------------------------------------

    async def _keep_renewing(self, bound: Bound) -> None:
        """Renews the lease for as long as it is in this state."""
        # A lease with a name may have been created earlier.
        pause = 0 if self._wanted.name else self._wanted.ttl * RENEW_AFTER
        while self.state is bound:
            try:
                await self._renew(bound, pause)
                pause = (bound.expires - monotonic()) * RENEW_AFTER
            except Exception as error:
                log.warning("lease %s was not renewed: %s", self._name, as_lease_error(error))
                pause = min(RETRY_SECONDS, (bound.expires - monotonic()) / 2)
                if pause < 0.5:
                    # Others may get the proxy now.
                    self._send_last_report()
                    self._change(self._create_lease)

    async def _renew(self, bound: Bound, pause: float) -> None:
        """Renews once after `pause` seconds, and follows the changes that the answer shows."""
        used = bound.exit
        due = monotonic() + pause
        message = Message(None, SOON, due=due, early=EARLY_RENEWAL * pause, patience=PATIENCE)
        late = min(max(LATE_RENEWAL * (bound.expires - due), SOON), LATE_RENEWAL_SECONDS)
        backup_renewal = _background.keep_running(
            single_requests.renew_if_late(self._api, self._name, message, due, late)
        )
        message.add_done_callback(lambda _: backup_renewal.cancel())
        try:
            async with asyncio.timeout_at(max(due + 1, bound.expires)):
                renewal = await bound.sender.send(message).status()
        except TimeoutError:
            raise self._outage() from None
        except ApiError as error:
            if error.reason == "LeasePending":
                self._change(lambda: self._follow_lease(used))
            elif error.status == 404 or error.reason in ("LeaseExpired", "LeaseRevoked"):
                log.info("lease %s has lost its proxy: %s", self._name, error)
                self._last_create = None
                self._change(self._create_lease)
            else:
                raise
        else:
            self._follow_renewal(bound, used, renewal)

    def _follow_renewal(self, bound: Bound, used: Exit, renewal: Mapping[str, Any]) -> None:
        """Takes over the new end of the lease, and reacts if the server has changed its exit or its pace."""
        pools = tuple(renewal.get("fallbackPools") or ())
        if pools != bound.exit.fallback_pools:
            bound.exit = replace(bound.exit, fallback_pools=pools)
        bound.expires = monotonic() + renewal["remainingSeconds"]
        if renewal.get("binding", used.binding) != used.binding:
            self._change(lambda: self._follow_lease(used))
        elif renewal.get("drainDeadline"):
            log.info("the server takes back the proxy of lease %s", self._name)
            self.start_replace(used, {"result": "OK"})
        elif bound.pacer is not None:
            bound.pacer.offer(Pace.of(renewal))

    # --- Reports and deletes -------------------------------------------------------------------

    def _send(
        self, sender: Sender, spec: Spec, gap: float, what: str, level: int = logging.DEBUG, *, is_last: bool = False
    ) -> Message:
        """Sends a report, and repeats it while it can have an effect. If it fails, the log calls it `what`."""

        def end(_: object) -> None:
            del self._unsent[message]
            if isinstance(error := message.result(), LeaseError):
                log.log(level, "the server did not get %s: %s", what, error)
                if is_denial(error) and spec != ONLY_COUNTS:
                    self._send_late_counts(sender, is_last=message.is_end)

        message = sender.send(Message(spec, gap, patience=self._wanted.ttl + REPORT_SECONDS, is_last=is_last))
        self._unsent[message] = sender
        message.add_done_callback(end)
        return message

    def _send_late_counts(self, sender: Sender, *, is_last: bool = False) -> Message | None:
        """Reports the counts that the server lacks, unless a report that is waiting will carry them anyway."""
        waiting_reports = [it for it in sender.waiting if it in self._unsent]
        # A report gets the newest counts whenever it leaves: for the first time, or again after a failure.
        will_be_carried = any(sender.failures or not it.attempts for it in waiting_reports)
        if will_be_carried or sender.totals == sender.confirmed:
            return None
        return self._send(sender, ONLY_COUNTS, SOON, "the last counts of an exit", is_last=is_last)

    def _send_last_report(self) -> None:
        if isinstance(bound := self.state, Bound):
            spec = bound.pacer.last_report() if bound.pacer else ONLY_COUNTS
            self._send(bound.sender, spec, AT_ONCE, "the last report of a lease", is_last=True)

    def _delete_lease(self) -> None:
        """Deletes the lease of the last create in the background, once the reports before it have arrived."""
        if (created := self._last_create) is None:
            return

        async def delete(earlier: list[asyncio.Future[Any]]) -> None:
            if earlier:
                await asyncio.wait(earlier)
            # If one of those reports was denied, its counts follow.
            late = [it for it in self._hurry() if isinstance(it, Message)]
            if late:
                await asyncio.wait(late)
            try:
                # A server that starts gives each lease its full time again, so no outage is too long for a delete.
                lease = await created.find_lease()
                if lease:
                    await self._api.delete(lease.name, math.inf)
            except Exception as error:
                log.warning("the server did not get the release of a lease: %s", as_lease_error(error))

        self._last_create = None
        deleting = _background.keep_running(delete(self._hurry()))
        self._unsent[deleting] = None
        deleting.add_done_callback(self._unsent.pop)

    def _hurry(self) -> list[asyncio.Future[Any]]:
        """Makes the waiting reports leave at once. Returns all reports and deletes that are not confirmed yet."""
        for message, sender in self._unsent.items():
            if sender and isinstance(message, Message):
                sender.hurry(message)
        return list(self._unsent)

    async def _flush(self) -> None:
        """Waits until the server has all reports and deletes. Raises an exception if an outage prevents that."""
        if self._unsent:
            _, unsent = await asyncio.wait(self._hurry(), timeout=self._patience)
            if unsent:
                raise self._outage()

    def _outage(self) -> LeaseError:
        return self._api.outage or ApiUnreachable("no response from the API server")


def _offer_spec(request: Spec, pacer: Pacer | None) -> Spec:
    """Returns the report that offers an exit, with the time since its last request. Call it as its batch leaves."""
    idle = min(monotonic() - pacer.keeper.last_start, REPORT_SECONDS) if pacer else 0
    return {"result": "OK", "rotation": {**request, "idleMilliseconds": int(1000 * idle)}}


def _update_error_streak(bound: Bound, result: str, host: str | None, *, has_backoff: bool) -> bool:
    """Counts the errors in a row. Returns whether they have reached MAX_ERRORS, and then starts again at 0."""
    # If the exit pauses because of its errors, the server decides when the lease gets another one.
    is_paused = bound.pacer is not None and bound.pacer.is_pausing(host)
    if result != "Error" or is_paused or has_backoff:
        bound.errors = 0
        return False
    bound.errors += 1
    if bound.errors < MAX_ERRORS:
        return False
    bound.errors = 0
    return True


async def wait_for_releases(api: Api, releases: set[asyncio.Future[Any]]) -> None:
    if releases:
        _, releases = await asyncio.wait(releases, timeout=RELEASE_PATIENCE)
    if releases and api.outage is None:
        _, releases = await asyncio.wait(releases, timeout=SLOW_RELEASE_PATIENCE)
    if releases:
        log.warning(
            "the API server has not confirmed all releases and reports. They are repeated while this process runs; "
            "otherwise the leases end after their TTL"
        )
