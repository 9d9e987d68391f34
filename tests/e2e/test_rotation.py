"""Tests crawls that rotate, which means that their leases move from exit to exit.

An exit that a crawl has found bad is on trial when the server hands it out again to test it. The benchmarks
`rate-limit` and `replicas` have the large pools and the default times.

In the client's constants, a visit is a lease's stay on one exit. `shop.visits` is something else: the requests that
the fake site has received. `shop.addresses()` is the exits from which they came.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from crawling.endless import Crawler
from crawling.node import connect
from crawling.proxy_sites import apply_site
from crawling.run import MIDDLEWARE, pages
from crawling.system import TIMEOUT, cooldowns, objects, pools, wait_for
from crawling.web import FORBIDDEN, WORKER, Site
from test_nodejs import FETCH, run, started

from crawl_leases import ConfigurationError, lease
from crawl_leases._adapter import adapter, routes
from crawl_leases._pool import rotation, speed, surplus
from crawl_leases.requests import LeaseSession

POOL = "turning"
EXITS = [f"127.0.{1 + WORKER}.{number}" for number in range(201, 207)]


def proxies(web):
    return [web._proxy(lambda _, exit=exit: exit, exit) for exit in EXITS]


@pytest.fixture(scope="module", autouse=True)
def pool(web):
    """Creates a pool with exits of its own, because a crawl avoids those that the sessions of other tests remember."""
    with pools(web, {POOL: (proxies(web), {"maxLeases": 1})}):
        yield


@pytest.fixture(autouse=True)
def short_visits(monkeypatch):
    """Makes a lease of this process want another exit after two requests, and ask for it almost at once."""
    for name, value in {"SHORTEST_VISIT": 0.1, "ASK_SECONDS": 0.1, "VISIT_REQUESTS": 2}.items():
        monkeypatch.setattr(rotation, name, value)


def fetch(session, url, count=1):
    """Fetches `count` pages in parallel, and checks that they succeed."""
    with ThreadPoolExecutor(count) as threads:
        responses = list(threads.map(session.get, pages(url, count)))
        assert all(response.ok for response in responses)


def repeat_until(what, step, condition, timeout=TIMEOUT):
    """Calls `step` at least once, and again until `condition` returns something true. Returns that value."""

    def step_and_check():
        step()
        return condition()

    return wait_for(what, step_and_check, timeout)


def lease_count():
    return len(objects("proxyleases"))


def test_a_crawl_with_two_leases_uses_the_whole_pool(shop):
    shop.delay = 0.2
    with LeaseSession(POOL, max_leases=2) as session:
        repeat_until("all exits", lambda: fetch(session, shop.http, 4), lambda: set(shop.addresses()) == set(EXITS))
        assert lease_count() == 2


@pytest.mark.group("slow", main=["alone"])
@pytest.mark.parametrize("options", [{}, {"session": "account"}, {"rotate": False}], ids=["alone", "session", "off"])
def test_a_crawl_that_may_have_logged_in_keeps_its_exit_while_another_rotates(web, shop, options):
    """The second crawl serves as a clock. While it goes through four exits, the first one must stay on its own."""
    other = web.site()
    with LeaseSession(POOL, **options) as staying, LeaseSession(POOL, rotate=True) as rotating:

        def fetch_with_both():
            fetch(staying, shop.http)
            fetch(rotating, other.http)

        repeat_until("four exits", fetch_with_both, lambda: len(other.addresses()) >= 4)
    assert len(shop.addresses()) == 1


@pytest.mark.group("slow")
def test_the_retries_of_a_bad_page_do_not_move_a_crawl_that_has_logged_in(shop):
    """/crash always gets 500, so it is retried. The four pages after it must use the exit of the first page."""
    with LeaseSession(POOL) as session:
        statuses = [session.get(f"{shop.https}/{path}", verify=False).status_code for path in ["in", "crash", *"abcd"]]
    assert statuses == [200, 500, 200, 200, 200, 200]
    assert {visit.address for visit in shop.visits[-4:]} == {shop.visits[0].address}


@pytest.mark.group("slow")
def test_a_crawl_of_one_host_keeps_the_connections_of_the_exits_that_it_returns_to(web, shop, monkeypatch):
    """When the crawl returns to its first exit, it must use the same pool of connections as before.

    A route is what the client keeps open for one exit. With MAX_ROUTES = 0, only the extra routes for a crawl of few
    hosts can keep that pool. It needs one password, because a login for each lease never comes back.
    """

    def returns_to_exit():
        response = session.get(shop.https, verify=False)
        # The page's text names its exit, and `_pool` is urllib3's pool of connections.
        connections = response.raw._pool
        first_connections = connections_by_exit.setdefault(response.text, connections)
        assert connections is first_connections
        is_at_first_exit = shop.visits[-1].address == shop.visits[0].address
        return len(connections_by_exit) > 2 and is_at_first_exit

    monkeypatch.setattr(routes, "MAX_ROUTES", 0)
    connections_by_exit = {}
    with (
        pools(web, {"returning": (proxies(web), {"maxLeases": 1})}, per_lease=False),
        LeaseSession("returning", rotate=True, max_leases=1) as session,
    ):
        wait_for("the first exit again", returns_to_exit)


def test_a_session_cannot_rotate():
    with pytest.raises(ConfigurationError, match="a session keeps its exit"):
        LeaseSession(POOL, session="account", rotate=True)


def test_a_lease_stays_until_the_program_has_read_a_streamed_body(web, shop):
    """The lease for `shop` must not move while a body is unread, although that for the other site moves twice."""
    other = web.site()
    with LeaseSession(POOL, rotate=True, max_leases=1) as session:

        def fetch_both_sites():
            fetch(session, shop.http)
            fetch(session, other.http)

        streamed = session.get(shop.http, stream=True)
        repeat_until("three exits", fetch_both_sites, lambda: len(other.addresses()) >= 3)
        assert len(shop.addresses()) == 1
        # This reads the body, so the lease may move from now on.
        assert "Hello" in streamed.text
        repeat_until("another exit", lambda: fetch(session, shop.http), lambda: len(shop.addresses()) > 1)


@pytest.mark.group("slow")
def test_a_spider_and_an_adapter_take_turns_on_one_exit(shop):
    """The pool `one` has a single slot, and the spider never ends. It must give the slot up, and get it back."""
    shop.delay = 0.5
    with Crawler("scrapy", f"{shop.http}/spider", DOWNLOADER_MIDDLEWARES=MIDDLEWARE, CRAWL_LEASES_POOL="one") as spider:
        wait_for("the spider", lambda: shop.visits)
        with LeaseSession("one", wait=60) as session:
            fetch(session, shop.http)
            wait_for("the spider's next turn", lambda: shop.visits[-1].path.startswith("/spider"))
        assert spider.lost == []


@pytest.mark.group("slow")
def test_a_crawl_that_waits_for_a_rate_takes_extra_leases_and_releases_them(shop, monkeypatch):
    """The default number of leases is lowered to two, but 16 parallel pages wait for the rate of each exit.

    So the crawl takes all six exits. Once it fetches one page at a time, it releases the extra ones.
    """
    monkeypatch.setattr(adapter, "MAX_LEASES", 2)
    apply_site(shop, maxRequestsPerSecondPerExit=4)
    with LeaseSession(POOL) as session:
        repeat_until("extra leases", lambda: fetch(session, shop.http, 16), lambda: lease_count() >= 6)
        monkeypatch.setattr(surplus, "UNNEEDED_SECONDS", 1)
        shop.delay = 0.3
        repeat_until("their release", lambda: fetch(session, shop.http), lambda: lease_count() <= 2)


def test_a_crawl_that_rotates_finds_a_ban(shop):
    shop.policy = lambda visit: FORBIDDEN if visit.address == EXITS[3] else None
    shop.delay = 0.2
    with LeaseSession(POOL, max_leases=2) as session:
        # If the server moves the lease away, it returns to the exit once a minute, so a cooldown needs two minutes.
        banned = repeat_until(
            "the cooldown", lambda: fetch(session, shop.http, 4), lambda: cooldowns(shop), timeout=300
        )
        assert banned == {EXITS[3]}


@pytest.mark.group("slow")
def test_a_crawl_leaves_a_slow_exit_and_the_next_crawl_does_not_get_it(shop, monkeypatch):
    """An exit that the crawl has not used yet becomes slow. Once it has left that, no new crawl may get it."""

    def has_left():
        fetch(session, shop.http)
        return slow in shop.addresses() and shop.visits[-1].address != slow

    # This many pages are enough to call an exit slow.
    monkeypatch.setattr(speed, "FEWEST_PAGES", 2)
    with LeaseSession(POOL, rotate=True, max_leases=1) as session:
        repeat_until("two exits", lambda: fetch(session, shop.http), lambda: len(shop.addresses()) >= 2)
        slow = next(exit for exit in EXITS if exit not in shop.addresses())
        shop.latency = lambda exit: 1.5 if exit == slow else 0
        wait_for("the end of the slow visit", has_left)
    for _ in EXITS:
        with LeaseSession(POOL) as session:
            fetch(session, shop.http)
        assert shop.visits[-1].address != slow


def leased_exits() -> set[str]:
    return {item["status"]["exitIP"] for item in objects("proxyleases")}


def make_bad_exit(shop: Site) -> str | None:
    """Rotates a lease away from its exit, and returns that exit. A crawl gets it on trial a minute later."""
    with lease(POOL, target=shop.host) as proxy:
        bad = proxy.exit_ip
        proxy.rotate()
    return bad


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("has_other", [True, False])
def test_a_post_avoids_an_exit_on_trial_unless_no_other_is_free(
    shop: Site, monkeypatch: pytest.MonkeyPatch, has_other: bool
) -> None:
    """GETs move the lease until it holds the bad exit, on trial. The next request is a POST.

    A POST that fails may not be repeatable, so it takes the bad exit only if other leases hold the five good ones.
    """

    def rotates_to_bad_exit() -> bool:
        """Sends a GET, after which the lease moves. Returns whether it now holds the bad exit, still unused."""
        session.get(shop.http)
        used_exit = shop.visits[-1].address
        next_exits = wait_for("the next exit", lambda: leased_exits() - {used_exit})
        return bad in next_exits

    monkeypatch.setattr(rotation, "VISIT_REQUESTS", 1)
    bad = make_bad_exit(shop)
    with LeaseSession(POOL, rotate=True, max_leases=1) as session, ExitStack() as others:
        wait_for("the trial", rotates_to_bad_exit, timeout=300)
        if not has_other:
            for _ in EXITS[1:]:
                others.enter_context(lease(POOL, target=shop.host))
        assert session.post(shop.http).ok
    if has_other:
        assert bad not in shop.addresses()
    else:
        assert bad in shop.addresses()


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_post_avoids_an_exit_on_trial_in_node(shop: Site) -> None:
    """The first program sends GETs until one hangs at the bad exit, which keeps that exit on trial.

    Meanwhile a second program sends ten POSTs through the same forwarder, and none may reach that exit.
    """

    def hang_at_bad_exit(exit: str) -> float:
        if exit == bad:
            trials.append(exit)
            return 300
        return 0.2

    bad = make_bad_exit(shop)
    trials = list[str]()
    shop.latency = hang_at_bad_exit
    start = FETCH + "const fetch = leaseFetch({ tls });"
    gets = "while ((await fetch(url)).ok);"
    posts = 'for (let n = 0; n < 10; n++) assert.ok((await fetch(url, { method: "POST" })).ok);'
    with connect(POOL) as forwarder, started(forwarder, start + gets, url=shop.https):
        try:
            wait_for("the trial", lambda: trials, timeout=300)
            run(forwarder, start + posts, url=shop.https)
            assert trials == [bad]
        finally:
            # This ends the loop of the first program.
            shop.page = 404, {}, "the end"
