"""The reports and deletes of one `Holding` that the server must get. Everything here runs in the background loop.

They outlast the state of the lease that has caused them, and are repeated during an outage. Their order matters: a
delete waits for the reports before it, and a create waits for both, with `flush`.

Each exit of the lease has a `Sender`, which has its counts. Every report carries the newest ones. Counts are late if
they are still unconfirmed, or only come in, after the lease has left the exit.
"""

import asyncio
import logging
import math
from typing import Any
from weakref import WeakKeyDictionary, ref

from .. import _background
from .._kube.api import Api, as_lease_error, is_denial
from .._kube.availability import is_unavailable
from ..errors import ApiUnreachable, LeaseError
from .create import Create
from .exit import Exit
from .outbox import Outbox
from .sender import AT_ONCE, ONLY_COUNTS, ROUTINE, SOON, Message, Sender, Spec
from .states import Bound

log = logging.getLogger("crawl_leases")

#: The seconds after the end of a lease in which the server still accepts its reports.
REPORT_SECONDS = 600
#: The seconds for which crawls outlast an outage. Their counts are repeated for that much longer than reports.
OUTAGE_SECONDS = 3600


class Delivery:
    def __init__(self, api: Api, holding: object, report_patience: float) -> None:
        """During an outage, a report is repeated for `report_patience` seconds, and a delete without end."""
        self._api = api
        self._holding = ref(holding)
        self._report_patience = report_patience
        self._outbox = Outbox.of(api)
        #: The reports and deletes that have not ended yet. A report comes with its sender, and a delete with None.
        self._unconfirmed: dict[asyncio.Future[Any], Sender | None] = {}
        #: The exit and the result of the last `send_verdict`, so that many threads report one ban once.
        self._last_verdict: tuple[Exit, str] | None = None
        #: The senders of the exits that the lease has left, for as long as a request refers to the exit.
        self._left_senders: WeakKeyDictionary[Exit, Sender] = WeakKeyDictionary()

    # --- Senders -------------------------------------------------------------------------------

    def new_sender(self, exit: Exit) -> Sender:
        return Sender(exit, self._outbox.plan)

    def leave_exit(self, bound: Bound) -> None:
        """Withdraws the offers of this exit, and sends its late counts. Its sender stays for further ones."""
        self._left_senders[bound.exit] = bound.sender
        bound.sender.leave()
        self.send_late_counts(bound.sender)

    def sender_of_left_exit(self, exit: Exit) -> Sender:
        return self._left_senders.get(exit) or self._left_senders.setdefault(exit, self.new_sender(exit))

    # --- Reports -------------------------------------------------------------------------------

    def send_routine(self, sender: Sender, spec: Spec) -> Message:
        return self._send(sender, spec, ROUTINE, "a report")

    def repeats_last_verdict(self, used: Exit, spec: Spec) -> bool:
        """Whether this report would tell the server nothing that the last `send_verdict` has not."""
        return self._last_verdict == (used, spec["result"]) and "retryAfterSeconds" not in spec

    def send_verdict(self, sender: Sender, used: Exit, spec: Spec) -> Message:
        """Sends the report that says why the lease should no longer have `used`, such as a ban."""
        self._last_verdict = (used, spec["result"])
        return self._send(sender, spec, AT_ONCE, f"a report on {used.name}", logging.WARNING)

    def send_last_report(self, bound: Bound) -> None:
        """Sends the report that goes before a delete. Call it before the state ends, which stops the pacer."""
        spec = bound.pacer.last_report() if bound.pacer else ONLY_COUNTS
        self._send(bound.sender, spec, AT_ONCE, "the last report of a lease", is_last=True)

    def send_late_counts(self, sender: Sender, *, is_last: bool = False) -> Message | None:
        """Reports the counts that the server lacks, unless a report that is waiting will carry them anyway."""
        waiting_reports = [it for it in sender.waiting if it in self._unconfirmed]
        # A report gets the newest counts whenever it leaves: for the first time, or again after a failure.
        will_be_carried = any(sender.failures or not it.attempts for it in waiting_reports)
        if will_be_carried or sender.totals == sender.confirmed:
            return None
        return self._send(sender, ONLY_COUNTS, SOON, "the last counts of an exit", is_last=is_last)

    def _send(
        self, sender: Sender, spec: Spec, gap: float, what: str, level: int = logging.DEBUG, *, is_last: bool = False
    ) -> Message:
        """Sends a report, and repeats it while it can have an effect. If it fails, the log calls it `what`."""

        def end(_: object) -> None:
            del self._unconfirmed[message]
            if isinstance(error := message.result(), LeaseError):
                log.log(level, "the server did not get %s: %s", what, error)
                # A role may forbid reports, and an outage may outlast them. The counts then go alone.
                if (is_denial(error) or is_unavailable(error)) and spec != ONLY_COUNTS:
                    self.send_late_counts(sender, is_last=message.is_end)

        patience = self._report_patience + (OUTAGE_SECONDS if spec == ONLY_COUNTS else 0)
        message = sender.send(Message(spec, gap, patience=patience, is_last=is_last))
        self._unconfirmed[message] = sender
        message.add_done_callback(end)
        self._keep_holding_alive(message)
        return message

    # --- Deletes -------------------------------------------------------------------------------

    def start_delete(self, create: Create) -> None:
        """Deletes the lease that `create` has made, if any, once the reports before it have arrived."""
        deleting = _background.keep_running(self._delete(create, earlier=self.hurry()))
        self._unconfirmed[deleting] = None
        deleting.add_done_callback(self._unconfirmed.pop)
        self._keep_holding_alive(deleting)

    async def _delete(self, create: Create, earlier: list[asyncio.Future[Any]]) -> None:
        if earlier:
            await asyncio.wait(earlier)
        # If one of those reports was denied, its counts follow.
        late = [it for it in self.hurry() if isinstance(it, Message)]
        if late:
            await asyncio.wait(late)
        try:
            # A server that starts gives each lease its full time again, so no outage is too long for a delete.
            lease = await create.find_lease()
            if lease:
                await self._api.delete(lease.name, math.inf)
        except Exception as error:
            log.warning("the server did not get the release of a lease: %s", as_lease_error(error))
        create.end()

    # --- The wait for both ---------------------------------------------------------------------

    def _keep_holding_alive(self, until: asyncio.Future[Any]) -> None:
        """At exit, lease.py waits only for holdings that still exist, and the program may have dropped this one."""
        holding = self._holding()
        until.add_done_callback(lambda _: holding)

    @property
    def is_done(self) -> bool:
        return not self._unconfirmed

    def hurry(self) -> list[asyncio.Future[Any]]:
        """Makes the waiting reports leave at once. Returns all reports and deletes that are not confirmed yet."""
        for message, sender in self._unconfirmed.items():
            if sender and isinstance(message, Message):
                sender.hurry(message)
        return list(self._unconfirmed)

    async def flush(self, seconds: float) -> None:
        """Waits until the server has all reports and deletes. Raises an exception if that takes over `seconds`."""
        if self._unconfirmed:
            _, unconfirmed = await asyncio.wait(self.hurry(), timeout=seconds)
            if unconfirmed:
                raise outage_of(self._api)


def outage_of(api: Api) -> LeaseError:
    """Returns the error that explains why an answer of the server has not come in time."""
    return api.outage or ApiUnreachable("no response from the API server")
