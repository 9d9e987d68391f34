"""The middleware for Scrapy, without a cluster."""

import asyncio
import gzip
from collections.abc import Mapping
from queue import SimpleQueue
from typing import Any

import pytest
from scrapy import Request
from scrapy.exceptions import IgnoreRequest
from scrapy.http import Response
from scrapy.utils.test import get_crawler

from crawl_leases import Exit
from crawl_leases._lease_set import Use
from crawl_leases.scrapy import LeaseMiddleware

URL = "https://shop.example.com/"


class FakeLeaseSet:
    def __init__(self) -> None:
        self.reports: SimpleQueue[Mapping[str, Any]] = SimpleQueue()

    async def take(self, patience: float) -> Use:
        return Use(None, Exit("http://proxy:3128", "203.0.113.7", "uid", 1))  # type: ignore[arg-type]

    async def finish(self, use: Use, result: str) -> None:
        self.reports.put({"result": result})

    async def replace(self, use: Use, report: Mapping[str, Any]) -> None:
        self.reports.put(report)


def download(
    request: Request,
    outcome: Response | Exception,
    lease_set: tuple[str, str, str | None] = ("eu", "example.com", None),
    **settings: Any,
) -> tuple[Request | Response | None, Mapping[str, Any]]:
    """Returns what the middleware gives to Scrapy, and what it reports for the pool, site and account."""
    middleware = LeaseMiddleware(get_crawler(settings_dict={"CRAWL_LEASES_POOL": "eu", **settings}))
    leases = FakeLeaseSet()
    middleware._sets[lease_set] = leases  # type: ignore[assignment]
    assert asyncio.run(middleware.process_request(request)) is None
    if isinstance(outcome, Response):
        return middleware.process_response(request, outcome), leases.reports.get(timeout=60)
    return middleware.process_exception(request, outcome), leases.reports.get(timeout=60)


def is_ban_page(response: Response) -> str | None:
    return "Banned" if b"unusual traffic" in response.body else None


@pytest.mark.parametrize(("status", "body"), [(200, gzip.compress(b"<h1>unusual traffic</h1>")), (403, b"not gzip")])
def test_a_rule_gets_the_decompressed_body_and_a_broken_one_does_not_hide_a_ban(status: int, body: bytes) -> None:
    response = Response(URL, status, headers={"Content-Encoding": "gzip"}, body=body)
    retry, report = download(Request(URL), response, CRAWL_LEASES_RULE=is_ban_page)
    assert isinstance(retry, Request)
    assert report["result"] == "Banned"


def test_a_rate_limit_is_reported_with_its_retry_after() -> None:
    retry, report = download(Request(URL), Response(URL, 429, headers={"Retry-After": "90"}))
    assert isinstance(retry, Request)
    assert report == {"result": "RateLimited", "httpStatus": 429, "retryAfterSeconds": 90}


@pytest.mark.parametrize("failure", [Response(URL, 407), ConnectionRefusedError()])
def test_failures_of_the_proxy_have_their_own_limit_of_retries(failure: Response | Exception) -> None:
    retry, report = download(Request(URL), failure, CRAWL_LEASES_RETRY_TIMES=1)
    assert isinstance(retry, Request)
    assert report == {"result": "Error"}
    last, _ = download(retry, failure, CRAWL_LEASES_RETRY_TIMES=1)
    assert not isinstance(last, Request)


def test_an_ignored_request_is_not_repeated() -> None:
    assert download(Request(URL), IgnoreRequest()) == (None, {"result": "OK"})


def test_a_request_can_name_its_pool_and_account() -> None:
    request, response = Request(URL, meta={"lease_pool": "us", "lease_account": "jane"}), Response(URL)
    assert download(request, response, ("us", "example.com", "jane")) == (response, {"result": "OK"})
    assert request.meta["lease_exit_ip"] == "203.0.113.7"


def test_a_network_error_is_not_repeated_if_retries_are_disabled() -> None:
    assert download(Request(URL), ConnectionRefusedError(), RETRY_ENABLED=False) == (None, {"result": "Error"})
