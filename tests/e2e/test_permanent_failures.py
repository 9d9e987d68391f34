"""Tests failures that waiting cannot mend, such as a bad certificate. The program must get them after a few requests.

A control request is a GET of the front page. If that works, the failure belongs to the page.
"""

import asyncio

import aiohttp
import httpx
import impit
import pytest
from crawlee.errors import ProxyError
from crawling.node import connect
from crawling.web import FORBIDDEN
from test_nodejs import FETCH, requests_for, run

from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import LeaseTransport
from crawl_leases.requests import LeaseSession

UNAVAILABLE = (503, {}, "Unavailable")


async def get_verified(library, url):
    """Fetches the URL and verifies the site's certificate, which is self-signed."""
    match library:
        case "aiohttp":
            async with lease_session(LeaseMiddleware("six")) as session:
                await session.get(url)
        case "crawlee":
            async with LeaseHttpClient("six") as session:
                await session.send_request(url)
        case "httpx":
            with httpx.Client(transport=LeaseTransport("six")) as session:
                await asyncio.to_thread(session.get, url)
        case _:
            with {"requests": LeaseSession, "curl_cffi": CurlSession}[library]("six") as session:
                await asyncio.to_thread(session.get, url)


@pytest.fixture
def tunnels(shop):
    """A list that gets the exit of each request that a proxy receives for the site."""
    exits = []
    shop.proxy_error = exits.append
    return exits


@pytest.mark.group("more-crawls", main=["requests"])
@pytest.mark.parametrize("library", ["requests", "httpx", "aiohttp", "curl_cffi", "crawlee"])
def test_a_bad_certificate_is_final_after_two_exits_and_is_named(library, shop, tunnels, caplog):
    with pytest.raises((OSError, httpx.ConnectError, aiohttp.ClientError, impit.HTTPError, ProxyError)):
        asyncio.run(get_verified(library, shop.https))
    assert len(tunnels) == len(set(tunnels)) == 2
    assert "certificate is not accepted" in caplog.text


@pytest.mark.group("more-crawls")
def test_a_402_belongs_to_its_page_if_a_control_request_works(shop):
    shop.policy = lambda visit: (402, {}, "Pay") if visit.path == "/paid" else None
    with LeaseSession("six") as session:
        assert [session.get(shop.http + path).status_code for path in ("/", "/paid", "/")] == [200, 402, 200]
    assert len(requests_for(shop, "/paid")) == 6, "the first attempt and five retries"


@pytest.mark.group("node")
@pytest.mark.needs("npm")
@pytest.mark.parametrize("options", [{}, {"session": "reader"}], ids=["crawl", "session"])
def test_a_402_belongs_to_its_page_in_node(shop, options, capfd):
    shop.policy = lambda visit: (402, {}, "Pay") if visit.path == "/paid" else None
    text = """
        const fetch = leaseFetch({ ...options, deadline: 30 });
        await fetch(url);
        const paid = await fetch(`${url}/paid`);
        assert.deepEqual([paid.status, await paid.text(), (await fetch(url)).status], [402, "Pay", 200]);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, url=shop.http, options=options)
    assert len(requests_for(shop, "/paid")) == 3
    assert "LeaseWarning" not in capfd.readouterr().err


@pytest.mark.group("more-crawls")
def test_a_link_that_works_only_once_is_not_used_to_test_an_exit(shop):
    def policy(visit):
        is_used_link = "link" in visit.path and len(requests_for(shop, visit.path)) > 1
        return FORBIDDEN if is_used_link else None

    shop.policy = policy
    with LeaseSession("six") as session:
        assert [session.get(shop.http + path).status_code for path in ("/link1", "/crash", "/link2")] == [200, 500, 200]
    assert len(requests_for(shop, "/crash")) == 6, "the first attempt and five retries"
    assert len(requests_for(shop, "/link1")) == 1


@pytest.mark.group("more-crawls")
@pytest.mark.parametrize(("options", "status"), [({}, 503), ({"wait": 300}, 200)])
def test_a_call_waits_for_a_new_host_with_503_only_if_it_is_asked_to(shop, options, status):
    # The outage outlasts the first attempt and its five retries.
    shop.policy = lambda visit: UNAVAILABLE if len(shop.visits) <= 6 else None
    with LeaseSession("six", **options) as session:
        assert session.get(shop.http).status_code == status


@pytest.mark.group("node")
@pytest.mark.needs("npm")
def test_a_bad_certificate_and_a_503_are_final_in_node(web, shop, tunnels, capfd):
    down = web.site()
    down.page = UNAVAILABLE
    text = """
        const fetch = leaseFetch();
        await assert.rejects(fetch(untrusted), ({ cause }) => cause.code === "DEPTH_ZERO_SELF_SIGNED_CERT");
        assert.equal((await fetch(down)).status, 503);"""
    with connect("six") as forwarder:
        run(forwarder, FETCH + text, untrusted=shop.https, down=down.http)
    assert len(tunnels) == len(set(tunnels)) == 2
    assert len(down.visits) == 6
    assert "so check the certificate" in capfd.readouterr().err
