"""Gives a session another ID when the peer behind its ID has died, but the gateway still works.

The forwarder does the same in fleet/dead_peer.rs.

The test needs a second lease and a control CONNECT. Without a free slot, or if the proxy's target lists forbid the host
of its health check, the session keeps its ID.
"""

import logging
from dataclasses import dataclass, replace
from time import monotonic
from weakref import WeakKeyDictionary

from .. import _background
from .._lease.holding import Holding
from .._responses.outcome import Outcome, Result
from .._responses.tunnel import control_connect
from ..errors import LeaseError
from .leasing import Leasing
from .reports import Reports
from .ticket import Ticket, use_of
from .visit import Visit

log = logging.getLogger("crawl_leases")

#: The seconds for which all requests must have had errors before the peer is tested, and those between two tests.
TEST_SECONDS = 60.0


@dataclass
class _Outage:
    next_test: float


class PeerWatch:
    def __init__(self, leasing: Leasing, reports: Reports) -> None:
        self._leasing, self._reports = leasing, reports
        self._outages: WeakKeyDictionary[Visit, _Outage] = WeakKeyDictionary()

    def observe(self, ticket: Ticket, outcome: Outcome) -> None:
        """Gets the outcome of each request of a session."""
        visit, target = use_of(ticket).visit, ticket.exit.probe_target
        if ticket.exit.is_fixed or target is None:
            return
        if outcome.result != Result.ERROR:
            self._outages.pop(visit, None)
            return
        outage = self._outages.setdefault(visit, _Outage(ticket.started + TEST_SECONDS))
        if monotonic() >= outage.next_test:
            outage.next_test = monotonic() + TEST_SECONDS
            _background.submit(self._test(ticket, target, outage, outcome.answer))

    async def _test(self, ticket: Ticket, target: str, outage: _Outage, answer: str) -> None:
        if await control_connect(ticket.exit, target):
            return
        # The gateway may have come back between the two tests.
        if not await self._works_with_other_id(ticket, target) or await control_connect(ticket.exit, target):
            return
        if self._outages.get(use_of(ticket).visit) is outage and ticket.present_exit:
            log.warning(
                "session %r gets a new ID, and so another address, because its peer at the gateway %s is dead: %s",
                *(ticket.wanted.session, ticket.exit.server, answer),
            )
            self._reports.replace_exit(ticket, {"result": "OK"})

    async def _works_with_other_id(self, ticket: Ticket, target: str) -> bool:
        """Takes a lease without the session for a moment. Without one on this gateway, nothing is proven."""
        other = Holding(self._leasing.api, replace(ticket.wanted, session=None, pace=False, wait=0))
        try:
            await other.acquire()
            return other.exit.server == ticket.exit.server and await control_connect(other.exit, target)
        except LeaseError:
            return False
        finally:
            self._leasing.track(other.start_release())
