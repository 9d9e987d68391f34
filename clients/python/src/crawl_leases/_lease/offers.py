"""Sends the offer of an exit, and waits for its answer. Everything here runs in the background loop.

An offer is a report that lets the server exchange the lease's exit, or give it to a crawler that waits. That exchange
is called rotation. A dry run only asks what the server would do.
"""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

from ..errors import LeaseError
from .delivery import REPORT_SECONDS, outage_of
from .exit import Exit
from .pacer import Pacer
from .sender import Message, MessageAnswer, Spec
from .server_lease import ServerLease
from .states import Bound, StateMachine

log = logging.getLogger("crawl_leases")


@dataclass(frozen=True)
class OfferAnswer:
    """What the server has answered to the offer of an exit."""

    outcome: str = "Kept"
    retry_after: float = 0.0
    free_exits: int = 0


class Offers:
    def __init__(self, lease: ServerLease, *, seconds_to_leave: float, seconds_to_answer: float) -> None:
        """An offer is withdrawn if it has not left, or has got no answer, within these seconds of being made."""
        self._lease = lease
        self._seconds_to_leave = seconds_to_leave
        self._seconds_to_answer = seconds_to_answer

    async def make(
        self, holding: StateMachine, bound: Bound, used: Exit, request: Spec, *, dry_run: bool, gap: float
    ) -> Mapping[str, Any] | None:
        """Offers `used`, the exit of `bound`. Returns the `rotation` of the answer, or None if there is none."""
        if dry_run:
            # It changes nothing, so it need not keep in step with the reports on the pace.
            message = bound.sender.send(Message(partial(_offer_spec, request, bound.pacer), gap, dry_run=True))
        elif await self._wait_until_ready(holding, bound):
            message = self._send(bound, request, gap)
        else:
            return None

        status = await self._wait_for_answer(message)
        if isinstance(status, LeaseError):
            log.debug("lease %s keeps its exit: %s", self._lease.name, status)
            may_have_arrived = message.attempts > 0
            if bound.pacer and may_have_arrived and not dry_run:
                bound.pacer.doubt_share()
            holding.check_lease(used)
            return None
        rotation: Mapping[str, Any] | None = status.get("rotation")
        if rotation is None:
            # The lease no longer had this exit when the offer arrived.
            holding.lose(used)
        return rotation

    async def _wait_until_ready(self, holding: StateMachine, bound: Bound) -> bool:
        """Waits for the answer to the pacer's report, if one is on its way. Returns whether an offer may follow."""
        if self._lease.api.outage:
            return False
        if bound.pacer is None:
            return True
        await bound.pacer.wait_for_report()
        return holding.state is bound and not bound.pacer.has_refusal

    def _send(self, bound: Bound, request: Spec, gap: float) -> Message:
        """Sends a real offer. It may be the last report on this exit, so it takes along what the pacer has to tell."""
        build_offer = partial(_offer_spec, request, bound.pacer)
        if bound.pacer and bound.pacer.has_last_report:
            return bound.pacer.send_with(build_offer, self._seconds_to_answer)
        return bound.sender.send(Message(build_offer, gap, patience=self._seconds_to_answer))

    async def _wait_for_answer(self, message: Message) -> MessageAnswer:
        """Returns the answer to an offer. If that takes too long, it withdraws the offer and returns an error."""
        await asyncio.wait([message], timeout=self._seconds_to_leave)
        if message.attempts:
            await asyncio.wait([message], timeout=self._seconds_to_answer - self._seconds_to_leave)
        message.cancel()  # This does nothing if it has its answer.
        return outage_of(self._lease.api) if message.cancelled() else message.result()


def _offer_spec(request: Spec, pacer: Pacer | None) -> Spec:
    """Returns the report that offers an exit, with the time since its last request. Call it as its batch leaves."""
    idle = min(monotonic() - pacer.keeper.last_start, REPORT_SECONDS) if pacer else 0
    return {"result": "OK", "rotation": {**request, "idleMilliseconds": int(1000 * idle)}}
