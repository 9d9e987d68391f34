"""Lets the adapters of a process share a lease while no exit is free, so that a program never waits for itself.

Only the lease of a possible login is shared, because other leases take turns anyway. It runs in the background loop.
"""

from collections.abc import Iterable

from .._lease.holding import Holding
from .site import Site


def wants_share(site: Site) -> bool:
    supply = site.supply
    if site.wanted.session is not None or supply.ready or not site.queue.waiters:
        return False
    return supply.is_pending or supply.awaits_release


def find_share(needy: Site, others: Iterable[Site]) -> Holding | None:
    """The other sites have the same wish and identity. A lease that the site has just left comes last."""
    kept = [member.holding for site in others if (member := site.kept) and not member.visit.is_leaving]
    return min(kept, key=lambda holding: (holding is needy.supply.last_left, holding.users), default=None)
