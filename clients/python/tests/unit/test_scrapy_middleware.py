"""The middleware for Scrapy, without a cluster."""

import gzip

import pytest
from scrapy import Request, Spider
from scrapy.core.downloader.handlers.http11 import HTTP11DownloadHandler
from scrapy.http import Response
from scrapy.utils.test import get_crawler

from crawl_leases import ConfigurationError
from crawl_leases._classifier import Outcome
from crawl_leases.scrapy import LeaseMiddleware

URL = "https://shop.example.com/"


def middleware(**settings):
    return LeaseMiddleware(get_crawler(Spider, settings))


def is_ban_page(response):
    return "Banned" if b"unusual traffic" in response.body else None


@pytest.mark.parametrize(
    ("status", "body"), [(200, gzip.compress(b"<h1>unusual traffic</h1>" * 9)), (403, b"not gzip")]
)
def test_a_rule_gets_the_decompressed_body_and_a_broken_one_does_not_hide_a_ban(status, body):
    response = Response(URL, status, headers={"Content-Encoding": "gzip"}, body=body)
    assert middleware(CRAWL_LEASES_RULE=is_ban_page)._downloads.read(Request(URL), response).result == "Banned"
    assert response.headers["Content-Encoding"] == b"gzip", "Scrapy still has to decompress it"


def test_a_rate_limit_is_read_with_its_retry_after():
    response = Response(URL, 429, headers={"Retry-After": "90"})
    assert middleware()._downloads.read(Request(URL), response) == Outcome("RateLimited", 429, 90)


class Renamed(HTTP11DownloadHandler):
    pass


class OwnDownload(HTTP11DownloadHandler):
    async def download_request(self, request):
        return Response(request.url)


def test_an_unknown_handler_is_refused_unless_it_is_allowed():
    middleware(DOWNLOAD_HANDLERS={"https": Renamed})
    path = f"{__name__}.OwnDownload"
    with pytest.raises(ConfigurationError, match=f"add '{path}' to CRAWL_LEASES_ALLOWED_HANDLERS"):
        middleware(DOWNLOAD_HANDLERS={"https": OwnDownload})
    middleware(DOWNLOAD_HANDLERS={"https": OwnDownload}, CRAWL_LEASES_ALLOWED_HANDLERS=[path])


def test_a_limit_that_would_stall_the_crawl_is_refused():
    with pytest.raises(ConfigurationError, match="CRAWL_LEASES_MAX"):
        middleware(CRAWL_LEASES_MAX=0)
