"""Tests two kinds of odd input with each adapter.

If the server rejects a URL's host as a lease's target, the program must get its library's own error for a bad URL.
A huge value for an option must either mean "no limit", or be refused with the option's name.
"""

import asyncio
import pickle
import sys

import aiohttp
import curl_cffi
import httpx
import impit
import pytest
import requests
from crawlee.crawlers import HttpCrawler
from crawlee.storage_clients import MemoryStorageClient
from crawlee.storages import RequestQueue
from crawling.run import crawl
from test_adapters import client, each_library

from crawl_leases import ApiError, lease
from crawl_leases.crawlee import LeaseHttpClient, lease_crawler
from crawl_leases.curl_cffi import LeaseSession as CurlSession
from crawl_leases.httpx import LeaseTransport

pytestmark = pytest.mark.group("slow")
BAD_URLS = ["https://www.shop.test,/", "https://a-.shop.test/", f"http://{'a.' * 130}test/", "http://a!b.test/"]
#: The exception classes with which a program that uses each library can catch the error.
ERRORS = {
    "requests": [requests.exceptions.InvalidURL],
    "httpx": [httpx.InvalidURL, httpx.HTTPError],
    "aiohttp": [aiohttp.InvalidURL],
    "crawlee": [impit.InvalidURL],
    "curl_cffi": [curl_cffi.requests.exceptions.InvalidURL],
}


@each_library
def test_a_bad_host_raises_the_error_of_the_library(library, shop):
    errors = ERRORS[library.removeprefix("async ")]
    shop.policy = lambda visit: (302, {"Location": BAD_URLS[0]}, "") if visit.path == "/away" else None
    # Crawlee follows a redirect through the proxy of the first URL.
    redirects = [] if library == "crawlee" else [f"{shop.http}/away"]
    with client(library, "six") as fetch:
        for url in BAD_URLS + redirects:
            with pytest.raises(ApiError, match=r"spec\.target") as raised:
                fetch(url)
            for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
                assert all(isinstance(error, kind) for kind in errors)
                assert error.fields == {"spec.target"}
                assert str(error) == str(raised.value)
        assert fetch(shop.http) == 200


@pytest.mark.parametrize("url", ["/page/2", "", "https:///page", "mailto:me@shop.test", "javascript:void(0)"])
def test_a_link_without_a_host_raises_the_error_of_httpx(url, web):
    for transport in httpx.HTTPTransport(), LeaseTransport("six"):
        with httpx.Client(transport=transport) as session, pytest.raises(httpx.UnsupportedProtocol):
            session.get(url)


@pytest.mark.parametrize("url", ["/page/2", "", "https:///"])
def test_a_link_without_a_host_raises_the_error_of_curl_cffi(url, web):
    with CurlSession("six") as session, pytest.raises(curl_cffi.requests.exceptions.InvalidURL):
        session.get(url)


def test_a_bad_host_fails_only_its_own_request_in_scrapy(shop, tmp_path):
    shop.policy = lambda visit: (302, {"Location": "http://b-.shop.test/"}, "") if visit.path == "/away" else None
    run = crawl(tmp_path, [*BAD_URLS, "https:///", f"{shop.http}/away", f"{shop.http}/page"])
    assert run.parsed == {f"{shop.http}/page"}
    # The two further errors are those of the URL without a host, and of the redirect.
    assert sum("InvalidURL" in result.get("error", "") for result in run.results.values()) == len(BAD_URLS) + 2


@pytest.mark.parametrize("obeys_robots_txt", [False, True])
def test_a_bad_host_fails_only_its_own_request_in_crawlee(obeys_robots_txt, shop):
    async def run():
        storage = MemoryStorageClient()
        queue = await RequestQueue.open(alias=f"bad-urls-{obeys_robots_txt}".lower(), storage_client=storage)
        arguments = {"storage_client": storage, "request_manager": queue, "respect_robots_txt_file": obeys_robots_txt}
        crawler = lease_crawler(HttpCrawler, LeaseHttpClient("six"), configure_logging=False, **arguments)

        @crawler.router.default_handler
        async def parse(context):
            parsed.append(context.request.url)

        @crawler.failed_request_handler
        async def fail(context, error):
            errors.append({"type": type(error).__name__, "retries": context.request.retry_count})

        await crawler.run([BAD_URLS[1], f"{shop.http}/page"])

    parsed = []
    errors = []
    asyncio.run(run())
    assert parsed == [f"{shop.http}/page"]
    assert errors == [{"type": "_InvalidURL", "retries": 0}]


@each_library
@pytest.mark.parametrize("huge", [sys.maxsize, 10**400], ids=["maxsize", "no float"])
def test_huge_limits_mean_no_limit(library, huge, shop):
    shop.ban_first()
    options = dict.fromkeys(["deadline", "wait", "retries", "max_leases", "requests_per_proxy"], huge)
    with client(library, "six", **options) as fetch:
        assert fetch(shop.http) == 200


def test_a_huge_deadline_means_no_limit_in_scrapy(shop, tmp_path):
    assert crawl(tmp_path, [f"{shop.http}/"], CRAWL_LEASES_DEADLINE=sys.maxsize).parsed


@pytest.mark.parametrize("deadline", [sys.maxsize, 1e9, 1e300])
def test_a_huge_deadline_works_without_a_timeout(deadline, shop):
    with httpx.Client(transport=LeaseTransport("six", verify=False, deadline=deadline), timeout=None) as session:
        assert session.get(shop.https).status_code == 200
    with CurlSession("six", verify=False, deadline=deadline, timeout=None) as session:
        assert session.get(shop.https).status_code == 200


@pytest.mark.parametrize("option", ["ttl", "wait"])
def test_a_lease_names_a_time_that_is_too_long(option, shop):
    with pytest.raises(ApiError, match=option), lease("six", **{option: sys.maxsize}):
        pass
