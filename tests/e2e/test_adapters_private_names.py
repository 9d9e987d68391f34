"""Our adapters use some private names of their libraries, which a new version may remove.

These tests take such a name away. The feature that needs it must turn off with one warning, and pages must still come.
"""

import asyncio
import io
from types import SimpleNamespace

import aiohttp
import httpx
import pytest
from crawlee.crawlers import BasicCrawler, HttpCrawler
from crawlee.storage_clients import MemoryStorageClient
from crawling.run import pages

from crawl_leases import ConfigurationError
from crawl_leases._private import Feature, crawlee, futures, playwright
from crawl_leases._private import aiohttp as private_aiohttp
from crawl_leases._private import httpx as private_httpx
from crawl_leases.aiohttp import LeaseMiddleware, lease_session
from crawl_leases.crawlee import LeaseHttpClient, lease_crawler
from crawl_leases.httpx import LeaseTransport


@pytest.fixture(autouse=True)
def features(monkeypatch):
    """Checks that all features with private names are on, and lets monkeypatch turn them on again after the test."""
    for module in (private_aiohttp, private_httpx, crawlee, futures, playwright):
        for feature in vars(module).values():
            if isinstance(feature, Feature):
                assert feature.is_on
                monkeypatch.setattr(feature, "is_on", True)


def assert_one_warning(caplog, name):
    (warning,) = [message for message in caplog.messages if " lacks " in message]
    assert name in warning


class Lacking:
    """Stands in for the class `kind`, but lacks its attribute `name`. The library itself needs the class unchanged."""

    def __init__(self, kind, name):
        self.kind = kind
        self.name = name

    def __getattr__(self, name):
        return getattr(self.kind, "renamed" if name == self.name else name)


@pytest.mark.parametrize(
    "path", ["StreamReader._wait", "StreamReader._buffer", "ClientRequest.send", "ClientResponse._output_size"]
)
def test_aiohttp_gets_its_pages(path, shop, monkeypatch, caplog):
    async def read(url):
        async with lease_session(LeaseMiddleware("six")) as session, session.get(url, ssl=False) as response:
            return await response.text()

    kind, name = path.split(".")
    monkeypatch.setattr(private_aiohttp, kind, Lacking(getattr(aiohttp, kind), name))
    shop.ban_first()
    assert all(asyncio.run(read(url)).startswith("Hello") for url in pages(shop.https, 2))
    assert_one_warning(caplog, path)


@pytest.mark.parametrize("name", ["update_proxy", "connection_key"])
def test_aiohttp_sends_nothing_that_could_leave_without_a_proxy(name, monkeypatch):
    monkeypatch.delattr(aiohttp.ClientRequest, name)
    with pytest.raises(ConfigurationError, match=f"{name}, so requests could leave without a proxy"):
        LeaseMiddleware("six")


def test_httpx_gets_its_pages(shop, monkeypatch, caplog):
    monkeypatch.delattr(httpx, "_client")
    with httpx.Client(transport=LeaseTransport("six")) as client:
        assert_one_warning(caplog, "_client")
        assert client.get(shop.http).text.startswith("Hello")


@pytest.mark.parametrize(("sample", "name"), [("_FILE", "_stream"), ("_FORM", "fields")])
def test_httpx_sends_a_file_once(sample, name, shop, monkeypatch, caplog):
    monkeypatch.delattr(getattr(private_httpx, sample), name)
    shop.ban_first()
    with httpx.Client(transport=LeaseTransport("six")) as client:
        assert client.post(shop.http, content=io.BytesIO(b"items")).status_code == 403
    assert [visit.body for visit in shop.visits] == [b"items"]
    assert_one_warning(caplog, name)


def test_crawlee_reads_robots_txt_by_itself(shop, monkeypatch, caplog):
    async def main():
        options = {"storage_client": MemoryStorageClient(), "configure_logging": False, "respect_robots_txt_file": True}
        crawler = lease_crawler(HttpCrawler, LeaseHttpClient("six"), **options)
        crawler.router.default_handler(lambda context: asyncio.sleep(0))
        await crawler.run(pages(shop.http, 1))

    monkeypatch.delattr(BasicCrawler, "_handle_skipped_request")
    asyncio.run(main())
    assert [visit.path for visit in shop.visits] == ["/robots.txt", "/page/0"]
    assert_one_warning(caplog, "_handle_skipped_request")


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (playwright.connection_of, "_impl_obj"),
        (futures.use_real_lock, "_condition"),
        (lambda request: private_aiohttp.is_same_call(request, request, None), "_traces"),
    ],
)
def test_an_object_is_checked_when_it_is_first_used(use, name, caplog):
    assert not use(SimpleNamespace())
    assert not use(SimpleNamespace())
    assert_one_warning(caplog, name)
