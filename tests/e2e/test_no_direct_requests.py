"""Tests clients and arguments with which a request could leave without a proxy, and so show the crawler's address.

Our adapters must either refuse them with a `ConfigurationError`, or use the lease all the same. `shop` is a fake site
that records where each request came from, and EXITS are the addresses of the proxies.
"""

import asyncio

import aiohttp
import httpx
import pytest
import requests
from crawling.web import EXITS

from crawl_leases import ConfigurationError, lease
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient
from crawl_leases.httpx import AsyncLeaseTransport, LeaseTransport
from crawl_leases.requests import LeaseSession


def get(library, transport, url):
    with library.Client(transport=transport("six")) as client:
        return client.get(url)


def async_get(library, transport, url):
    async def main():
        async with library.AsyncClient(transport=transport("six")) as client:
            return await client.get(url)

    return asyncio.run(main())


@pytest.mark.parametrize(
    ("fetch", "library", "transport", "message"),
    [
        (get, "httpx2", LeaseTransport, "a client of httpx2"),
        (async_get, "httpx2", AsyncLeaseTransport, "a client of httpx2"),
        (get, "httpx", AsyncLeaseTransport, "httpx.Client needs LeaseTransport"),
        (async_get, "httpx", LeaseTransport, "httpx.AsyncClient needs AsyncLeaseTransport"),
    ],
)
def test_an_unsupported_client_is_named(shop, fetch, library, transport, message):
    with pytest.raises(ConfigurationError, match=message):
        fetch(pytest.importorskip(library), transport, shop.http)
    assert shop.visits == []


def test_impit_cannot_be_told_to_leave_out_the_proxy(shop):
    async def main():
        async with LeaseHttpClient("six", impit={"proxy": None}) as client:
            await client.send_request(shop.http)

    with pytest.raises(ConfigurationError, match="remove proxy from impit"):
        asyncio.run(main())
    assert shop.visits == []


@pytest.mark.group("slow")
def test_a_lease_session_refuses_any_other_adapter_for_the_web(shop):
    class Direct(requests.adapters.BaseAdapter):
        def send(self, request, **arguments):
            return requests.get(shop.http)

        def close(self):
            pass

    with LeaseSession("six") as session:
        session.mount("http://", Direct())
        session.mount("own://", Direct())
        with pytest.raises(ConfigurationError, match="the mounted Direct"):
            session.get(shop.http)
        assert shop.visits == []
        assert session.get("own://page").ok


def test_a_request_class_of_aiohttp_keeps_the_guard(shop):
    class Request(aiohttp.ClientRequest):
        DEFAULT_HEADERS = {"X-Class": "mine"}

    async def main():
        async with lease_session(LeaseMiddleware("one"), request_class=Request) as session:
            await session.get(shop.http)
            await session.get(shop.http, middlewares=())

    with pytest.raises(ConfigurationError, match="without a proxy"):
        asyncio.run(main())
    assert [(visit.address, visit.headers["x-class"]) for visit in shop.visits] == [(EXITS[0], "mine")]


def test_no_proxy_and_redirects_do_not_bypass_the_lease(web, shop, monkeypatch):
    other = web.site()
    shop.policy = lambda visit: (302, {"Location": f"{other.http.upper()}/next"}, "")
    monkeypatch.setenv("no_proxy", f"{shop.host},{other.host}")
    with LeaseSession("six") as session:
        assert session.get(shop.http, proxies={"http": None, "no_proxy": "*"}).ok
    with lease("six") as proxy:
        assert requests.get(shop.http, proxies=proxy.requests).ok
    with httpx.Client(transport=LeaseTransport("six"), mounts={"http://": None}, follow_redirects=True) as client:
        assert client.get(shop.http).is_success
    assert len(other.visits) == 3, "each of the three clients has followed the redirect"
    assert {*shop.addresses(), *other.addresses()} <= set(EXITS)
