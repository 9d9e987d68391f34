"""One lease, from its create to its release. Everything here runs in the background loop.

    Unheld -> Changing <-> Bound          release() leads from every state to Unheld
                 ^ v
                 Lost

A state has at most one task, which ends when the state does. Reports and deletes outlast it, and an outage.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from time import monotonic
from typing import Any

from .. import _background
from .._kube.api import HTTP_STATUS, PATIENCE, Api, Lease, exceeds_quota, is_outage
from ..errors import ApiError, ApiUnreachable, LeaseError, NoProxyAvailable
from . import request_ids
from .exit import Exit
from .pace import Pace, Refusal
from .pacer import Pacer
from .wanted import Wanted

log = logging.getLogger("crawl_leases")

#: A lease is renewed after this part of its time.
RENEW_AFTER = 1 / 3
#: Seconds between attempts after a failure that says nothing about the time.
RETRY_SECONDS = 5.0
#: The longest time between two attempts. An owner may raise a budget, or end a cooldown, before the announced time.
MAX_RETRY_SECONDS = 60.0
#: A replacement takes a moment, even if the caller does not want to wait for a free proxy.
MIN_REPLACE_SECONDS = 5
#: After so many errors in a row, the lease gets another exit.
MAX_ERRORS = 3
#: Seconds that a caller waits for a release. It then continues in the background.
RELEASE_PATIENCE = 5.0
#: It waits so much longer for a server that is only slow. Both fit into the 30 seconds that a pod has to stop.
SLOW_RELEASE_PATIENCE = 15.0
#: The server accepts reports for so many seconds after the end of a lease.
REPORT_SECONDS = 600
#: If the offer of an exit gets no answer within so many seconds, requests go on through that exit.
OFFER_SECONDS = 5.0
#: The field of the counts for each result that is no refusal.
COUNTED_AS = {"OK": "ok", "Error": "errors"}


@dataclass(frozen=True)
class Answer:
    """What the server has answered to the offer of an exit."""

    outcome: str = "Kept"
    retry_after: float = 0.0
    free_exits: int = 0


@dataclass
class Unheld:
    failure: LeaseError


@dataclass
class Changing:
    """Its task gets an exit."""

    #: The exit that is being replaced.
    previous: Exit | None
    #: Whether the lease is in the server's queue.
    is_pending: bool = False


@dataclass
class Bound:
    """Its task renews the lease."""

    exit: Exit
    #: When the server ends the lease, unless it is renewed.
    expires: float
    #: None if the requests keep no pace, or if the server sets none.
    pacer: Pacer | None = None
    last_result: str = ""
    #: Errors since the last response.
    errors: int = 0
    #: Results that go with the next renewal.
    counts: Counter[str] = field(default_factory=Counter)
    #: It is held while a request carries the counts, so that an offer does not change the exit under a renewal.
    sending_counts: asyncio.Lock = field(default_factory=asyncio.Lock)
    renew_now: asyncio.Event = field(default_factory=asyncio.Event)

    def take_counts(self) -> Counter[str]:
        counts, self.counts = self.counts, Counter()
        return counts


@dataclass
class Lost:
    """Its task waits, and then tries to get another lease."""

    failure: LeaseError


State = Unheld | Changing | Bound | Lost


@dataclass
class Create:
    """The request for a lease that must be deleted in the end."""

    metadata: Mapping[str, Any]
    spec: Mapping[str, Any]
    task: asyncio.Task[Lease]
    #: Whether the lease is looked for if the request gets no answer.
    may_leave_lease: bool


class Holding:
    """Keeps a lease, and gets another one if it ends early."""

    def __init__(
        self, api: Api, wanted: Wanted, on_change: Callable[[], None] = lambda: None, patience: float = PATIENCE
    ) -> None:
        self._api = api
        self._wanted = wanted
        self._on_change = on_change
        #: Seconds for which a change of the exit waits for the end of an outage.
        self._patience = max(patience, wanted.wait)
        self.state: State = Unheld(LeaseError("the lease is not held: use it in a `with` block"))
        self._task: asyncio.Task[Any] | None = None
        #: The name of the last lease that had a proxy.
        self._name = ""
        #: Whether that lease has announced a pace to a server that knows it.
        self._keeps_pace = False
        #: Whether that lease belongs to a crawl, and its server can rotate it.
        self.rotates = False
        self._created: Create | None = None
        #: The last report or delete. Each waits for the one before it.
        self._outbox: asyncio.Task[Any] | None = None
        #: The exit and the result of the last report, so that many threads report one ban once.
        self._reported: tuple[Exit, str] | None = None
        #: The counts whose report waits in the outbox.
        self._unsent_counts: dict[Exit, Counter[str]] = {}

    async def acquire(self) -> None:
        """If it fails or is cancelled, no lease is left."""
        self._change(self._create_lease)
        try:
            await self.next_exit()
        except BaseException:
            self.start_release()
            raise

    def start_release(self) -> asyncio.Task[Any] | None:
        """Returns a task that ends when the server has all reports, and has deleted the lease."""
        if isinstance(bound := self.state, Bound):
            if (pacer := bound.pacer) and pacer.has_last_report:
                self._send("the last report on the pace", lambda _: pacer.send_last_report(), logging.DEBUG)
            self._send_counts(bound)
        self._delete_lease()
        self._enter(Unheld(LeaseError("the lease was released")))
        return self._outbox

    async def release(self) -> None:
        if releasing := self.start_release():
            await wait_for_releases(self._api, {releasing})

    @property
    def is_changing(self) -> bool:
        """Whether the lease is getting another exit. The server may have given the old one to others."""
        return isinstance(self.state, Changing)

    @property
    def is_pending(self) -> bool:
        return isinstance(self.state, Changing) and self.state.is_pending

    @property
    def pacer(self) -> Pacer | None:
        return state.pacer if isinstance(state := self.state, Bound) else None

    def has_exit(self, used: Exit) -> bool:
        return self._bound_to(used) is not None

    def pacer_of(self, used: Exit) -> Pacer | None:
        bound = self._bound_to(used)
        return bound.pacer if bound else None

    @property
    def exit(self) -> Exit:
        """Raises an exception while there is none."""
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

    def start_replace(self, used: Exit, report: Mapping[str, Any]) -> asyncio.Task[Any] | None:
        """Reports on `used`, and replaces it unless that has happened. Returns the task that sends the report."""
        name, spec = used.lease_name, {**report, "binding": used.binding}
        if spec.get("httpStatus", 200) not in HTTP_STATUS:
            del spec["httpStatus"]
        if used.has_full_counts:
            spec["inTraffic"] = True
        if bound := self._bound_to(used):
            if bound.counts["bytes"] or used.has_full_counts:
                self._send_counts(bound)
            spec["then"] = "Replace"
            self._change(lambda: self._follow_lease(used), previous=used)
        elif self._reported == (used, spec["result"]) and "retryAfterSeconds" not in spec:
            return None
        self._reported = (used, spec["result"])
        return self._send(f"a report on {used.name}", lambda patience: self._api.report(name, spec, patience))

    def start_report(self, used: Exit, report: Mapping[str, Any]) -> asyncio.Task[Any]:
        """Sends a report that counts as no request, and keeps the exit."""
        spec = {**report, "binding": used.binding, "inTraffic": True}
        return self._send("a report", lambda _: self._api.report(used.lease_name, spec, 0), logging.DEBUG)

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

    async def offer_exit(
        self, used: Exit, *, only_if_needed: bool, dry_run: bool, is_slow: bool = False, can_retry: bool = False
    ) -> Answer | None:
        """Lets the server exchange the exit, or give it to a waiting lease. Returns None if it does not answer."""
        if not (bound := self._bound_to(used)) or (self._api.outage and not dry_run):
            return None
        idle = monotonic() - bound.pacer.keeper.last_start if bound.pacer else 0
        request = {"onlyIfNeeded": only_if_needed, "idleMilliseconds": int(1000 * min(idle, REPORT_SECONDS))}
        request |= {"slow": is_slow, "canRetry": can_retry}
        counts: Counter[str] = Counter()
        try:
            async with asyncio.timeout(OFFER_SECONDS), bound.sending_counts:
                counts = counts if dry_run else bound.take_counts()
                spec = {"result": "OK", "binding": used.binding, "rotation": request | {"traffic": dict(counts)}}
                if bound.pacer and bound.pacer.has_last_report and not dry_run:
                    status = await bound.pacer.report_with(spec)
                else:
                    status = await self._api.report(self._name, spec, 0, dry_run=dry_run)
            fields = status["rotation"]
        except Exception as error:
            log.debug("lease %s keeps its exit: %s", self._name, _as_lease_error(error))
            self.add_counts(used, counts)
            # The lease may have ended, or may have another exit. A renewal finds out.
            bound.renew_now.set()
            return None
        answer = Answer(fields["outcome"], fields["retryAfterMilliseconds"] / 1000, fields["freeExits"])
        if answer.outcome == "Kept":
            self.add_counts(used, counts)
        if dry_run or self.state is not bound:
            return answer
        if answer.outcome == "Exchanged":
            lease = Lease(self._name, "", "Bound", fields["lease"], self._keeps_pace, rotates=True)
            following = self._adopt(lease, lease.status["proxyURL"])
            if following.pacer and bound.pacer:
                following.pacer.keeper.granted = bound.pacer.keeper.last_start
                # The first success needs no report of its own if this process has had the exit before.
                following.last_result = "OK" if following.pacer.keeper.last_start > -math.inf else ""
            self._enter(following, self._keep(following))
        elif answer.outcome == "GaveWay":
            log.debug("lease %s has left %s to another crawler", self._name, used.name)
            self._enter(Unheld(LeaseError("the lease has given way")))
        return answer

    def add_counts(self, used: Exit, counts: Mapping[str, int]) -> asyncio.Task[Any] | None:
        """Adds to the next renewal. If the lease has left the exit, a task reports the counts instead."""
        if not (bound := self._bound_to(used)):
            return self._report_counts(used, counts)
        for name, count in counts.items():
            if count and (name != "refusals" or used.has_full_counts):
                bound.counts[name] += count
        return None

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
    ) -> asyncio.Task[Any] | None:
        """Counts a request for the next renewal. If its result differs from the last one, a task reports it at once.

        With `has_backoff`, the caller decides what follows from errors.
        """
        if not (bound := self._bound_to(used)):
            return self._report_counts(used, {"bytes": size} | ({COUNTED_AS[result]: 1} if result else {}))
        if size:
            bound.counts["bytes"] += size
        if result is None:
            return None
        if result == "OK" and bound.pacer is not None:
            bound.pacer.succeed(host, started, ended)
        # If the exit pauses because of its errors, the server decides when the lease gets another one.
        is_paused = bound.pacer is not None and bound.pacer.is_pausing(host)
        bound.errors = bound.errors + 1 if result == "Error" and not (is_paused or has_backoff) else 0
        if bound.errors == MAX_ERRORS:
            bound.errors, bound.last_result = 0, ""
            # A session keeps its exit, unless a site bans it. But its password may have changed.
            if self._wanted.session is None:
                return _background.keep_running(self._report_result(bound, used, result, replaces=True))
        if result == bound.last_result:
            bound.counts[COUNTED_AS[result]] += 1
            return None
        bound.last_result = result
        return _background.keep_running(self._report_result(bound, used, result))

    async def _report_result(self, bound: Bound, used: Exit, result: str, *, replaces: bool = False) -> None:
        unreported = {COUNTED_AS[result]: 1}
        try:
            if replaces:
                # If the API server does not answer, it is better to keep the exit.
                await self._api.get(self._name)
                log.info("lease %s gets another exit after %d errors", self._name, MAX_ERRORS)
                self.add_reported(used, unreported)
                self.start_replace(used, {"result": result})
                return
            await self._api.report(self._name, {"result": result, "binding": used.binding})
            unreported = {}
            if result == "Error" and self.state is bound:
                # The password may have changed.
                bound.exit = replace(bound.exit, url=await self._api.credentials(self._name))
        except LeaseError as error:
            log.debug("a result was not reported: %s", error)
            self.add_counts(used, unreported)
            # The lease may have ended. A renewal finds out.
            bound.renew_now.set()

    def _bound_to(self, used: Exit) -> Bound | None:
        state = self.state
        return state if isinstance(state, Bound) and (state.exit is used or state.exit == used) else None

    def _enter(self, state: State, work: Coroutine[Any, Any, None] | None = None) -> None:
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        if pacer := self.pacer:
            pacer.stop()
        if isinstance(left := self.state, Bound):
            self._report_counts(left.exit, left.take_counts())
        self.state = state
        self._task = _background.keep_running(work) if work else None
        self._on_change()

    # --- For the pacer -------------------------------------------------------------------------

    def pace_changed(self) -> None:
        self._on_change()

    def check_lease(self, used: Exit) -> None:
        if bound := self._bound_to(used):
            bound.renew_now.set()

    def send_counts(self, used: Exit) -> None:
        """Without the successes that came before a refusal, the dashboard would show the exit as broken."""
        if (bound := self._bound_to(used)) and used.has_full_counts:
            self._send_counts(bound)
        elif bound and bound.counts["ok"]:
            bound.renew_now.set()

    def lose(self, used: Exit) -> None:
        if self._bound_to(used):
            log.info("lease %s gets another proxy", self._name)
            self._change(lambda: self._follow_lease(used))

    # --- Changing and Lost ---------------------------------------------------------------------

    def _change(self, get_exit: Callable[[], Coroutine[Any, Any, Bound]], previous: Exit | None = None) -> None:
        async def change() -> None:
            try:
                bound = await get_exit()
            except Exception as error:
                self._delete_lease()
                failure = _as_lease_error(error)
                self._enter(Lost(failure), self._recover(failure))
            else:
                log.debug("lease %s has %r", self._name, bound.exit)
                self._enter(bound, self._keep(bound))

        self._enter(Changing(previous), change())

    async def _recover(self, failure: LeaseError) -> None:
        await asyncio.sleep(min(max(RETRY_SECONDS, getattr(failure, "retry_after", 0)), MAX_RETRY_SECONDS))
        log.warning("lease %s has no proxy, and tries again: %s", self._name, failure)
        self._change(self._create_lease)

    async def _create_lease(self) -> Bound:
        # The earlier lease may have the same name, or an exit whose ban the server does not know yet.
        self._delete_lease()
        await self._flush()
        created = await self._send_create()
        lease = await self._wait_while_pending(created)
        if lease.phase != "Bound":
            raise await self._denial(lease)
        # Only the response to a create has the password.
        url = lease.status["proxyURL"] if lease is created else await self._api.credentials(lease.name)
        return self._adopt(lease, url)

    async def _send_create(self) -> Lease:
        """If this is cancelled, the request continues, so that its lease can be deleted."""
        api, wanted, spec = self._api, self._wanted, self._wanted.spec()
        if wanted.name:
            metadata = {"name": wanted.name}
        else:
            metadata = {"generateName": "crawler-"}
            spec["requestID"] = request_ids.take(api.namespace, wanted)
        task = _background.keep_running(api.create(metadata, spec, patience=self._patience))
        # A lease with a name may be that of another process. And a create that begins in an outage hardly reaches the
        # server, while the searches for such leases would add up.
        self._created = Create(metadata, spec, task, may_leave_lease=not wanted.name and api.outage is None)
        await asyncio.wait([task])
        if not wanted.name and (isinstance(task.exception(), NoProxyAvailable) or exceeds_quota(task.exception())):
            request_ids.put_back(spec["requestID"], api.namespace, wanted)
        created: Lease = task.result()
        return created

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
        self._name, self.rotates = lease.name, lease.rotates
        if moved := lease.condition("SessionMoved"):
            log.warning("SessionMoved: %s (%s)", moved["message"], self._wanted.target or "no site")
        bound = Bound(Exit.of(lease, url), monotonic() + self._wanted.ttl)
        self._keeps_pace = self._wanted.pace and lease.keeps_pace
        if self._keeps_pace:
            site = lease.status.get("target") or str(self._wanted.target)
            bound.pacer = Pacer(self._api, self, bound.exit, site, Pace.of(lease.status))
        return bound

    # --- Bound ---------------------------------------------------------------------------------

    async def _keep(self, bound: Bound) -> None:
        # A lease with a name may have been created earlier.
        pause = 0 if self._wanted.name else self._wanted.ttl * RENEW_AFTER
        while self.state is bound:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await bound.renew_now.wait()
            bound.renew_now.clear()
            try:
                await self._renew(bound.exit)
                pause = (bound.expires - monotonic()) * RENEW_AFTER
            except Exception as error:
                log.warning("lease %s was not renewed: %s", self._name, _as_lease_error(error))
                pause = min(RETRY_SECONDS, (bound.expires - monotonic()) / 2)
                if pause < 0.5:
                    # Others may get the proxy now.
                    self._change(self._create_lease)

    async def _renew(self, used: Exit) -> None:
        if not (bound := self._bound_to(used)):
            return
        try:
            async with asyncio.timeout(max(1, bound.expires - monotonic())), bound.sending_counts:
                renewal = await asyncio.shield(self._start_renewal(bound))
        except TimeoutError:
            raise self._outage() from None
        except ApiError as error:
            if error.reason == "LeasePending":
                self._change(lambda: self._follow_lease(used))
            elif error.status == 404 or error.reason in ("LeaseExpired", "LeaseRevoked"):
                log.info("lease %s has lost its proxy: %s", self._name, error)
                self._created = None
                self._change(self._create_lease)
            else:
                raise
            return
        if (pools := tuple(renewal.get("fallbackPools") or ())) != bound.exit.fallback_pools:
            bound.exit = replace(bound.exit, fallback_pools=pools)
        bound.expires = monotonic() + renewal["remainingSeconds"]
        if renewal.get("binding", used.binding) != used.binding:
            self._change(lambda: self._follow_lease(used))
        elif renewal.get("drainDeadline"):
            log.info("the server takes back the proxy of lease %s", self._name)
            self.start_replace(used, {"result": "OK"})
        elif bound.pacer is not None:
            bound.pacer.offer(Pace.of(renewal))

    def _start_renewal(self, bound: Bound) -> asyncio.Task[Any]:
        """The task outlasts the state, because only its answer shows whether the counts have arrived."""

        def keep_counts(task: asyncio.Task[Any]) -> None:
            if not task.cancelled() and task.exception():
                self.add_counts(bound.exit, counts)

        counts = bound.take_counts()
        renewing = _background.keep_running(self._api.renew(self._name, counts))
        renewing.add_done_callback(keep_counts)
        return renewing

    # --- Reports and deletes -------------------------------------------------------------------

    def _send(
        self, what: str, request: Callable[[float], Coroutine[Any, Any, Any]], level: int = logging.WARNING
    ) -> asyncio.Task[Any]:
        """Repeats a request for as long as it can have an effect. `request` gets that time in seconds."""

        async def send(earlier: asyncio.Task[Any] | None) -> None:
            if earlier is not None:
                await asyncio.wait([earlier])
            try:
                await request(self._wanted.ttl + REPORT_SECONDS)
            except Exception as error:
                log.log(level, "the server did not get %s: %s", what, _as_lease_error(error))

        self._outbox = _background.keep_running(send(self._outbox))
        return self._outbox

    def _send_counts(self, bound: Bound) -> None:
        name, counts = self._name, bound.take_counts()
        if bound.exit.has_full_counts:
            self._report_counts(bound.exit, counts)
        elif counts:
            self._send("the last counts", lambda _: self._api.renew(name, counts, 0), logging.DEBUG)

    def _report_counts(self, used: Exit, counts: Mapping[str, int]) -> asyncio.Task[Any] | None:
        """Unlike a renewal, a report names its exit, so the counts cannot go to the next one, or to another pool."""

        async def report(patience: float) -> None:
            spec = {"result": "OK", "inTraffic": True, "traffic": self._unsent_counts.pop(used)}
            await self._api.report(used.lease_name, spec | {"binding": used.binding}, patience)

        if not used.has_full_counts or not any(counts.values()):
            return None
        is_planned = used in self._unsent_counts
        self._unsent_counts.setdefault(used, Counter()).update(counts)
        return None if is_planned else self._send(f"the counts of {used.name}", report, logging.DEBUG)

    def _delete_lease(self) -> None:
        if (created := self._created) is None:
            return

        async def delete(_: float) -> None:
            # A server that starts gives each lease its full time again, so no outage is too long for a delete.
            if lease := await self._lease_of(created):
                await self._api.delete(lease.name, math.inf)

        self._created = None
        self._send("the release of a lease", delete)

    async def _lease_of(self, create: Create) -> Lease | None:
        """Returns the lease that a create has made, even if its answer was lost."""
        # In a long outage, abandoned creates would add up.
        await asyncio.wait([create.task], timeout=PATIENCE)
        if not create.task.cancel():
            if (error := create.task.exception()) is None:
                return create.task.result()
            if not is_outage(error):
                return None
        if create.may_leave_lease:
            # A dry run returns the lease that has the request ID. If there is none, the name in the answer is unused.
            with suppress(ApiError):
                return await self._api.create(create.metadata, create.spec, dry_run=True, patience=math.inf)
        return None

    async def _flush(self) -> None:
        if self._outbox is not None:
            _, unsent = await asyncio.wait([self._outbox], timeout=self._patience)
            if unsent:
                raise self._outage()

    def _outage(self) -> LeaseError:
        return self._api.outage or ApiUnreachable("no response from the API server")


async def wait_for_releases(api: Api, releases: set[asyncio.Task[Any]]) -> None:
    if releases:
        _, releases = await asyncio.wait(releases, timeout=RELEASE_PATIENCE)
    if releases and api.outage is None:
        _, releases = await asyncio.wait(releases, timeout=SLOW_RELEASE_PATIENCE)
    if releases:
        log.warning(
            "the API server has not confirmed all releases and reports. They are repeated while this process runs; "
            "otherwise the leases end after their TTL"
        )


def _as_lease_error(error: Exception) -> LeaseError:
    if isinstance(error, LeaseError):
        return error
    # Not its repr, which may have a whole response with a password.
    failure = LeaseError(f"unexpected {type(error).__name__} in a request to the API server: {error}")
    failure.__cause__ = error
    return failure
