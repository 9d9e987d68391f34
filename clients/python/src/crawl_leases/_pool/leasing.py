"""Creates and releases the leases of all sites, and asks the server why one waits. It runs in the background loop.

A `Holding` keeps one lease alive, and a `Member` is a site's use of it. A denial is the server's reason for granting no
lease.
"""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any

from .. import _background
from .._kube.api import Api
from .._kube.reasons import EndedBy
from .._lease.holding import Holding
from .._lease.wanted import Source
from ..errors import ApiError, LeaseError, NoProxyAvailable
from .member import Member
from .sharing import Held, SitesByDomain
from .site import Site
from .slots import Slots

#: The seconds for which the server's explanation of a wait is used.
EXPLANATION_SECONDS = 5.0
#: The seconds for which a create is repeated with the same request ID, so that an outage leaves no second lease.
OUTAGE_SECONDS = 3600.0


class Leasing:
    def __init__(self, api: Api, slots: Slots, on_change: Callable[[], None]) -> None:
        self.api = api
        self._slots = slots
        self._on_change = on_change
        self._creating: dict[Site, asyncio.Task[Any]] = {}
        self._explaining: dict[Site, asyncio.Task[Any]] = {}
        #: The releases and replacements that the server has not confirmed. Each of them still takes a slot.
        self.unconfirmed: set[asyncio.Future[Any]] = set()
        self.by_domain = SitesByDomain()
        #: The pools that have granted a lease.
        self._working_pools: set[Source] = set()

    # --- Creates -------------------------------------------------------------------------------

    def create(self, site: Site) -> None:
        holding = Holding(self.api, site.announced, self._on_change, OUTAGE_SECONDS)
        site.supply.expect(holding)
        self._creating[site] = _background.keep_running(self._create(site, holding))

    def join(self, site: Site, held: Held) -> None:
        """The site uses another site's lease in place of the one that it was waiting for."""
        self.cancel_create(site)
        other = held.member
        other.holding.join(self._on_change, site.wanted.target)
        if other.pacer is not None:
            # A lease keeps separate rates for only a few hosts, so the lender reserves one of those places now.
            other.pacer.turns.of(other.paced_host(None))
        member = self._grant(site, other.holding)
        member.visit.note_offer(monotonic() if held.is_kept else other.visit.offered_at)
        self._on_change()

    def cancel_create(self, site: Site) -> None:
        site.supply.resume()
        if (holding := site.supply.incoming) is not None:
            self._creating.pop(site).cancel()
            self.track(holding.start_release())
        site.supply.expect(None)
        if not site.supply.is_pending:
            site.supply.forget_denial()

    async def _create(self, site: Site, holding: Holding) -> None:
        try:
            await holding.acquire()
        except LeaseError as error:
            self._record_denial(site, error)
            site.supply.pause()
        else:
            self._working_pools.add(site.wanted.source)
            self._grant(site, holding)
        self._creating.pop(site, None)
        site.supply.expect(None)
        self._on_change()

    def _grant(self, site: Site, holding: Holding) -> Member:
        self._slots.note_grant(site)
        self.by_domain.add(site, holding)
        return site.add_lease(holding)

    # --- Releases ------------------------------------------------------------------------------

    def release(self, members: list[Member]) -> None:
        for member in members:
            self.track(member.holding.leave(self._on_change))

    def release_shares(self, site: Site, members: list[Member]) -> None:
        """Releases leases of a site with one limit for all exits. The others then ask for their larger shares."""

        def ask_for_shares(_: object) -> None:
            for other in site.supply.members:
                if pacer := other.holding.pacer:
                    pacer.report_soon()

        for member in members:
            releasing = member.holding.leave(self._on_change)
            if releasing:
                self.track(releasing)
                releasing.add_done_callback(ask_for_shares)

    def close(self, site: Site) -> None:
        site.queue.fail(LeaseError("the leases were released while this request waited for one"))
        self.cancel_create(site)
        self.expire_explanation(site)
        self.release(site.supply.remove(site.supply.members))
        self.by_domain.remove(site)

    def track(self, task: asyncio.Future[Any] | None) -> None:
        """Counts a release or a replacement as unconfirmed until this task ends, which frees its slot."""
        if task is not None:
            self.unconfirmed.add(task)
            task.add_done_callback(self._confirm)

    def _confirm(self, task: asyncio.Future[Any]) -> None:
        self.unconfirmed.discard(task)
        self._slots.note_release()
        self._on_change()

    # --- Denials -------------------------------------------------------------------------------

    def explain(self, site: Site) -> None:
        """Asks why a lease of this site is pending, unless the last answer is recent."""
        if site not in self._explaining and monotonic() > site.supply.denied_at + EXPLANATION_SECONDS:
            self._explaining[site] = _background.keep_running(self._explain(site))

    def expire_explanation(self, site: Site) -> None:
        """Lets `explain` ask again at once, because the server may have another reason after a report."""
        task = self._explaining.pop(site, None)
        if task:
            task.cancel()
        site.supply.doubt_denial()

    async def _explain(self, site: Site) -> None:
        denial: LeaseError | None
        try:
            denial = await self.api.denial(site.wanted.spec())
        except LeaseError as error:
            denial = error
        self._explaining.pop(site, None)
        if site.supply.is_pending:
            self._record_denial(site, denial)

    def _record_denial(self, site: Site, denial: LeaseError | None) -> None:
        supply = site.supply
        supply.deny(denial)
        if supply.is_site_blocked:
            self.release(supply.remove(supply.members))
        if supply.denial is not None and not supply.members and self._is_permanent(site, supply.denial):
            site.queue.fail(supply.denial)
        self._on_change()

    def _is_permanent(self, site: Site, denial: LeaseError) -> bool:
        """Whether waiting cannot end this denial, so that the waiting requests should fail."""
        if isinstance(denial, NoProxyAvailable):
            return site.supply.denial_ends == {EndedBy.NOTHING}
        if isinstance(denial, ApiError) and denial.status in (400, 422):
            return True
        has_lease_ended = isinstance(denial, ApiError) and denial.reason.startswith("Lease")
        if has_lease_ended or site.supply.is_at_quota:
            return False
        # Before the first lease, the configuration is wrong. Later, somebody may mend the cluster.
        return site.wanted.source not in self._working_pools
