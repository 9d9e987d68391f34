"""Tests how `lease`, `alease` and a crawler's set of leases keep the pace that a fake server sets.

A turn is the time at which the pace lets a request start. After a refusal, an exit pauses for a moment. The client's
set of leases is a `Pool`, from which each request takes a ticket. A place is room for one request on a lease.
"""

import asyncio
import itertools
import logging
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from time import monotonic, sleep

import pytest
from crawling.system import wait_for
from fake_server import SingleRequests

from crawl_leases import ApiError, ConfigurationError, NoProxyAvailable, _background, alease, lease
from crawl_leases._kube.api import Lease
from crawl_leases._lease import lease as _lease
from crawl_leases._lease.holding import Holding
from crawl_leases._lease.pace import Refusal, Timekeeper
from crawl_leases._lease.wanted import Wanted
from crawl_leases._pool import Pool, Tried, surplus
from crawl_leases._pool.ticket import use_of

#: The seconds after which a test gives up waiting for a future.
TIMEOUT = 20
#: The least time between two turns at 100 and at 20 requests a second, less a rounding error.
GAP_AT_100 = 0.0099
GAP_AT_20 = 0.0499
_numbers = itertools.count()


def pace(rate=None, limit="SitePerExit"):
    """Returns a pace as the server sends it, with `rate` requests a second."""
    fields = {"serial": 1, "reportAfterMilliseconds": 50, "limitedBy": limit, "underCeiling": limit == "Ceiling"}
    return fields if rate is None else {**fields, "requestsPerSecond": rate}


class Server(SingleRequests):
    """A fake that takes the place of both `Client` and `Api`."""

    def __init__(self, pace=None, proxies=3, *, has_exit_ips=True, fixed_exit=False):
        self.site = f"site-{next(_numbers)}.test"
        self.pace = pace
        self.has_exit_ips = has_exit_ips
        self.free = [f"192.0.2.{number}" for number in range(proxies)]
        self.fixed_exit = fixed_exit
        self.is_blocked = False
        self.leases = {}
        self.creates = []
        self.reports = []

    def api(self):
        return self

    def refusals(self):
        return [spec for spec in self.reports if spec["result"] == "RateLimited"]

    def counted(self, name):
        """Adds up one count over the latest totals of all senders."""
        totals = {spec["sender"]["id"]: spec["sender"]["totals"] for spec in self.reports}
        return sum(it.get(name, 0) for it in totals.values())

    def _grant(self, name, keeps_pace):
        exit = self.free.pop(0)
        status = {"proxyURL": f"http://{exit}:3128", "proxy": {"uid": exit}, "target": self.site}
        status |= {"exitIP": exit if self.has_exit_ips else None, "pace": self.pace if keeps_pace else None}
        status |= {"fixedExit": True} if self.fixed_exit else {}
        self.leases[name] = Lease(name, "", "Bound", status, keeps_pace)
        return self.leases[name]

    async def create(self, metadata, spec, patience):
        self.creates.append(spec)
        if self.is_blocked or not self.free:
            raise NoProxyAvailable("no", {"SiteBlocked" if self.is_blocked else "AtCapacity": ""}, retry_after=1)
        return self._grant(f"lease-{next(_numbers)}", spec.get("keepsPace", False))

    async def get(self, name):
        if self.is_blocked:
            raise ApiError(404, "NotFound", "gone", object_name=name)
        return self.leases[name]

    async def wait_while_pending(self, lease):
        return lease

    async def credentials(self, name):
        return self.leases[name].status["proxyURL"]

    async def renew(self, name, counts):
        return {"remainingSeconds": 300, "pace": self.pace}

    async def report(self, name, spec, dry_run):
        self.reports.append(spec)
        if spec.get("then") == "Replace":
            self._grant(name, self.leases[name].keeps_pace)
        binding = {"proxyUID": self.leases[name].status["proxy"]["uid"], "token": 0}
        if "pace" in spec and spec.get("retryAfterSeconds", 0) > 120:
            return {"phase": "Bound", "binding": binding, "restUntil": "2100-01-01T00:00:00Z"}
        phase = "Revoked" if self.is_blocked else "Bound"
        return {"phase": phase, "binding": binding, "pace": self.pace if "pace" in spec else None}

    async def delete(self, name, patience):
        self.free.append(self.leases.pop(name).status["proxy"]["uid"])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    """Shortens the pause after a refusal to 0.1 s, unless the site asks for more."""
    monkeypatch.setattr("crawl_leases._lease.pace.pause_after", lambda refusals, asked: max(0.1, asked or 0))


@pytest.fixture
def turns(monkeypatch):
    """The times at which requests have taken a turn."""
    times = []
    start = Timekeeper.start

    def record_and_start(keeper, now, **flags):
        times.append(now)
        start(keeper, now, **flags)

    monkeypatch.setattr(Timekeeper, "start", record_and_start)
    return times


def shortest_gap(times):
    """Returns the shortest time between two turns."""
    return min(later - earlier for earlier, later in itertools.pairwise(times))


# --- lease and alease ------------------------------------------------------------------------------


def test_one_request_takes_one_turn_however_it_reads_the_proxy(turns, monkeypatch):
    """Reads of `url` before the next `ok` belong to one request, and `exit_ip` takes no turn. So 3 rounds take 3."""
    monkeypatch.setattr(_lease, "SAME_REQUEST_SECONDS", 60)
    server = Server(pace(100))
    with lease(target=server.site, client=server) as proxy:
        for _ in range(3):
            assert proxy.url == proxy.url == proxy.requests["http"]
            assert proxy.exit_ip
            proxy.ok(bytes=10)
            assert proxy.exit_ip
        assert len(turns) == 3
        # Each of these two reads stands for a new request, and takes a turn.
        assert proxy.requests == proxy.requests
    assert len(turns) == 5
    assert shortest_gap(turns) >= GAP_AT_100
    assert sum(spec["pace"]["successes"] for spec in server.reports if "pace" in spec) == 3
    assert (server.counted("ok"), server.counted("bytes")) == (3, 30)


def test_a_program_that_reads_the_proxy_once_waits_in_its_reports(turns):
    server = Server(pace(100))
    with lease(target=server.site, client=server) as proxy:
        assert proxy.url
        for _ in range(5):
            proxy.ok()
    assert len(turns) == 5
    assert shortest_gap(turns) >= GAP_AT_100


def test_a_new_lease_for_each_request_keeps_the_rate_of_the_exit(turns):
    server = Server(pace(20), proxies=1)
    for _ in range(3):
        with lease(target=server.site, client=server) as proxy:
            assert proxy.url
    assert shortest_gap(turns) >= GAP_AT_20


@pytest.mark.parametrize("exits", [{}, {"has_exit_ips": False, "fixed_exit": True}], ids=["known IP", "unknown IP"])
def test_threads_report_one_refusal_and_keep_the_exit_after_the_pause(exits):
    """Two threads have requests on one exit, and both get a 429. The second began before the pause, so is no news."""
    server = Server(**exits)
    with lease(target=server.site, client=server) as proxy, ThreadPoolExecutor(1) as thread:
        first = thread.submit(lambda: proxy.exit).result()
        refused = monotonic()
        assert proxy.exit == first
        server.pace = pace(5)
        proxy.rate_limited(status=429)
        assert monotonic() >= refused + 0.1
        thread.submit(proxy.rate_limited, status=429).result()
        assert proxy.exit == first
    (refusal,) = server.refusals()
    assert "pace" in refusal
    assert "then" not in refusal


def test_a_refused_page_comes_before_one_that_has_waited_during_the_pause(monkeypatch, turns):
    # Otherwise a busy machine could let the new page go before the retry has its response.
    monkeypatch.setattr("crawl_leases._lease.pace.PROBE_SECONDS", 600)
    monkeypatch.setattr("crawl_leases._lease.pacer.PROBE_SECONDS", 600)
    server = Server()
    sent = []

    async def fetch(proxy, page):
        await proxy.ready()
        sent.append(page)
        proxy.ok()

    async def retry(proxy):
        await proxy.rate_limited(status=429)
        await fetch(proxy, "refused")

    async def crawl():
        async with alease(target=server.site, client=server, pace=True) as proxy, asyncio.timeout(TIMEOUT):
            await asyncio.gather(retry(proxy), fetch(proxy, "new"))

    asyncio.run(crawl())
    assert sent == ["refused", "new"]
    assert len(turns) == 2


def test_only_the_next_request_after_a_refusal_is_a_retry(monkeypatch):
    server = Server()
    ranks = []
    next_turn = Holding.next_turn

    async def record(holding, refused_at):
        ranks.append(refused_at)
        return await next_turn(holding, refused_at)

    async def crawl():
        async with alease(target=server.site, client=server, pace=True) as proxy, asyncio.timeout(TIMEOUT):
            await proxy.rate_limited(status=429)
            await proxy.ready()
            await proxy.ready()

    monkeypatch.setattr(Holding, "next_turn", record)
    asyncio.run(crawl())
    assert [rank < math.inf for rank in ranks] == [True, False]


@pytest.mark.parametrize(("refusals", "order"), [(1, [1, 2, 3, math.inf]), (2, [math.inf, 3, 1, 2])])
def test_the_page_that_was_refused_first_gets_the_first_turn_unless_that_has_failed(refusals, order):
    server = Server(pace(100))
    served = []

    async def take_turn(pacer, refused_at):
        await pacer.wait_turn(refused_at=refused_at)
        served.append(refused_at)

    async def line_up(pacer):
        pacer.keeper.paused_until = math.inf
        pacer.keeper.refusal_streak = refusals
        waiting = asyncio.gather(*(take_turn(pacer, refused_at) for refused_at in (math.inf, 3, 1, 2)))
        await asyncio.sleep(0)
        pacer.keeper.paused_until = -math.inf
        pacer.report_soon()  # The answer wakes the requests.
        await waiting

    with lease(target=server.site, client=server) as proxy:
        _background.submit(line_up(proxy._held().pacer)).result(TIMEOUT)
    assert served == order


def test_the_successes_before_a_refusal_reach_the_server_with_it():
    server = Server()
    with lease(target=server.site, client=server) as proxy:
        for _ in range(4):
            proxy.ok()
        proxy.rate_limited(status=429)
        (refusal,) = wait_for("the report of the refusal", server.refusals)
        assert refusal["sender"]["totals"] == {"ok": 4, "refusals": 1}


def test_a_refusal_that_outlasts_the_pauses_changes_the_exit():
    """The fake server answers a Retry-After above 120 s with a cooldown. A second report then asks for a new exit."""
    server = Server()
    with lease(target=server.site, client=server) as proxy:
        first = proxy.exit_ip
        proxy.rate_limited("3600", status=429)
        assert proxy.exit_ip != first
    pause, replacement = server.refusals()
    assert "pace" in pause
    assert pause.get("then") is None
    assert "pace" not in replacement
    assert replacement["then"] == "Replace"


@pytest.mark.parametrize(
    ("server", "options"),
    [({"has_exit_ips": False}, {}), ({}, {"pace": False}), ({}, {"target": None})],
    ids=["gateway", "turned off", "no target"],
)
def test_without_a_pause_a_refusal_changes_the_exit(server, options):
    server = Server(**server)
    with lease(**{"target": server.site, "client": server, **options}) as proxy:
        first = proxy.exit
        proxy.rate_limited("7", status=429)
        assert proxy.exit != first
    (refusal,) = server.refusals()
    assert refusal.pop("sender")["totals"] == {"refusals": 1}
    report = {"result": "RateLimited", "httpStatus": 429, "retryAfterSeconds": 7, "then": "Replace"}
    assert refusal == {**report, "inTraffic": True, "binding": first.binding}
    # Each of the options keeps the client from asking for a pace.
    assert ("keepsPace" in server.creates[0]) == (not options)


def test_alease_announces_a_pace_only_if_it_is_asked_to(turns):
    server = Server(pace(100))

    async def main():
        for options in ({}, {"pace": True}):
            async with alease(target=server.site, client=server, **options) as proxy:
                await asyncio.gather(*(proxy.ready() for _ in range(3)))
                assert proxy.url

    asyncio.run(main())
    assert [spec.get("keepsPace") for spec in server.creates] == [None, True]
    assert len(turns) == 3
    assert shortest_gap(turns) >= GAP_AT_100


def test_a_thread_that_waits_for_a_share_learns_of_a_block():
    """The lease's share of the ceiling is 0, so reading `url` waits. Its next report finds the lease revoked."""
    server = Server(pace(0, "Ceiling"))
    with ThreadPoolExecutor(1) as thread, lease(target=server.site, client=server) as proxy:
        reading = thread.submit(lambda: proxy.url)
        wait_for("a report", lambda: any(spec["pace"]["heldBack"] for spec in server.reports))
        server.is_blocked = True
        assert list(reading.exception(TIMEOUT).causes) == ["SiteBlocked"]


def test_wrong_arguments_are_refused_by_name():
    with pytest.raises(ConfigurationError, match="pace must be True or False"):
        lease("eu", pace=5)
    with lease(client=Server()) as proxy, pytest.raises(ConfigurationError, match="bytes"):
        proxy.ok(bytes=b"page")


# --- Sets of leases --------------------------------------------------------------------------------


def mark_as_working(ticket):
    """Makes the ticket's exit count as one that has served a page."""
    use_of(ticket).visit.succeed()


def failed_through(exit_names):
    """Returns the record of a page that these exits have just refused. With it, a request is a retry."""
    return Tried(exits=exit_names, with_error=(), at=monotonic())


class Crawler:
    """A set of leases for the server's site, with shortcuts for taking tickets."""

    def __init__(self, server, max_leases, requests_per_lease):
        self.leases = Pool(server, max_leases, requests_per_lease)
        self.wanted = Wanted(
            pool=None, target=server.site, selector=None, schemes=("http",), ttl=300, wait=60, name=None, pace=True
        )

    def ask(self, gives_up=lambda: False):
        """Returns the future of a ticket."""
        return self.leases.acquire(self.wanted, None, gives_up)

    def take(self):
        """Waits for a ticket."""
        return self.ask().result(TIMEOUT)

    def ask_for_retry(self, tried, gives_up=lambda: False):
        """Returns the future of a ticket for a page that has failed before."""
        return self.leases.acquire(self.wanted, tried, gives_up)

    def take_all(self, places):
        """Takes the places, and checks that no more are left. Each exit counts as one that has worked."""
        tickets = []
        for _ in range(places):
            tickets.append(self.take())
            mark_as_working(tickets[-1])
        assert self.ask(gives_up=lambda: True).result(TIMEOUT) is None
        return tickets

    def keep_busy(self, requests):
        """Each request ends at once, and is followed by another one."""

        def end(taken):
            if taken.exception() is None:
                mark_as_working(taken.result())
                self.leases.finish(taken.result(), "OK")
                self.ask().add_done_callback(end)

        for _ in range(requests):
            self.ask().add_done_callback(end)


@contextmanager
def crawler_of(server, max_leases=16, requests_per_lease=None):
    crawler = Crawler(server, max_leases, requests_per_lease)
    try:
        yield crawler
    finally:
        crawler.leases.close().result(TIMEOUT)
    assert server.leases == {}


@pytest.mark.parametrize(
    ("max_leases", "requests_per_lease", "places"), [(5, None, 5), (16, None, 12), (3, None, 3), (16, 1, 3)]
)
def test_leases_are_shared_when_the_pool_has_no_more(max_leases, requests_per_lease, places):
    """The server has three proxies. By default, up to four requests share a lease."""
    server = Server()
    with crawler_of(server, max_leases, requests_per_lease) as crawler:
        tickets = crawler.take_all(places)
        assert len({ticket.exit for ticket in tickets[:3]}) == 3
        if max_leases > 3:
            creates = len(server.creates)
            wanting = crawler.ask()
            wait_for("more demand", lambda: len(server.creates) > creates)
            assert not wanting.done()


def test_threads_that_take_leases_themselves_keep_the_limit_and_lose_no_count():
    server = Server()
    running = set()

    def fetch(_):
        ticket = crawler.take()
        assert ticket.exit not in running
        running.add(ticket.exit)
        sleep(0)
        running.remove(ticket.exit)
        crawler.leases.reports.count(ticket, bytes=1)
        crawler.leases.finish(ticket, "OK")

    def is_served_at_once():
        taken = crawler.ask()
        if taken.done():
            return True
        crawler.leases.finish(taken.result(TIMEOUT), "OK")
        return False

    with crawler_of(server, requests_per_lease=1) as crawler:
        for count in (1, 3, 8):
            with ThreadPoolExecutor(count) as threads:
                list(threads.map(fetch, range(200)))
        wait_for("a lease without a wait", is_served_at_once)
    # Three rounds of 200 requests have counted one byte each.
    assert server.counted("bytes") == 600


def test_a_slow_response_does_not_waste_the_turns_of_its_exit(turns):
    with crawler_of(Server(pace(100)), max_leases=1) as crawler:
        mark_as_working(crawler.take())
        assert all(taken.result(TIMEOUT) for taken in [crawler.ask() for _ in range(4)])
    assert shortest_gap(turns) >= GAP_AT_100


def test_requests_stop_overlapping_when_the_site_has_refused_that():
    """A request is refused while a slow one runs on the same exit. After the pause, the next waits for the slow one."""
    with crawler_of(Server(pace(100)), max_leases=1) as crawler:
        slow = crawler.take()
        mark_as_working(slow)
        refused = crawler.take()
        crawler.leases.reports.pause(refused, Refusal(refused.started, monotonic(), 503))
        crawler.leases.finish(refused)
        following = crawler.ask()
        wait_for("the end of the pause", lambda: use_of(slow).member.has_paused and not slow.is_pausing)
        assert crawler.leases.acquire(slow.wanted, None, lambda: True).result(TIMEOUT) is None
        assert not following.done()
        crawler.leases.finish(slow)
        assert following.result(TIMEOUT)


def test_a_retry_does_not_wait_for_the_turn_of_a_proven_exit_while_a_new_one_is_ready():
    with crawler_of(Server(pace(0.001), proxies=2)) as crawler:
        proven = crawler.take()
        new = crawler.take()
        mark_as_working(proven)
        # The interval is 1000 s, so this makes the new exit's next turn due now.
        use_of(new).pacer.keeper._last_turn -= 1000
        for ticket in (proven, new):
            crawler.leases.finish(ticket)
        tried = failed_through({"an exit that was left"})
        assert crawler.leases.acquire(new.wanted, tried, lambda: False).result(TIMEOUT).exit == new.exit


def test_before_the_first_page_a_retry_waits_for_a_busy_exit_if_the_free_ones_have_failed():
    with crawler_of(Server(proxies=3), max_leases=3) as crawler:
        busy, *refused = [crawler.take() for _ in range(3)]
        for ticket in refused:
            crawler.leases.feedback.suspect(ticket)
            crawler.leases.finish(ticket)
        tried = failed_through({refused[0].exit.name})
        assert crawler.ask_for_retry(tried, gives_up=lambda: True).result(TIMEOUT) is None
        retry = crawler.ask_for_retry(tried)
        mark_as_working(busy)
        crawler.leases.finish(busy, "OK")
        assert retry.result(TIMEOUT).exit == busy.exit


@pytest.mark.parametrize(("others", "pause", "waits"), [(2, 1, True), (2, 100, False), (1, 6, True)])
def test_a_retry_skips_an_untried_exit_only_if_its_pause_is_long_and_two_others_work(others, pause, waits):
    """A page has failed through all `others`, and the only untried exit pauses for `pause` seconds.

    `waits` says whether the retry waits for that exit, instead of using one of the others again.
    """
    with crawler_of(Server(proxies=others + 1), max_leases=others + 1) as crawler:
        paused, *working = [crawler.take() for _ in range(others + 1)]
        crawler.leases.reports.pause(paused, Refusal(paused.started, monotonic(), 429, pause))
        for ticket in (paused, *working):
            mark_as_working(ticket)
            crawler.leases.finish(ticket)
        wait_for("the pause", lambda: use_of(paused).member.has_paused)
        tried = failed_through({ticket.exit.name for ticket in working})
        retry = crawler.ask_for_retry(tried).result(TIMEOUT)
        assert (retry.exit == paused.exit) == waits


def test_a_broken_proxy_does_not_make_a_retry_wait_for_a_long_pause():
    """Of the two untried exits, one is broken and one pauses for 100 s. So the retry uses a tried one that works."""
    with crawler_of(Server(proxies=4), max_leases=4) as crawler:
        broken, paused, *working = [crawler.take() for _ in range(4)]
        crawler.leases.reports.pause(paused, Refusal(paused.started, monotonic(), 429, 100))
        for _ in range(3):
            crawler.leases.feedback.set_backoff(broken, broken.backoff.after_failure(monotonic()))
        for ticket in (broken, paused, *working):
            if ticket is not broken:
                mark_as_working(ticket)
            crawler.leases.finish(ticket)
        wait_for("the pause", lambda: use_of(paused).member.has_paused)
        tried = failed_through({ticket.exit.name for ticket in working})
        retry = crawler.ask_for_retry(tried).result(TIMEOUT)
        assert retry.exit in [ticket.exit for ticket in working]


def test_a_client_without_a_share_names_the_lease_that_has_it(monkeypatch, caplog):
    monkeypatch.setattr("crawl_leases._lease.pacer.NO_SHARE_SECONDS", 0.1)
    with crawler_of(Server(pace(0, "Ceiling") | {"heldBy": "crawler-dead"})) as crawler:
        crawler.ask()
        wait_for("the warning", lambda: "most of which lease crawler-dead has" in caplog.text)


def test_an_extra_request_of_a_lease_gets_its_turn_although_others_wait(turns):
    with crawler_of(Server(pace(100)), max_leases=1) as crawler:
        ticket = crawler.take()
        mark_as_working(ticket)
        crawler.keep_busy(4)
        assert crawler.leases.wait_turn(ticket).result(TIMEOUT)
    assert shortest_gap(turns) >= GAP_AT_100


def test_one_refusal_gives_all_leases_of_the_site_a_pace():
    server = Server()
    with crawler_of(server, max_leases=3) as crawler:
        tickets = crawler.take_all(3)
        server.pace = pace(5)
        crawler.leases.reports.pause(tickets[0], Refusal(tickets[0].started, monotonic(), 429))
        wait_for("all paces", lambda: all(use_of(ticket).member.rate == 5 for ticket in tickets))
        server.pace = None
        wait_for("the end of the limit", lambda: all(use_of(ticket).member.pace is None for ticket in tickets))
    assert len(server.refusals()) == 1


@pytest.mark.parametrize("limit", ["Ceiling", "SiteTotal"])
def test_a_crawler_has_many_leases_only_while_more_exits_help(limit, turns, monkeypatch, caplog):
    """With a rate for each exit, the crawler takes all three proxies. With one for the whole site, it keeps one."""
    monkeypatch.setattr(surplus, "SURPLUS_SECONDS", 0.2)
    server = Server(pace(100))
    with crawler_of(server) as crawler:
        crawler.keep_busy(8)
        wait_for("demand for a fourth lease", lambda: len(server.creates) > 3)
        server.pace = pace(20, limit)
        wait_for("the release of two leases", lambda: len(server.leases) == 1)
        count = len(turns)
        wait_for("more requests", lambda: len(turns) > count + 10)
        assert len(server.leases) == 1
        server.pace = pace(100)
        wait_for("more leases", lambda: len(server.leases) == 3)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_block_ends_all_leases_and_fails_the_waiting_requests():
    server = Server(pace(0, "Ceiling"))
    with crawler_of(server) as crawler:
        waiting = [crawler.ask() for _ in range(3)]
        wait_for("a report", lambda: server.reports)
        server.is_blocked = True
        assert [list(taken.exception(TIMEOUT).causes) for taken in waiting] == [["SiteBlocked"]] * 3
        assert list(crawler.ask().exception(TIMEOUT).causes) == ["SiteBlocked"]


@pytest.mark.parametrize("is_down", [False, True])
def test_the_end_of_a_crawl_waits_for_a_slow_server_but_not_for_one_that_is_down(is_down, monkeypatch):
    """`close` waits up to an hour for a slow delete, but not at all in an outage. The delete then goes on behind it."""
    monkeypatch.setattr("crawl_leases._lease.holding.RELEASE_PATIENCE", 0)
    monkeypatch.setattr("crawl_leases._lease.holding.SLOW_RELEASE_PATIENCE", 3600)
    server = Server()
    may_answer = asyncio.Event()

    async def delete(name, patience):
        if is_down:
            await may_answer.wait()
        else:
            await asyncio.sleep(0.1)
        await Server.delete(server, name, patience)

    crawler = Crawler(server, max_leases=1, requests_per_lease=None)
    crawler.take()
    server.delete = delete
    server.outage = ApiError(503, "ServiceUnavailable", "down") if is_down else None
    crawler.leases.close().result(TIMEOUT)
    assert bool(server.leases) == is_down
    _background.call(may_answer.set)
    wait_for("the release", lambda: not server.leases)
