"""Keeps Scrapy's own RetryMiddleware from adding its retries to ours.

A spider's own retry code may change the request, and succeed where we have failed. So nothing is written to `meta`,
where a subclass, another middleware or `get_retry_request` would read it too.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.downloadermiddlewares.retry import RetryMiddleware

from .._private import scrapy as private


class BuiltInRetries:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler = crawler
        self._forbidden: WeakSet[Request] = WeakSet()
        self._used: WeakKeyDictionary[Request, int] = WeakKeyDictionary()
        crawler.signals.connect(self._wrap_middleware, signal=signals.spider_opened)

    def forbid(self, request: Request) -> None:
        """Keeps RetryMiddleware from retrying this request at all."""
        self._forbidden.add(request)

    def count_as_used(self, request: Request, retries: int) -> None:
        """Makes RetryMiddleware act as if it had already retried this request that often."""
        self._used[request] = retries

    def _wrap_middleware(self) -> None:
        middleware = self._crawler.get_downloader_middleware(RetryMiddleware)
        if type(middleware) is RetryMiddleware:
            private.wrap_retry(middleware, self._retry)

    def _retry(self, retry: Callable[..., Request | None], request: Request, *reason: object) -> Request | None:
        if request in self._forbidden:
            return None
        used = self._used.pop(request, 0)
        if used > request.meta.get("retry_times", 0):
            request = request.replace(meta=request.meta | {"retry_times": used})
        return retry(request, *reason)
