"""Keeps the chain of redirects of each page, even if the duplicates filter drops one of them.

A site may ban an exit by redirecting it to a page that is refused. The retry then has to begin at the origin, which is
the first request of the chain. A hop is a request that follows a redirect, and a dead end is a URL that is refused or
leads to a refusal.
"""

import uuid
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from scrapy import Request, signals
from scrapy.crawler import Crawler

from .._blocks.unknown import host_and_path
from .._page.case import SAFE_METHODS
from .._page.known_pages import REFUSED_PAGES
from .._page.page import Page
from .._page.redirects import RedirectChain
from .._pool import Ticket
from .._responses.outcome import REFUSALS, Outcome
from .download import REFRESH
from .scheduling import allow_redirects

#: Key in `meta`, which redirects copy: the ID of the request that was redirected first.
ORIGIN = "lease_origin"
#: The number of redirected requests that are kept.
MAX_ORIGINS = 10_000


@dataclass
class _Origin:
    chain: RedirectChain[Request]
    #: Whether it still gets a retry if its last hop is given up.
    may_retry: bool
    #: The URLs that have led to a refusal.
    dead_ends: dict[str, Outcome] = field(default_factory=dict)
    #: The URL at which the duplicates filter has dropped it. Another request shows where that leads.
    dropped_at: str | None = None
    #: The URLs of the redirects before that one.
    passed: set[str] = field(default_factory=set)


class Redirects:
    def __init__(self, crawler: Crawler, reschedule: Callable[[Request, Page], Request], retries: int) -> None:
        """`retries` is 0 if the retries of a hop never begin at the first URL."""
        self._crawler = crawler
        self._reschedule = reschedule
        self._retries = retries
        self._origins: OrderedDict[str, _Origin] = OrderedDict()
        #: URLs that have proved to be refused, or that redirect to one.
        self._dead_ends: OrderedDict[str, Outcome] = OrderedDict()
        crawler.signals.connect(self._dropped, signal=signals.request_dropped)

    def page_of(self, request: Request, new: Page) -> Page:
        """Returns the page of this hop's earlier attempts, or else `new`."""
        origin = self._origin(request)
        return origin.chain.add_hop(new, request) if origin else new

    def follow(self, request: Request, page: Page, ticket: Ticket | None, target: str, *, may_retry: bool) -> None:
        """Records that this request was redirected to `target`. The first redirect of a page begins its chain."""
        if (origin := self._origin(request)) is None:
            may_retry &= request.method in SAFE_METHODS
            key = uuid.uuid4().hex
            request.meta[ORIGIN] = key
            chain = RedirectChain(page, request.copy(), restarts=self._retries if may_retry else 0)
            origin = self._origins[key] = _Origin(chain, may_retry)
            if len(self._origins) > MAX_ORIGINS:
                self._origins.popitem(last=False)
        elif origin.dead_ends:
            # The cache may hold the redirect that has led to the refusal, so the next hop bypasses it.
            request.meta[REFRESH] = True
        origin.chain.follow(page, ticket, target)

    def restart(self, request: Request, outcome: Outcome) -> Request | None:
        """This request needs a retry. Returns the first request of its chain if the retry begins there."""
        origin = self._origin(request)
        if origin and origin.chain.may_restart(outcome):
            return self._retry(origin, _urls(request), outcome)
        return None

    def end(self, request: Request, outcome: Outcome, *, may_retry: bool = True) -> Request | None:
        """This is the last response to the request. Returns the retry that takes its place, if there is one."""
        is_refused = outcome.result in REFUSALS
        origin = self._origin(request)
        if not is_refused and not self._dead_ends and ORIGIN not in request.meta:
            return None
        key = request.meta.pop(ORIGIN, "")
        urls = _urls(request)
        deserves_retry = may_retry and is_refused
        retry = None
        if origin and origin.may_retry and deserves_retry:
            retry = self._retry(origin, urls, outcome)
        elif origin:
            del self._origins[key]
            has_avoided_refusal = origin.chain.end(outcome)
            if has_avoided_refusal:
                self._add_dead_ends(origin.dead_ends)
        for url in urls:
            self._dead_ends.pop(url, None)
        if is_refused:
            self._add_dead_ends(dict.fromkeys(urls, outcome))
        return retry

    def _add_dead_ends(self, urls: dict[str, Outcome]) -> None:
        self._dead_ends.update(urls)
        while len(self._dead_ends) > REFUSED_PAGES:
            self._dead_ends.popitem(last=False)
        for origin in [origin for origin in self._origins.values() if origin.dropped_at in urls]:
            self._retry_dropped(origin)

    def _dropped(self, request: Request) -> None:
        """The duplicates filter has dropped a hop. Its origin is retried once that URL is known to be a dead end."""
        origin = self._origin(request)
        if origin is None:
            return
        url = _without_fragment(request.url)
        # After a restart, another exit may be redirected to another ban page.
        if (origin.may_retry or origin.dead_ends) and url not in origin.dead_ends:
            origin.dropped_at = url
            origin.passed |= _urls(request)
            self._retry_dropped(origin)

    def _retry_dropped(self, origin: _Origin) -> None:
        if (url := origin.dropped_at) and (refusal := self._dead_ends.get(url)):
            retry = self._retry(origin, {url}, refusal)
            self._crawler.engine.crawl(retry)

    def _origin(self, request: Request) -> _Origin | None:
        """Returns the origin if the request belongs to its chain. A spider may have copied `meta` to another page."""
        origin = self._origins.get(request.meta.get(ORIGIN, ""))
        urls = request.meta.get("redirect_urls", ())
        if origin is None:
            return None
        _, first_request = origin.chain.first
        is_hop = first_request.url in urls
        is_first_request = first_request.url == request.url and origin.chain.is_at_start
        return origin if is_hop or is_first_request else None

    def _retry(self, origin: _Origin, urls: set[str], refusal: Outcome) -> Request:
        """Restarts the chain, and returns its first request for the scheduler."""
        origin.may_retry = False
        origin.dropped_at = None
        origin.dead_ends |= dict.fromkeys(urls, refusal)
        origin.chain.restart(refusal)
        page, request = origin.chain.first
        request.meta[REFRESH] = True
        allow_redirects(request, map(host_and_path, {*origin.passed, *origin.dead_ends}))
        return self._reschedule(request, page)


def _urls(request: Request) -> set[str]:
    """Returns the URL of the request, and those of its earlier hops."""
    return {_without_fragment(url) for url in [*request.meta.get("redirect_urls", ())[1:], request.url]}


def _without_fragment(url: str) -> str:
    return url.partition("#")[0]
