"""Passes the counts and the reports of requests on to their leases, which live in the background loop.

A `Ticket` is what a request knows about its lease, and `Use` is the pool's own view of that ticket. A `Member`
is a site's use of a lease, and its `holding` sends the reports to the server.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from time import monotonic
from typing import Any

from .. import _background
from .._lease.exit import Exit
from .._lease.pace import Refusal
from .._lease.wanted import Wanted
from .leasing import Leasing
from .member import Member
from .site import Site, Use
from .slots import Slots
from .ticket import Ticket, use_of


class Reports:
    def __init__(self, sites: Mapping[Wanted, Site], leasing: Leasing, slots: Slots) -> None:
        self._sites = sites
        self._leasing = leasing
        self._slots = slots
        #: What the threads have counted. It waits for the next update, because each change of threads costs time.
        self._counts: deque[tuple[Use, Mapping[str, int]]] = deque()
        self._successes: deque[tuple[Use, float]] = deque()
        #: The reports that free no slot, but must arrive before the pool closes.
        self.unconfirmed: set[asyncio.Future[Any]] = set()

    # --- For any thread ------------------------------------------------------------------------

    def count(self, ticket: Ticket, **counts: int) -> None:
        """Adds bytes, or requests that `Pool.finish` does not count. The ticket may have been finished long ago."""
        self._counts.append((use_of(ticket), counts))
        if not self._sites:
            _background.call(self.flush)

    def pause(self, ticket: Ticket, refusal: Refusal) -> None:
        """Makes the exit stop for some seconds, and tells the server of the refusal."""
        _background.call(self._pause, use_of(ticket), refusal)

    def send(self, ticket: Ticket, report: Mapping[str, Any]) -> None:
        """Sends a report, and keeps the exit. During an outage it sends none, because they would pile up."""
        holding = use_of(ticket).member.holding
        if holding.is_in_outage:
            return
        _background.call(lambda: self._track(holding.start_report(ticket.exit, report)))

    def replace_exit(self, ticket: Ticket, report: Mapping[str, Any]) -> None:
        """Reports on the exit, and gets another one. The result "OK" starts no cooldown."""
        use = use_of(ticket)
        _background.call(self._replace, use.site, use.member, use.exit, report)

    def send_fallback_worked(self, wanted: Wanted, pool: str | None) -> None:
        """Tells the server that a fallback pool has served a page that has failed in `pool`.

        The page's own exits may be gone by now, so this replaces all exits of that pool whose last request has failed.
        """

        def report(site: Site) -> None:
            for member in site.supply.ready:
                if member.exit.pool == pool and member.visit.standing.has_failed:
                    self._replace(site, member, member.exit, {"result": "OK", "fallbackWorked": True})

        if site := self._sites.get(wanted):
            _background.call(report, site)

    # --- For the pool --------------------------------------------------------------------------

    def count_success_later(self, use: Use) -> None:
        self._successes.append((use, monotonic()))

    def flush(self) -> None:
        """Passes on what the crawler's threads have counted."""
        while self._counts:
            use, counts = self._counts.popleft()
            self._track(use.member.holding.add_counts(use.exit, counts))
        while self._successes:
            use, ended = self._successes.popleft()
            self.count_result(use, "OK", ended)

    def count_result(self, use: Use, result: str | None, ended: float) -> asyncio.Future[Any] | None:
        """Counts a finished request, whose `result` is "OK", "Error" or unknown. Returns the report that it causes."""
        if result == "OK":
            self._slots.note_success(use.site.wanted.source, use.exit, use.started, ended)
            use.visit.add_page(ended - use.started)
        holding = use.member.holding
        reporting = holding.count(result, use.exit, use.started, ended, 0, use.host, has_backoff=True)
        self._track(reporting)
        return reporting

    def _track(self, reporting: asyncio.Future[Any] | None) -> None:
        if reporting is not None:
            self.unconfirmed.add(reporting)
            reporting.add_done_callback(self.unconfirmed.discard)

    def _pause(self, use: Use, refusal: Refusal) -> None:
        self.flush()
        if use.overlaps:
            use.visit.note_refused_overlap(refusal.at)
        if use.pacer is not None:
            use.pacer.refuse(use.host, replace(refusal, may_move=False) if use.member.is_shared else refusal)

    def _replace(self, site: Site, member: Member, exit: Exit, report: Mapping[str, Any]) -> None:
        """Reports on `exit`, and gets the site another one.

        After the result "OK", a shared lease keeps the exit for its other users, and only this site leaves it.
        """
        self.flush()
        if member not in site.supply.members and member.holding.has_exit(exit):
            return  # The site has already left this lease to others.
        if member.holding.is_cut_off and report["result"] == "OK":
            return  # No other exit could come. The lease backs off, and a later failure causes another report.
        if member.is_shared and report["result"] == "OK":
            self._track(member.holding.start_report(exit, report))
            self._leasing.release(site.supply.remove([member] if member.holding.has_exit(exit) else []))
            return
        reporting = member.holding.start_replace(exit, report)
        if reporting:
            reporting.add_done_callback(lambda _: self._leasing.expire_explanation(site))
            self._leasing.track(reporting)
