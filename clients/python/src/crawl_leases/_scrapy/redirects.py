"""Retries a request once if its redirects end at a refused page, which may be the site's ban page."""

import uuid
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from scrapy import Request, signals
from scrapy.crawler import Crawler

from .._crawling.crawl import REFUSED_PAGES, SAFE_METHODS
from .._crawling.outcome import REFUSALS, Outcome
from .._crawling.page import Page
from .download import REFRESH

#: Key in `meta`, which redirects copy: the ID of the request that was redirected first, or RETRIED.
ORIGIN, RETRIED = "lease_origin", "retried"
#: So many redirected requests are kept.
MAX_ORIGINS = 10_000


@dataclass
class _Origin:
    request: Request
    page: Page[Request]
    #: None if the redirect came from the cache.
    exit: str | None
    #: The URL at which the duplicates filter has dropped it. Another request shows where that leads.
    dropped_at: str | None = None


class Redirects:
    def __init__(self, crawler: Crawler, reschedule: Callable[[Request, Page[Request]], Request]) -> None:
        self._crawler = crawler
        self._reschedule = reschedule
        self._origins: OrderedDict[str, _Origin] = OrderedDict()
        #: URLs that were given up after a refusal, or that redirect to one.
        self._dead_ends: OrderedDict[str, None] = OrderedDict()
        crawler.signals.connect(self._dropped, signal=signals.request_dropped)

    def follow(self, request: Request, page: Page[Request], exit: str | None, *, may_retry: bool) -> None:
        """The response to this request is a redirect."""
        if request.meta.get(ORIGIN) == RETRIED:
            # Any of its redirects may be the cached ban.
            request.meta[REFRESH] = True
        elif may_retry and request.method in SAFE_METHODS and self._key(request) is None:
            key = request.meta[ORIGIN] = uuid.uuid4().hex
            self._origins[key] = _Origin(request.copy(), page, exit)
            if len(self._origins) > MAX_ORIGINS:
                self._origins.popitem(last=False)

    def end(self, request: Request, outcome: Outcome) -> Request | None:
        """This is the last response to the request. Returns the retry that takes its place, if there is one."""
        if outcome.result not in REFUSALS and not self._dead_ends and ORIGIN not in request.meta:
            return None
        key = self._key(request)
        request.meta.pop(ORIGIN, None)
        urls = {_without_fragment(url) for url in [*request.meta.get("redirect_urls", ())[1:], request.url]}
        for url in urls:
            self._dead_ends.pop(url, None)
        if outcome.result not in REFUSALS:
            if key:
                del self._origins[key]
            return None
        self._dead_ends.update(dict.fromkeys(urls))
        while len(self._dead_ends) > REFUSED_PAGES:
            self._dead_ends.popitem(last=False)
        retry = self._retry(key) if key else None
        for dropped in [other for other, origin in self._origins.items() if origin.dropped_at in urls]:
            self._crawler.engine.crawl(self._retry(dropped))
        return retry

    def _dropped(self, request: Request) -> None:
        if key := self._key(request):
            url = self._origins[key].dropped_at = _without_fragment(request.url)
            if url in self._dead_ends:
                self._crawler.engine.crawl(self._retry(key))

    def _key(self, request: Request) -> str | None:
        """A spider that handles redirects itself may copy `meta` to other pages."""
        key: str = request.meta.get(ORIGIN, "")
        origin = self._origins.get(key)
        return key if origin and origin.request.url in request.meta.get("redirect_urls", ()) else None

    def _retry(self, key: str) -> Request:
        origin = self._origins.pop(key)
        origin.page.reopen(origin.exit)
        origin.request.meta.update({ORIGIN: RETRIED, REFRESH: True})
        return self._reschedule(origin.request, origin.page)


def _without_fragment(url: str) -> str:
    return url.partition("#")[0]
