"""A lease offers its exit to a server whose answers are late or lost."""

import asyncio
import math
from time import monotonic

import pytest

from crawl_leases import _background
from crawl_leases._kube.api import Lease
from crawl_leases._leases.holding import Holding
from crawl_leases._leases.wanted import Wanted
from crawl_leases.errors import ApiUnreachable

WANTED = Wanted(None, "offers.test", None, ("http",), 300, 0, None, pace=True, crawl="a")


class Server:
    """It exchanges every exit that is offered, and counts bytes as soon as a request arrives."""

    namespace, outage = "crawlers", None

    def __init__(self, limit=None):
        pace = {"serial": 1, "reportAfterMilliseconds": 3_600_000, "requestsPerSecond": 100, "limitedBy": limit}
        self.pace = limit and pace | {"underCeiling": limit == "Ceiling"}
        self.has_request, self.may_answer = asyncio.Event(), asyncio.Event()
        self.offers_fail, self.bytes = None, 0

    def _status(self, exit):
        return {"proxyURL": f"http://{exit}:3128", "exitIP": exit, "proxy": {"uid": exit}, "pace": self.pace}

    async def _receive(self, counts):
        self.bytes += counts.get("bytes", 0)
        self.has_request.set()
        await self.may_answer.wait()

    async def create(self, metadata, spec, patience):
        return Lease("a", "", "Bound", self._status("192.0.2.1"), keeps_pace=True, rotates=True)

    async def wait_while_pending(self, lease):
        return lease

    async def renew(self, name, counts, patience=0):
        await self._receive(counts)
        return {"remainingSeconds": 300}

    async def report(self, name, spec, patience=0, dry_run=False):
        if "rotation" not in spec:
            await self._receive({})
            return {"phase": "Bound", "pace": self.pace}
        if self.offers_fail != "at once":
            await self._receive(spec["rotation"]["traffic"])
        if self.offers_fail:
            raise ApiUnreachable("no answer")
        rotation = {"outcome": "Exchanged", "retryAfterMilliseconds": 0, "freeExits": 0}
        return {"phase": "Bound", "rotation": rotation | {"lease": self._status("192.0.2.2")}}

    async def delete(self, name, patience):
        pass


def hold(server, steps):
    async def main():
        holding = Holding(server, WANTED)
        await holding.acquire()
        try:
            await steps(holding)
        finally:
            server.may_answer.set()
            await holding.release()

    _background.submit(main()).result(60)


def offer(holding):
    return asyncio.ensure_future(holding.offer_exit(holding.exit, only_if_needed=False, dry_run=False))


@pytest.mark.parametrize("renews_first", [True, False])
def test_a_renewal_that_overlaps_an_exchange_counts_no_traffic_twice(renews_first):
    async def steps(holding):
        holding.count(None, holding.exit, monotonic(), monotonic(), 700)
        if renews_first:
            holding.check_lease(holding.exit)
            await server.has_request.wait()
        offering = offer(holding)
        if not renews_first:
            await server.has_request.wait()
            holding.check_lease(holding.exit)
        asyncio.get_running_loop().call_soon(server.may_answer.set)
        assert (await offering).outcome == "Exchanged"

    hold(server := Server(), steps)
    assert server.bytes == 700


@pytest.mark.parametrize("when", ["late", "at once"])
@pytest.mark.parametrize(("limit", "waits"), [("Ceiling", True), ("CeilingPerExit", True), ("SitePerExit", False)])
def test_after_an_unanswered_offer_a_lease_under_a_ceiling_waits_for_its_next_pace(limit, waits, when, monkeypatch):
    async def steps(holding):
        server.offers_fail = when
        monkeypatch.setattr("crawl_leases._leases.holding.OFFER_SECONDS", 0 if when == "late" else 60)
        assert await offer(holding) is None
        assert (holding.pacer.keeper.turn == math.inf) == waits
        server.may_answer.set()
        assert (await holding.next_turn()).exit_ip == "192.0.2.1"

    monkeypatch.setattr("crawl_leases._leases.pace.MAX_BACKOFF", 0)
    hold(server := Server(limit), steps)


def test_an_offer_that_was_never_sent_leaves_the_lease_its_share(monkeypatch):
    async def steps(holding):
        holding.pacer.report_soon()
        await server.has_request.wait()
        assert await offer(holding) is None
        assert holding.pacer.keeper.turn < math.inf

    monkeypatch.setattr("crawl_leases._leases.holding.OFFER_SECONDS", 0)
    hold(server := Server("Ceiling"), steps)
