"""Tests that a crawl which keeps its exit, because it has a session or has sent a POST, leaves it only if it is bad.

The fixture `expect` runs a test once with each library.
"""

from urllib.parse import urlsplit

import pytest
from crawling.run import crawl, pages
from crawling.system import cooldowns, pools
from crawling.vendor_pools import Meter
from crawling.web import FORBIDDEN
from test_adapters import LIBRARIES, client
from test_nodejs import FETCH, forwarder, run  # noqa: F401

from crawl_leases.requests import LeaseSession

pytestmark = [pytest.mark.group("slow"), pytest.mark.filterwarnings("ignore:Unverified HTTPS")]
NOT_IN_YOUR_COUNTRY = (451, {}, "Not in your country")
#: A program that prints nothing, but fails unless its requests get these statuses. An error counts as 0.
NODE_PROGRAM = """
    const leased = leaseFetch({ tls, ...options });
    const statuses = [];
    for (const [method, url] of requests) {
        const response = await leased(url, { method }).catch(() => undefined);
        await response?.text();
        statuses.push(response?.status ?? 0);
    }
    assert.deepEqual(statuses, expected);"""


@pytest.fixture(params=[*LIBRARIES, pytest.param("node", marks=[pytest.mark.group("node"), pytest.mark.needs("npm")])])
def expect(request, shop):
    """Returns a function that sends requests one after the other, and checks their statuses."""

    def with_python(requests, expected, **options):
        with client(request.param, "six", **options) as fetch:
            assert [status_of(fetch, method, url) for method, url in requests] == expected

    def with_node(requests, expected, **options):
        url = request.getfixturevalue("forwarder")
        run(url, FETCH + NODE_PROGRAM, requests=requests, expected=expected, options=options)

    yield with_node if request.param == "node" else with_python
    assert cooldowns(shop) == set()


def status_of(fetch, method, url):
    """Returns the status of the response, or 0 if the request has raised an error."""
    try:
        return fetch(url, b"a=1" if method == "POST" else None)
    except Exception:
        return 0


def gets(shop, count):
    return [("GET", url) for url in pages(shop.https, count)]


def cut_first_exit(shop, after=0):
    """The site cuts the connections of the exit that comes first, once it has served `after` pages."""
    exits = []

    def latency(exit):
        exits.append(exit)
        if exit == exits[0] and len(shop.visits) >= after:
            raise OSError("cut")
        return 0

    shop.latency = latency


def test_a_session_leaves_an_exit_that_stops_working(expect, shop):
    cut_first_exit(shop, after=2)
    expect(gets(shop, 4), [200] * 4, session=shop.host)
    assert shop.visits[0].address != shop.visits[-1].address


def test_a_session_leaves_an_unhealthy_proxy_although_no_comparison_can_decide(web, shop):
    """The site fails every request without the cookie, so an anonymous test of another exit proves nothing."""
    shop.policy = lambda visit: None if "cookie" in visit.headers else (500, {}, "Oops")
    shop.page = 200, {"Connection": "close"}, "Hello"
    proxies = {urlsplit(url).hostname: Meter(web, url) for url in web.static[:2]}
    lines = [proxy.lines(1) for proxy in proxies.values()]
    spec = {"healthCheck": {"intervalSeconds": 5, "failureThreshold": 1}}
    with pools(web, {"mortal": (lines, spec)}), LeaseSession("mortal", session=shop.host, deadline=100) as session:
        session.cookies["account"] = "7"
        assert session.get(shop.http).ok
        proxies[shop.visits[0].address].is_down = True
        assert session.get(shop.http).ok
    assert shop.visits[0].address != shop.visits[-1].address


def test_a_session_leaves_a_first_exit_that_is_cut(expect, shop):
    cut_first_exit(shop)
    expect(gets(shop, 2), [200] * 2, session=shop.host)


@pytest.mark.parametrize("has_session", [False, True])
def test_a_loop_of_posts_loses_only_three_to_an_exit_that_is_cut(expect, shop, has_session):
    cut_first_exit(shop)
    options = {"session": shop.host} if has_session else {}
    expect([("POST", url) for url in pages(shop.https, 6)], [0] * 3 + [200] * 3, **options)
    # A session tests another exit with a request for the front page before it moves.
    control_requests = [("GET", "/", b"")] if has_session else []
    assert [(visit.method, visit.path, visit.body) for visit in shop.visits[:-3]] == control_requests


def test_a_login_outlasts_a_first_page_that_is_forbidden(expect, shop):
    requests = [("POST", f"{shop.https}/login"), ("GET", f"{shop.https}/forbidden"), *gets(shop, 2)]
    expect(requests, [200, 403, 200, 200], session=shop.host)
    assert {visit.address for visit in shop.visits[-2:]} == {shop.visits[0].address}


def test_a_session_leaves_the_only_exit_that_gets_an_odd_status(expect, shop):
    """451 is not a known status of bans, so the session moves only after it has got five of them."""
    shop.ban_first(response=NOT_IN_YOUR_COUNTRY)
    expect(gets(shop, 7), [451] * 5 + [200] * 2, session=shop.host)


@pytest.mark.parametrize("trouble", ["cut later", "cut at once", "forbidden"])
def test_an_account_of_scrapy_leaves_a_bad_exit(shop, tmp_path, trouble):
    if trouble == "forbidden":
        shop.ban_first(response=FORBIDDEN)
    else:
        cut_first_exit(shop, after=2 if trouble == "cut later" else 0)
    urls = [(url, {"lease_account": shop.host}) for url in pages(shop.https, 4)]
    assert len(crawl(tmp_path, urls, CRAWL_LEASES_POOL="six").parsed) == len(urls)
