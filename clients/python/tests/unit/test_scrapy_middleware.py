"""Tests the parts of the Scrapy middleware that need no cluster: settings, download handlers and reading responses.

A rule is the user's function that recognises bans. A slot is Scrapy's download slot, which keeps the delay between
requests, and not a slot of a proxy.
"""

import gzip
from types import SimpleNamespace

import pytest
from scrapy import Request, Spider
from scrapy.core.downloader import Downloader
from scrapy.core.downloader.handlers.http11 import HTTP11DownloadHandler
from scrapy.http import Response
from scrapy.utils.test import get_crawler

from crawl_leases import ConfigurationError, _versions, errors
from crawl_leases._lease.exit import Exit
from crawl_leases._responses.outcome import Outcome
from crawl_leases._scrapy.slots import Slots
from crawl_leases.scrapy import LeaseMiddleware

URL = "https://shop.example.com/"
EXIT = Exit("http://proxy:3128", None, "uid", 1)


def middleware(**settings):
    return LeaseMiddleware(get_crawler(Spider, settings))


def is_ban_page(response):
    return "Banned" if b"unusual traffic" in response.body else None


@pytest.mark.parametrize(
    ("status", "body"),
    [(200, gzip.compress(b"<h1>unusual traffic</h1>" * 9)), (403, b"not gzip")],
    ids=["gzip", "broken"],
)
def test_a_rule_gets_the_decompressed_body_and_a_broken_one_does_not_hide_a_ban(status, body):
    response = Response(URL, status, headers={"Content-Encoding": "gzip"}, body=body)
    assert (
        middleware(CRAWL_LEASES_RULE=is_ban_page)._downloads.reader.read(Request(URL), response, EXIT).result
        == "Banned"
    )
    assert response.headers["Content-Encoding"] == b"gzip", "Scrapy still has to decompress it"


def test_a_rate_limit_is_read_with_its_retry_after():
    response = Response(URL, 429, headers={"Retry-After": "90"})
    assert middleware()._downloads.reader.read(Request(URL), response, EXIT) == Outcome("RateLimited", 429, 90)


class Renamed(HTTP11DownloadHandler):
    """Scrapy's own download handler under another name, so it is known to use the proxy."""


class OwnDownload(HTTP11DownloadHandler):
    """A download handler with its own code, which might ignore the proxy."""

    async def download_request(self, request):
        return Response(request.url)


def test_an_unknown_handler_is_refused_unless_it_is_allowed():
    middleware(DOWNLOAD_HANDLERS={"https": Renamed})
    path = f"{__name__}.OwnDownload"
    with pytest.raises(ConfigurationError, match=f"add '{path}' to CRAWL_LEASES_ALLOWED_HANDLERS"):
        middleware(DOWNLOAD_HANDLERS={"https": OwnDownload})
    middleware(DOWNLOAD_HANDLERS={"https": OwnDownload}, CRAWL_LEASES_ALLOWED_HANDLERS=[path])


def test_an_unknown_named_handler_has_to_be_allowed():
    settings = {"DOWNLOAD_HANDLERS_BY_NAME": {"own": OwnDownload}}
    request = Request(URL, meta={"download_handler": "own"})
    with pytest.raises(ConfigurationError, match="the download handler for own"):
        middleware(**settings)._needs_lease(request)
    assert middleware(**settings, CRAWL_LEASES_ALLOWED_HANDLERS=[OwnDownload])._needs_lease(request)


@pytest.mark.parametrize("handler", ["ftp.FTPDownloadHandler", "_aioftp.AioftpDownloadHandler"])
@pytest.mark.parametrize("ftp", [Request("ftp://shop.example.com/"), Request(URL, meta={"download_handler": "ftp"})])
def test_the_handlers_for_ftp_are_refused(handler, ftp):
    with pytest.raises(ConfigurationError, match="without a proxy"):
        middleware(DOWNLOAD_HANDLERS={"ftp": f"scrapy.core.downloader.handlers.{handler}"})._needs_lease(ftp)


def test_a_sticky_proxy_needs_the_mark_of_its_lease():
    with pytest.raises(ConfigurationError, match="add 'lease_exit_ip'"):
        middleware(STICKY_META_KEYS=["proxy"])
    middleware(STICKY_META_KEYS=["proxy", "lease_exit_ip"])


@pytest.mark.parametrize(("version", "warnings"), [(f"{_versions.TESTED['scrapy']}.9", 0), ("2.100.0", 1), ("3.0", 1)])
def test_a_newer_scrapy_than_the_tested_one_causes_one_warning(monkeypatch, caplog, version, warnings):
    monkeypatch.setattr(_versions.metadata, "version", lambda _: version)
    _versions.warn_if_untested.cache_clear()
    middleware()
    middleware()
    assert caplog.text.count(f"but {version} is installed") == warnings


def test_a_limit_that_would_stall_the_crawl_is_refused():
    with pytest.raises(ConfigurationError, match="CRAWL_LEASES_MAX"):
        middleware(CRAWL_LEASES_MAX=0)


def test_a_switch_must_be_true_or_false():
    with pytest.raises(ConfigurationError, match="CRAWL_LEASES_RAISE_REFUSED must be True or False"):
        middleware(CRAWL_LEASES_RAISE_REFUSED="slow")


def test_an_old_default_handler_gets_no_https_proxy_for_an_https_site(monkeypatch):
    """This cannot be a test of the whole system, whose operator trusts no certificate of a proxy."""
    targets = middleware(DOWNLOAD_HANDLERS={"https": Renamed})._targets
    secure = Request(URL)
    plain = Request("http://shop.example.com/")
    monkeypatch.setattr("crawl_leases._scrapy.handlers.HAS_TLS_IN_TLS", False)
    wanted = targets.wanted(secure, "eu", None)
    exit = Exit("https://203.0.113.7:3128", None, "uid", 1)
    assert targets.accepts(plain, wanted, exit)
    assert not targets.accepts(secure, wanted, exit)
    assert targets.wanted(plain, "eu", None) == wanted
    wanted = targets.wanted(secure, "eu", None)
    assert wanted.schemes == ("http",)
    with pytest.raises(ConfigurationError, match="the pool has no http:// proxy"):
        targets.has_other_way(secure, wanted, errors.NoProxyAvailable("", {"SchemeMismatch": ""}, 1))


def test_the_slot_of_the_next_exit_goes_on_with_the_delay_of_the_last_one(monkeypatch):
    crawler = get_crawler(Spider)
    crawler.spider = Spider("shop")
    monkeypatch.setattr(Downloader, "_start_slot_gc", lambda _: None)
    crawler.engine = SimpleNamespace(downloader=Downloader(crawler))
    slots = Slots(crawler)
    wanted = SimpleNamespace(target="example.com")

    def slot_of(exit, previous):
        request = Request(URL)
        ticket = SimpleNamespace(wanted=wanted, exit=exit, previous_exit=previous)
        slots.assign(request, slots.place_of(request, "shop.example.com"), ticket)
        _, slot = crawler.engine.downloader._get_slot(request)
        return slot

    first = Exit("http://proxy:3128", "192.0.2.1", "1", 1)
    second = Exit("http://proxy:3128", "192.0.2.2", "2", 1)
    earlier = slot_of(first, None)
    earlier.delay = 7
    earlier.lastseen = 1000
    slot = slot_of(second, first)
    assert slot is not earlier
    assert slot.delay == 7
    assert slot.lastseen == 1000
    slot.delay = 3
    assert slot_of(second, first).delay == 3
