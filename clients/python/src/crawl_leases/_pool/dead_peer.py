"""Gives a session another ID when the peer behind its ID has died, but the gateway still works.

The forwarder does the same in fleet/dead_peer.rs.
"""

import logging
import math
from dataclasses import replace
from time import monotonic

from .. import _background
from .._lease.holding import Holding
from .._responses.outcome import Outcome, Result
from .._responses.tunnel import control_connect
from ..errors import LeaseError
from .pool import LeaseManager
from .site import Use

log = logging.getLogger("crawl_leases")

#: The peer is tested when all requests have failed for so many seconds, and then again at this interval.
TEST_SECONDS = 60.0


def watch_peer(leases: LeaseManager, use: Use, outcome: Outcome) -> None:
    """Gets the outcome of each request. The caller holds the lock of the crawl."""
    history, target, now = use.history, use.exit.probe_target, monotonic()
    if use.leases.wanted.session is None or use.exit.is_fixed or target is None:
        return
    history.failing_since = min(history.failing_since, use.started) if outcome.result == Result.ERROR else math.inf
    if now >= max(history.failing_since, history.peer_tested_at) + TEST_SECONDS:
        history.peer_tested_at = now
        _background.submit(_test(leases, use, target, outcome))


async def _test(leases: LeaseManager, use: Use, target: str, outcome: Outcome) -> None:
    since = use.history.failing_since
    if await control_connect(use.exit, target):
        return
    # The gateway may have come back between the two tests.
    if not await _works_with_other_id(leases, use, target) or await control_connect(use.exit, target):
        return
    if use.history.failing_since == since and use.member.holding.has_exit(use.exit):
        log.warning(
            "session %r gets a new ID, and so another address, because its peer at the gateway %s is dead: %s",
            *(use.leases.wanted.session, use.exit.server, outcome.answer),
        )
        leases.replace_soon(use, {"result": "OK"})


async def _works_with_other_id(leases: LeaseManager, use: Use, target: str) -> bool:
    """Takes a lease without the session for a moment. Without one on this gateway, nothing is proven."""
    other = Holding(leases.api, replace(use.leases.wanted, session=None, pace=False, wait=0))
    try:
        await other.acquire()
        return other.exit.server == use.exit.server and await control_connect(other.exit, target)
    except LeaseError:
        return False
    finally:
        leases.track(other.start_release())
