"""Tests fallback pools. Crawlers ask for a cheap pool that a site refuses, and must get their pages through a dear one.

The server calls a pool closed for a site that refuses its exits, and later tries it again. A section is the part of a
site whose paths have the same beginning.
"""

import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from crawling.endless import Crawler
from crawling.node import connect
from crawling.proxy_sites import site_status
from crawling.run import Run, crawl, pages
from crawling.system import cooldowns, killed, kubectl, namespace, pools, wait_for
from crawling.usage import usage
from crawling.web import EXITS, FORBIDDEN
from test_nodejs import FETCH, run

from crawl_leases import NoProxyAvailable
from crawl_leases.requests import LeaseSession

pytestmark = pytest.mark.filterwarnings("ignore:Unverified HTTPS")

CHEAP = EXITS[:4]
#: The dear pool's price for a gigabyte. With it, the cost is the number of megabytes.
PRICE = "1000"
PAGE = (200, {}, "x" * 20_000)
#: The last seconds before a kill of the server, whose sums may be lost.
UNSAVED_SECONDS = 10
_numbers = itertools.count()


@contextmanager
def two_pools(web, *, gateway=False, exits=4, **spec):
    """Yields the names of a cheap pool and its dear fallback pool. They are new, so their budget is unspent.

    The cheap pool has the first `exits` proxies. The dear one has the last two or, with `gateway`, a rotating gateway.
    `spec` has further fields for the dear pool.
    """
    number = next(_numbers)
    cheap = f"cheap-{number}"
    dear = f"dear-{number}"
    members = {"maxLeases": 8}
    if gateway:
        members["exit"] = {"mode": "Rotating"}
    wanted = {
        dear: ([web.rotating] if gateway else web.static[4:], members),
        cheap: (web.static[:exits], {"maxLeases": 8}),
    }
    with pools(web, wanted, {cheap: {"fallbackPools": [dear]}, dear: {"pricePerGB": PRICE, **spec}}):
        yield SimpleNamespace(cheap=cheap, dear=dear)


@pytest.fixture
def pool(web):
    with two_pools(web) as names:
        yield names


def close(site, section="/"):
    """Makes the site refuse the cheap exits for all paths that start with `section`."""
    site.page = PAGE
    site.policy = lambda visit: FORBIDDEN if visit.address in CHEAP and visit.path.startswith(section) else None


def closed_pools(site):
    return [pool["name"] for pool in site_status(site).get("closedPools", ())]


def paid_paths(site):
    """The paths of the requests that came through the dear pool."""
    return [visit.path for visit in site.visits if visit.address not in CHEAP]


def true_cost(site):
    """What the bytes in the dear pool's tunnels to this site cost at PRICE."""
    return sum(count for exit, count in site.bytes.items() if exit not in CHEAP) / 1e6


def set_budget(pool, budget):
    kubectl("patch", "proxypool", pool.dear, "--type=merge", "-p", json.dumps({"spec": {"budgetPerDay": budget}}))


@pytest.mark.group("slow")
@pytest.mark.alone
def test_a_spider_pays_only_for_the_closed_site_and_a_restart_keeps_the_sums(web, shop, pool, tmp_path):
    close(shop)
    other = web.site()
    urls = pages(shop.https, 40) + pages(other.https, 20)
    spider = crawl(tmp_path, urls, CRAWL_LEASES_POOL=pool.cheap)
    assert spider.parsed == set(urls)
    assert "giving up" not in spider.log
    assert spider.log.count(f"has come through pool {pool.dear}") == 1
    with killed("lease-apiserver", gently=True):
        pass
    rows = json.loads(kubectl("px", "top", "--since=2d", "--by=site,pool", "-o", "json"))
    (paid,) = [row for row in rows if row["cost"] and row["site"] in (shop.host, other.host)]
    assert (paid["site"], paid["pool"], paid["pages"]) == (shop.host, f"{namespace()}/{pool.dear}", 40)
    assert paid["cost"] == pytest.approx(true_cost(shop), rel=0.15)
    assert usage(shop)["refusals"] == sum(visit.was_refused for visit in shop.visits)
    assert paid_paths(other) == []


def wait_for_move(session, site):
    """Fetches pages until one needs no retry, which shows that the crawler goes straight to the fallback pool."""

    def needs_one_request():
        earlier = len(site.visits)
        assert session.get(f"{site.http}/{earlier}").ok
        return len(site.visits) == earlier + 1

    wait_for("the move of the crawler", needs_one_request)


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize("kind", [{"gateway": True}, {"exits": 1}], ids=["gateway", "one"])
def test_a_second_crawler_goes_straight_to_the_fallback_pool(web, shop, kind):
    close(shop)
    with two_pools(web, **kind) as pool:
        with LeaseSession(pool.cheap) as session:
            wait_for_move(session, shop)
        shop.visits.clear()
        with LeaseSession(pool.cheap) as second:
            assert second.get(shop.http).ok
            assert len(shop.visits) == 1


def test_an_account_keeps_the_exit_through_which_its_first_page_came(shop, pool):
    close(shop)
    with LeaseSession(pool.cheap, session="me") as session:
        wait_for_move(session, shop)
    assert len(set(shop.addresses()) - set(CHEAP)) == 1


def test_only_the_pages_of_a_closed_section_are_paid_for(shop, pool):
    """Only /search refuses the cheap exits, so its pages fall back one by one, and the pool stays open.

    Three kinds of request cannot fall back, and get the 403: one whose body can be sent only once, one without retries,
    and one of a sticky session.
    """
    close(shop, "/search")
    with LeaseSession(pool.cheap) as session:
        for number in range(8):
            assert session.get(f"{shop.http}/page/{number}").ok
            assert session.get(f"{shop.http}/search/{number}").ok
        assert session.post(f"{shop.http}/search/once", data=iter([b"a"])).status_code == 403
        assert paid_paths(shop) == pages("", 8, "search")
        assert session.get(f"{shop.http}/forbidden").status_code == 403
    assert closed_pools(shop) == []
    assert cooldowns(shop) == set()
    for options in ({"retries": 0}, {"session": "me"}):
        with LeaseSession(pool.cheap, **options) as session:
            assert session.get(shop.http).ok
            assert session.get(f"{shop.http}/search").status_code == 403


@pytest.mark.group("slow")
def test_a_page_waits_for_the_budget_and_says_why(web, shop, caplog, monkeypatch):
    """The first page uses up the dear pool's budget, so the next one finds no proxy.

    The third one waits, and tries the cheap pool again every WAIT_SECONDS. It comes that way when the site opens, so
    only the first page was paid for.
    """
    monkeypatch.setattr("crawl_leases._page.fallback.WAIT_SECONDS", 4)
    monkeypatch.setattr("crawl_leases._log.crawl_log.LINE_SECONDS", 3)
    close(shop)
    with two_pools(web, budgetPerDay="0.01") as pool:
        with LeaseSession(pool.dear) as session:
            session.get(shop.http)
        with LeaseSession(pool.cheap, wait=6) as session, pytest.raises(NoProxyAvailable):
            session.get(shop.http)
        caplog.clear()
        with ThreadPoolExecutor() as threads, LeaseSession(pool.cheap) as session:
            waiting = threads.submit(session.get, shop.http)
            wait_for("the reason", lambda: "budgetPerDay" in caplog.text)
            shop.policy = lambda visit: None
            assert waiting.result(90).ok
            assert len(paid_paths(shop)) == 1


@pytest.mark.group("slow")
def test_a_forbidden_page_stops_waiting_when_its_fallback_pool_is_cordoned(shop, pool, monkeypatch):
    """A refused page waits for the fallback pool before it is given up. With that pool cordoned, it gets its 403."""
    monkeypatch.setattr("crawl_leases._page.fallback.WAIT_SECONDS", 2)
    shop.policy = lambda visit: FORBIDDEN if visit.path == "/forbidden" else None
    with LeaseSession(pool.cheap, ttl=15, wait=60) as session:
        assert session.get(shop.http).ok
        kubectl("px", "cordon", "--pool", pool.dear)
        assert session.get(f"{shop.http}/forbidden").status_code == 403
        assert session.get(shop.http).ok


@pytest.mark.group("crashes")
@pytest.mark.alone
def test_a_budget_holds_over_a_kill_and_loses_no_page(web, shop, tmp_path):
    """The server is killed when half of the budget is spent, and must remember that afterwards.

    The spider then waits at the end of the budget, and gets its other pages when the budget is raised.
    """
    close(shop)
    shop.delay = 0.5
    urls = pages(shop.https, 120)
    renewal_seconds = 5
    settings = {"CRAWL_LEASES_TTL": 3 * renewal_seconds, "CONCURRENT_REQUESTS": 2}
    pages_per_second = settings["CONCURRENT_REQUESTS"] / shop.delay
    _, _, body = PAGE
    cost_per_second = pages_per_second * len(body) / 1e6
    with (
        two_pools(web, budgetPerDay="1") as pool,
        Run(tmp_path, urls, CRAWL_LEASES_POOL=pool.cheap, **settings) as spider,
    ):
        wait_for("the closed pool", lambda: closed_pools(shop))
        wait_for("half of the budget", lambda: usage(shop)["cost"] > 0.5)
        with killed("lease-apiserver"):
            pass
        wait_for("the reason", lambda: "budgetPerDay" in spider.log)
        assert closed_pools(shop) == [pool.cheap]
        # The budget of 1 may be exceeded by what was not yet reported, and by what the kill has lost.
        assert 0.85 < true_cost(shop) < 1 + (renewal_seconds + UNSAVED_SECONDS) * cost_per_second
        with LeaseSession(pool.cheap, wait=5) as session, pytest.raises(NoProxyAvailable, match="budgetPerDay"):
            session.get(shop.http)
        set_budget(pool, "100")
        shop.delay = 0
    assert spider.parsed == set(urls)


@pytest.mark.group("more-crawls")
def test_a_crawl_returns_when_its_site_opens(shop, pool):
    close(shop)
    shop.delay = 0.5
    with Crawler("requests", shop.http, pool=pool.cheap, ttl=15) as crawler:
        wait_for("the closed pool", lambda: closed_pools(shop))
        wait_for("the move", lambda: all(visit.address not in CHEAP for visit in shop.visits[-100:]))
        shop.policy = lambda visit: None
        wait_for("the reopening of the pool", lambda: not closed_pools(shop), timeout=180)
        wait_for("the return", lambda: all(visit.address in CHEAP for visit in shop.visits[-100:]))
        assert crawler.lost == []


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("section", ["/", "/search"], ids=["site", "section"])
def test_fetch_falls_back_in_node(shop, pool, section):
    close(shop, section)
    shop.delay = 0.05
    urls = [f"{shop.https}/{kind}/{number}" for number in range(12) for kind in ("page", "search")]
    text = """
        const fetch = leaseFetch({ tls });
        for (const url of urls) {
            const response = await fetch(url);
            assert.equal(response.status, 200, url);
            await response.text();
        }"""
    with connect(pool.cheap) as forwarder:
        run(forwarder, FETCH + text, urls=urls)
    if section == "/":
        wait_for("the closed pool", lambda: closed_pools(shop) == [pool.cheap])
    else:
        assert paid_paths(shop) == pages("", 12, "search")
        assert closed_pools(shop) == []
    assert usage(shop)["cost"] == pytest.approx(true_cost(shop), rel=0.15)
    assert usage(shop)["refusals"] == sum(visit.was_refused for visit in shop.visits)


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_page_waits_out_a_429_in_a_rotating_fallback_pool_in_node(web, shop):
    """The fallback pool gets 429 for its first 25 seconds, and the cheap one always 403. The page must outlast that."""
    paid_at = []

    def policy(visit):
        if visit.address in CHEAP:
            return FORBIDDEN
        paid_at.append(time.monotonic())
        return (429, {"Retry-After": "5"}, "Later") if paid_at[-1] < paid_at[0] + 25 else None

    shop.policy = policy
    with two_pools(web, gateway=True) as pool, connect(pool.cheap) as forwarder:
        run(forwarder, FETCH + "assert.equal((await leaseFetch({ tls })(url)).status, 200);", url=shop.https)
