"""A downloader middleware for Scrapy. It sends each request through a leased proxy.

In settings.py:

    DOWNLOADER_MIDDLEWARES = {"crawl_leases.scrapy.LeaseMiddleware": 740}
    CRAWL_LEASES_POOL = "eu"

docs/crawlers.md lists all settings.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast
from urllib.parse import urlsplit

from scrapy import signals
from scrapy.downloadermiddlewares.httpcompression import HttpCompressionMiddleware
from scrapy.exceptions import IgnoreRequest
from scrapy.utils.misc import load_object
from tldextract import TLDExtract
from twisted.internet.defer import Deferred

from . import _background
from ._holding import Wanted
from ._lease import Client, retry_after_seconds
from ._lease_set import LeaseSet, Use

if TYPE_CHECKING:
    from scrapy import Request
    from scrapy.crawler import Crawler
    from scrapy.http import Response

T = TypeVar("T")

#: Key in `meta`. It also marks requests whose proxy is ours: Scrapy copies `meta` when it retries and redirects.
EXIT_IP = "lease_exit_ip"
RETRIES = "lease_retries"
#: A request that has waited so many seconds for a proxy goes back to the scheduler. So requests to other sites get
#: their turn, and a spider can be stopped.
PATIENCE = 10.0

# The list of public suffixes comes with the package. Nothing is downloaded.
_split_domain = TLDExtract(suffix_list_urls=(), include_psl_private_domains=True)


class LeaseMiddleware:
    def __init__(self, crawler: "Crawler") -> None:
        settings = crawler.settings
        self._stats = crawler.stats
        self._pool: str | None = settings.get("CRAWL_LEASES_POOL")
        self._ttl = settings.getint("CRAWL_LEASES_TTL", 300)
        self._max_leases = settings.getint("CRAWL_LEASES_MAX", settings.getint("CONCURRENT_REQUESTS"))
        self._requests_per_lease = settings.getint("CRAWL_LEASES_REQUESTS_PER_PROXY", 1)
        self._retry_times = settings.getint("CRAWL_LEASES_RETRY_TIMES", 5)
        self._retry_priority = settings.getint("RETRY_PRIORITY_ADJUST")
        retried = settings.getlist("RETRY_EXCEPTIONS") if settings.getbool("RETRY_ENABLED") else []
        self._network_errors = tuple(map(load_object, retried))
        self._results = dict.fromkeys(map(int, settings.getlist("CRAWL_LEASES_BANNED_STATUS", [403])), "Banned")
        limited = settings.getlist("CRAWL_LEASES_RATE_LIMITED_STATUS", [429])
        self._results |= dict.fromkeys(map(int, limited), "RateLimited")
        rule = settings.get("CRAWL_LEASES_RULE")
        self._rule: Callable[[Response], str | None] = load_object(rule) if rule else lambda response: None
        # Without this, the rule would get compressed bodies: Scrapy's own middleware comes after this one.
        decompresses = rule and settings.getbool("COMPRESSION_ENABLED")
        self._decompression = HttpCompressionMiddleware(crawler=crawler) if decompresses else None
        self._client = Client()
        self._sets: dict[tuple[str | None, str, str | None], LeaseSet] = {}
        self._uses: dict[Request, tuple[LeaseSet, Use]] = {}
        crawler.signals.connect(self.spider_closed, signal=signals.spider_closed)

    @classmethod
    def from_crawler(cls, crawler: "Crawler") -> Self:
        return cls(crawler)

    async def process_request(self, request: "Request") -> "Request | None":
        if "proxy" in request.meta and EXIT_IP not in request.meta:
            return None  # The spider has chosen a proxy, or none.
        host = urlsplit(request.url).hostname or ""
        site = _split_domain(host).top_domain_under_public_suffix or host
        leases = self._lease_set(request.meta.get("lease_pool", self._pool), site, request.meta.get("lease_account"))
        use = await _without_blocking(leases.take(PATIENCE))
        if use is None:
            return request.replace(dont_filter=True)
        self._uses[request] = (leases, use)
        # With a slot for each exit, DOWNLOAD_DELAY and CONCURRENT_REQUESTS_PER_DOMAIN count for each exit.
        slot = f"{site} through {use.exit.exit_ip or use.exit.proxy_uid}"
        request.meta.update({"proxy": use.exit.url, "download_slot": slot, EXIT_IP: use.exit.exit_ip})
        return None

    def process_response(self, request: "Request", response: "Response") -> "Request | Response":
        if request not in self._uses:
            return response
        leases, use = self._uses.pop(request)
        if response.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            _background.submit(leases.finish(use, "Error"))
            return self._retry(request) or response
        try:
            if self._decompression is not None:
                # If the body is broken, the status code decides.
                with suppress(Exception):
                    response = cast("Response", self._decompression.process_response(request, response))
            result = self._rule(response) or self._results.get(response.status, "OK")
        except BaseException:
            _background.submit(leases.finish(use, "OK"))
            raise
        if result == "OK":
            _background.submit(leases.finish(use, "OK"))
            return response
        report: dict[str, Any] = {"result": result, "httpStatus": response.status}
        header = response.headers.get("Retry-After")
        if header and (seconds := retry_after_seconds(header.decode("latin-1"))) is not None:
            report["retryAfterSeconds"] = seconds
        _background.submit(leases.replace(use, report))
        self._count(result)
        return self._retry(request) or response

    def process_exception(self, request: "Request", exception: Exception) -> "Request | None":
        if request not in self._uses:
            return None
        leases, use = self._uses.pop(request)
        _background.submit(leases.finish(use, "OK" if isinstance(exception, IgnoreRequest) else "Error"))
        if not isinstance(exception, self._network_errors):
            return None
        retry = self._retry(request)
        if retry is None:
            # Otherwise RetryMiddleware would add its own retries.
            request.meta["dont_retry"] = True
        return retry

    async def spider_closed(self) -> None:
        for leases in self._sets.values():
            await _without_blocking(leases.close())

    def _lease_set(self, pool: str | None, site: str, account: str | None) -> LeaseSet:
        key = (pool, site, account)
        if key not in self._sets:
            wanted = Wanted(pool, site, None, ("http", "https"), self._ttl, 60, None, account)
            # The requests of an account use one exit.
            max_leases = 1 if account else self._max_leases
            self._sets[key] = LeaseSet(self._client.api(), wanted, max_leases, self._requests_per_lease)
        return self._sets[key]

    def _retry(self, request: "Request") -> "Request | None":
        """These retries do not count as RETRY_TIMES: the page is not to blame."""
        times = request.meta.get(RETRIES, 0) + 1
        if times > self._retry_times or request.meta.get("dont_retry"):
            self._count("gave_up")
            return None
        retry = request.replace(dont_filter=True, priority=request.priority + self._retry_priority)
        retry.meta[RETRIES] = times
        return retry

    def _count(self, result: str) -> None:
        if self._stats is not None:
            self._stats.inc_value(f"crawl_leases/{result}")


async def _without_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Awaits a coroutine of the background loop, in whichever event loop Scrapy uses."""
    future = _background.submit(coroutine)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return await _to_deferred(future)
    return await asyncio.wrap_future(future)


def _to_deferred(future: "Future[T]") -> "Deferred[T]":
    from twisted.internet import reactor

    deferred: Deferred[T] = Deferred()

    def fire() -> None:
        if error := future.exception():
            deferred.errback(error)
        else:
            deferred.callback(future.result())

    future.add_done_callback(lambda _: reactor.callFromThread(fire))
    return deferred
