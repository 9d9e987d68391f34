"""Tests how the requests of a crawler share a set of leases. The fake API has three proxies by default.

The client's class for that set is `Pool`. Each request takes a ticket from it, which names the exit to use, and returns
the ticket with `finish`. A place is room for one request on a lease. In a handover, the crawler releases the lease of
one site so that another site can get its proxy.
"""

import asyncio
import gc
import traceback
import weakref
from dataclasses import replace
from time import monotonic

import pytest
from fake_server import SingleRequests

from crawl_leases import ApiError, LeaseError, NoProxyAvailable, _background
from crawl_leases._kube.api import Lease
from crawl_leases._lease.wanted import Wanted
from crawl_leases._pool import HANDOVER_SECONDS, Pool, Tried, slots
from crawl_leases._pool.ticket import use_of

WANTED = Wanted(pool=None, target="shop.example.com", selector=None, schemes=("http",), ttl=300, wait=60, name=None)
QUOTA = ApiError(403, "Forbidden", "exceeded quota", causes={"QuotaExceeded": ""})


class FakeApi(SingleRequests):
    """Grants one lease on each proxy, and raises `refusal` when none is free."""

    def __init__(self, proxies=3, refusal=None):
        self.free = [f"proxy-{number}" for number in range(proxies)]
        self.refusal = refusal or NoProxyAvailable("none is free", {}, retry_after=1)

    async def create(self, metadata, spec, patience):
        if not self.free:
            raise self.refusal
        name = self.free.pop()
        return Lease(name, "", "Bound", {"proxyURL": f"http://{name}:3128", "proxy": {"uid": name}})

    async def wait_while_pending(self, lease):
        return lease

    async def report(self, name, spec, dry_run):
        return {"phase": "Bound", "binding": spec["binding"]}

    async def delete(self, name, patience):
        self.free.append(name)


def take(leases, wanted=WANTED, gives_up=lambda: False):
    """Waits for a ticket. The result is None if the request would have to wait and `gives_up` returns true."""
    return asyncio.wait_for(asyncio.wrap_future(leases.acquire(wanted, None, gives_up)), 20)


def run(crawl, api, max_leases=16, requests_per_lease=1):
    """Runs `crawl` with a new set of leases in the background loop, and checks that all of them are released."""

    async def main():
        proxies = len(api.free)
        leases = Pool(api, max_leases, requests_per_lease)
        await crawl(leases)
        await asyncio.wrap_future(leases.close())
        assert len(api.free) == proxies

    _background.submit(main()).result(60)


@pytest.mark.parametrize(("max_leases", "requests_per_lease", "exits", "places"), [(16, 1, 3, 3), (1, 4, 1, 4)])
def test_as_many_requests_run_as_there_are_places(max_leases, requests_per_lease, exits, places):
    async def crawl(leases):
        tickets = [await take(leases) for _ in range(places)]
        assert len({ticket.exit for ticket in tickets}) == exits
        assert await take(leases, gives_up=lambda: True) is None
        leases.finish(tickets[0])
        assert (await take(leases)).exit == tickets[0].exit

    run(crawl, FakeApi(), max_leases, requests_per_lease)


def test_a_request_shares_the_lease_that_has_had_the_latest_response():
    async def crawl(leases):
        tickets = [await take(leases) for _ in range(4)]
        by_exit = {ticket.exit: ticket for ticket in tickets}
        for ticket in by_exit.values():
            leases.finish(ticket)
            while use_of(ticket).member.requests > 1:
                await asyncio.sleep(0.001)
        last_finished = ticket
        assert len(by_exit) == 2
        assert (await take(leases)).exit == last_finished.exit

    run(crawl, FakeApi(2), max_leases=2, requests_per_lease=2)


def test_waiting_requests_learn_that_leases_are_refused():
    async def crawl(leases):
        results = await asyncio.gather(*(take(leases) for _ in range(5)), return_exceptions=True)
        assert [str(result) for result in results] == ["forbidden"] * 5

    run(crawl, FakeApi(0, LeaseError("forbidden")))


@pytest.mark.parametrize("target", [WANTED.target, "other.test"])
def test_requests_share_the_leases_that_a_quota_allows(target):
    async def crawl(leases):
        first = await take(leases)
        second = asyncio.ensure_future(take(leases, replace(WANTED, target=target)))
        await asyncio.sleep(0.01)
        assert not second.done()
        leases.finish(first)
        assert (await second).exit == first.exit

    run(crawl, FakeApi(1, QUOTA))


@pytest.mark.parametrize("other_exit_works", [True, False])
def test_a_retry_waits_for_a_slow_handover_if_that_brings_an_exit_that_works(other_exit_works):
    """The quota allows two leases. One is busy for another site, and the other has just failed for this page.

    If the busy exit has served a page, the retry waits for its handover. Otherwise it takes the failed exit again.
    """

    async def crawl(leases):
        other_site = replace(WANTED, target="other.test")
        leases.finish(await take(leases, other_site), "OK" if other_exit_works else None)
        other = await take(leases, other_site)
        broken = await take(leases)
        leases.finish(broken)
        # The usual wait for another site's exit is already over.
        tried = Tried(exits={broken.exit.name}, with_error={broken.exit.name}, at=monotonic() - HANDOVER_SECONDS)
        retry = asyncio.wrap_future(leases.acquire(WANTED, tried, lambda: False))
        while not retry.done() and leases.obstacle(WANTED) is None:
            await asyncio.sleep(0.01)
        leases._update()
        leases.finish(other)
        assert (await retry).exit == (other if other_exit_works else broken).exit

    run(crawl, FakeApi(2, QUOTA))


def test_idle_leases_are_released(monkeypatch):
    async def crawl(leases):
        leases.finish(await take(leases))
        async with asyncio.timeout(20):
            while len(leases._api.free) < 3:
                await asyncio.sleep(0.01)

    monkeypatch.setattr(slots, "IDLE_SECONDS", 0)
    run(crawl, FakeApi())


def test_a_site_without_leases_is_freed(monkeypatch):
    async def visit(leases):
        ticket = await take(leases)
        leases.finish(ticket)
        return weakref.ref(use_of(ticket).site)

    async def crawl(leases):
        site = await visit(leases)
        async with asyncio.timeout(20):
            while site() is not None:
                await asyncio.sleep(0.3)
                gc.collect()

    monkeypatch.setattr(slots, "IDLE_SECONDS", 0)
    run(crawl, FakeApi())


def test_a_program_may_clear_the_frames_of_an_error_as_scrapy_does():
    """Clearing a frame closes its coroutine. The set must still work afterwards, so none of its own may be affected."""
    api = FakeApi(0, ApiError(404, "NotFound", "there is no such pool"))

    async def crawl(leases):
        with pytest.raises(ApiError, match="no such pool") as raised:
            await take(leases)
        traceback.clear_frames(raised.tb)
        api.free.append("proxy")
        assert await take(leases)
        await asyncio.wrap_future(leases.close())
        api.free.clear()  # `run` expects as many free proxies as at the start.

    run(crawl, api)


def test_at_the_quota_a_release_causes_one_create_however_many_sites_wait(monkeypatch):
    class CountingApi(FakeApi):
        creates = 0

        async def create(self, metadata, spec, patience):
            self.creates += 1
            await asyncio.sleep(0.001)
            return await super().create(metadata, spec, patience)

    async def crawl(leases):
        async def fetch(number):
            leases.finish(await take(leases, replace(WANTED, target=f"host{number}.test")))

        await asyncio.gather(*map(fetch, range(40)))

    monkeypatch.setattr("crawl_leases._pool.supply.PAUSE_SECONDS", 10)
    monkeypatch.setattr(slots, "QUEUE_AFTER", 60)
    api = CountingApi(1, QUOTA)
    run(crawl, api)
    # Each of the 40 sites may have one create that is refused, and one that succeeds.
    assert api.creates <= 2 * 40


def test_a_burst_of_new_hosts_takes_no_idle_lease_while_slots_are_free():
    """More hosts ask than creates may run at once. They must wait for a create, and leave the idle lease alone."""

    async def crawl(leases):
        first = await take(leases)
        leases.finish(first)
        hosts = [replace(WANTED, target=f"host{number}.test") for number in range(2 * slots.MAX_CREATES)]
        await asyncio.gather(*(take(leases, host) for host in hosts))
        assert first.present_exit is not None

    run(crawl, FakeApi(100))
