"""The `ProxyLease` that a `Holding` has on the server: it is created, followed to another exit, renewed and deleted.

Everything here runs in the background loop. Nothing here makes a transition: a method that gets an exit returns a
`Bound`, which the `Holding` then enters.
"""

import asyncio
import logging
from collections.abc import Mapping
from time import monotonic
from typing import Any

from .. import _background
from .._kube.api import PATIENCE, Api, Lease, is_object_missing, is_outage
from ..errors import ApiError, LeaseError, NoProxyAvailable
from . import single_requests
from .create import Create
from .delivery import Delivery
from .exit import Exit
from .move_warnings import MoveWarnings
from .pace import Pace
from .pacer import Pacer
from .sender import SOON, Message
from .states import Bound, Changing, StateMachine
from .term import Term
from .wanted import Wanted

log = logging.getLogger("crawl_leases")

#: A renewal may leave early with another batch, by at most this fraction of the time between two renewals.
EARLY_RENEWAL = 0.2
#: A renewal is also sent outside a batch once it is late by this fraction of the time that the lease has left.
LATE_RENEWAL = 0.25
#: The seconds that a request waits to hear whether its lease still has its exit.
QUESTION_SECONDS = 10.0


class ServerLease:
    """Stands for one lease at a time. If that ends early, `create` puts another one in its place."""

    def __init__(self, api: Api, wanted: Wanted, delivery: Delivery, patience: float) -> None:
        """A change of the exit waits `patience` seconds for the end of an outage."""
        self.api = api
        self.wanted = wanted
        self._delivery = delivery
        self._patience = patience
        #: The name of the last lease that had a proxy.
        self.name = ""
        #: Whether that lease has announced that it keeps a pace.
        self.keeps_pace = False
        #: Whether that lease belongs to a crawl, so that the server can rotate it.
        self.rotates = False
        #: The registrable domain of its target, once the server has accepted a create.
        self.domain: str | None = None
        self.move_warnings = MoveWarnings(wanted.target)
        #: The create whose lease still has to be deleted.
        self._last_create: Create | None = None

    # --- Getting an exit, in the state Changing ------------------------------------------------

    async def create(self, holding: StateMachine) -> Bound:
        """Deletes the earlier lease, if any, creates another one, and waits for its exit."""
        # The earlier lease may have the same name, or an exit whose ban the server does not know yet.
        self.start_delete()
        await self._delivery.flush(self._patience)
        self._last_create = Create(self.api, self.wanted, self._patience)
        created = await self._last_create.result()
        self.domain = created.status.get("target")
        lease = await self._wait_while_pending(holding, created)
        if lease.phase != "Bound":
            raise await self._denial(lease)
        # Only the response to a create has the password.
        url = lease.status["proxyURL"] if lease is created else await self.api.credentials(lease.name)
        return self.adopt(holding, lease, url)

    async def follow(self, holding: StateMachine, used: Exit, seconds: float) -> Bound:
        """Waits up to `seconds` until the server has given the lease another exit than `used`.

        Creates another lease if this one has ended, or still has that exit.
        """
        # The server replaces the exit when it gets the report that asks for that.
        await self._delivery.flush(self._patience)
        try:
            lease = await self.api.get(self.name)
            async with asyncio.timeout(seconds):
                lease = await self._wait_while_pending(holding, lease)
            # Exits are compared without their URLs.
            if lease.phase == "Bound" and Exit.of(lease, url="") != used:
                return self.adopt(holding, lease, await self.api.credentials(lease.name))
        except TimeoutError:
            self.start_delete()
            await self._delivery.flush(self._patience)
            raise await self._denial(lease) from None
        except ApiError as error:
            log.info("lease %s is replaced: %s", self.name, error)
        return await self.create(holding)

    async def _wait_while_pending(self, holding: StateMachine, lease: Lease) -> Lease:
        """Waits while the lease is in the server's queue, and shows that in the state."""
        state = holding.state
        assert isinstance(state, Changing)
        state.set_pending(lease.phase == "Pending")
        holding.notify_users()
        deadline = monotonic() + self._patience
        try:
            while True:
                try:
                    return await self.api.wait_while_pending(lease)
                except LeaseError as error:
                    if not is_outage(error) or monotonic() > deadline:
                        raise
        finally:
            state.set_pending(False)

    async def _denial(self, lease: Lease) -> NoProxyAvailable:
        """Returns the error that says why the lease has got no proxy."""
        message = lease.condition("Bound").get("message", f"lease {lease.name} is {lease.phase}")
        return await self.api.denial(self.wanted.spec()) or NoProxyAvailable(message, {}, retry_after=1)

    def adopt(self, holding: StateMachine, lease: Lease, url: str) -> Bound:
        """Takes over what the server has granted, and returns the state for it."""
        self.name = lease.name
        self.rotates = lease.rotates
        if moved := lease.condition("SessionMoved"):
            self.move_warnings.tell_of_move(moved["message"])
        exit = Exit.of(lease, url)
        bound = Bound(exit, self._delivery.new_sender(exit), Term(monotonic() + self.wanted.ttl, lease.status))
        self.keeps_pace = self.wanted.pace and lease.keeps_pace
        if self.keeps_pace:
            site = lease.status.get("target") or str(self.wanted.target)
            bound.start_pacing(Pacer(bound.sender, holding, bound.exit, site, Pace.of(lease.status)))
        return bound

    # --- In the state Bound --------------------------------------------------------------------

    async def renew(self, bound: Bound, pause: float, max_late_seconds: float) -> Mapping[str, Any]:
        """Renews once after `pause` seconds, begins the new term, and returns the answer.

        The renewal leaves with a batch. That may hang, so a backup follows after `max_late_seconds` at the latest.
        Raises `TimeoutError` if the present term ends first.
        """

        def note_failure(error: LeaseError) -> None:
            self.api.availability.note_failure(error, is_renewal=True)
            term.note_failure(error, monotonic())
            if term.outlasts_outage:
                self.api.availability.warn_once(error)
            if not timeout.expired():
                timeout.reschedule(term.end)

        term = bound.term
        due = monotonic() + pause
        message = Message(None, SOON, due=due, early=EARLY_RENEWAL * pause, patience=PATIENCE, on_failure=note_failure)
        late = min(max(LATE_RENEWAL * (term.end - due), SOON), max_late_seconds)
        backup_renewal = _background.keep_running(
            single_requests.renew_if_late(self.api, self.name, message, due, late)
        )
        message.add_done_callback(lambda _: backup_renewal.cancel())
        async with asyncio.timeout_at(term.end) as timeout:
            renewal = await bound.sender.send(message).status()
        self.api.availability.note_success(has_written=True)
        # The time counts from the sending, so that the lease never ends earlier than we think.
        bound.begin_term(Term(message.left_at + renewal["remainingSeconds"], renewal))
        return renewal

    async def is_draining(self) -> bool:
        """Asks the server whether it has given up the proxy. A renewal does not show an unhealthy one."""
        if self.api.outage:
            return False
        try:
            lease = await self.api.get(self.name)
        except LeaseError:
            return False
        return lease.condition("Draining").get("status") == "True"

    async def has_lost(self, used: Exit) -> bool:
        """Asks the server whether the lease has ended or has left this exit, whose proxy has refused its login.

        While the API is unavailable, the proxy's word counts. After any other failure, the lease still has the exit.
        """
        if self.api.availability.error:
            return True
        try:
            async with asyncio.timeout(QUESTION_SECONDS):
                lease = await self.api.get(used.lease_name)
        except (LeaseError, TimeoutError) as error:
            return is_object_missing(error) or self.api.availability.error is not None
        return lease.phase != "Bound" or Exit.of(lease, url="") != used

    # --- The end -------------------------------------------------------------------------------

    def start_delete(self) -> None:
        """Deletes the lease of the last create in the background. A second call does nothing."""
        if (create := self._last_create) is not None:
            self._last_create = None
            self._delivery.start_delete(create)

    def note_ended(self) -> None:
        """The server has ended the lease, so it needs no delete."""
        if self._last_create is not None:
            self._last_create.end()
        self._last_create = None
