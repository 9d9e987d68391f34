"""Keeps the chain of redirects of each page, even if the duplicates filter drops one of them.

A site may ban an exit by redirecting it, for example from /product/1 to /sorry, which it refuses. To retry /sorry would
not help, so the retry begins at /product/1. That first request is the origin of the chain, a request that follows a
redirect is a hop, and a URL such as /sorry, which is refused or leads to a refusal, is a dead end.

If /product/2 is redirected to /sorry too, Scrapy drops that hop as a duplicate, and the page would be lost. So we
retry its origin as soon as /sorry is known to be a dead end, which may be before or after the drop.

The middleware calls `page_of` before a request, and after its response one of `follow`, `restart` and `end`. A chain
goes back to its origin in two ways. `restart` does that while the hop has retries. `end` does it when the hop is given
up, but only if the chain has never gone back before.
"""

import uuid
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from scrapy import Request, signals
from scrapy.crawler import Crawler

from .._blocks.unknown import host_and_path
from .._page.case import SAFE_METHODS
from .._page.page import Page
from .._page.redirects import RedirectChain
from .._page.refused_paths import REFUSED_PAGES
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
    """A request that has been redirected, with what has become of its hops."""

    chain: RedirectChain[Request]
    #: Whether it still gets a retry if its last hop is given up. Any retry of the origin uses that up.
    has_retry_left: bool
    #: The URLs that have led this chain to a refusal.
    refused_urls: dict[str, Outcome] = field(default_factory=dict)
    #: The URL at which the duplicates filter has dropped it. Another request shows where that leads.
    dropped_at: str | None = None
    #: The URLs of the redirects before that one.
    urls_before_drop: set[str] = field(default_factory=set)

    @property
    def has_restarted(self) -> bool:
        """Whether the chain has gone back to this request before. Each restart adds to `refused_urls`."""
        return bool(self.refused_urls)


class Redirects:
    def __init__(self, crawler: Crawler, reschedule: Callable[[Request, Page], Request], retries: int) -> None:
        """`retries` is 0 if the retries of a hop never begin at the first URL."""
        self._crawler = crawler
        self._reschedule = reschedule
        self._retries = retries
        #: The origins by the ID that their requests have in `meta[ORIGIN]`, the oldest first.
        self._origins: OrderedDict[str, _Origin] = OrderedDict()
        #: URLs that have proved to be refused, or that redirect to one.
        self._dead_ends: OrderedDict[str, Outcome] = OrderedDict()
        crawler.signals.connect(self._note_dropped_hop, signal=signals.request_dropped)

    def page_of(self, request: Request, new: Page) -> Page:
        """Returns the page of this hop's earlier attempts, or else `new`."""
        origin = self._origin(request)
        return origin.chain.add_hop(new, request) if origin else new

    def follow(self, request: Request, page: Page, ticket: Ticket | None, target: str, *, may_retry: bool) -> None:
        """Records that this request was redirected to `target`. The first redirect of a page begins its chain."""
        origin = self._origin(request)
        if origin is None:
            origin = self._add_origin(request, page, may_retry=may_retry and request.method in SAFE_METHODS)
        elif origin.has_restarted:
            # The cache may hold the redirect that has led to the refusal, so the next hop bypasses it.
            request.meta[REFRESH] = True
        origin.chain.follow(page, ticket, target)

    def _add_origin(self, request: Request, page: Page, *, may_retry: bool) -> _Origin:
        """Begins a chain at this request. The ID goes into `meta` first, so that the copy for a retry has it too."""
        origin_id = uuid.uuid4().hex
        request.meta[ORIGIN] = origin_id
        chain = RedirectChain(page, request.copy(), restarts=self._retries if may_retry else 0)
        origin = _Origin(chain, has_retry_left=may_retry)
        self._origins[origin_id] = origin
        if len(self._origins) > MAX_ORIGINS:
            self._origins.popitem(last=False)
        return origin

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
        has_nothing_to_record = not (is_refused or self._dead_ends or ORIGIN in request.meta)
        if has_nothing_to_record:
            return None
        origin_id = request.meta.pop(ORIGIN, "")
        urls = _urls(request)

        retry = None
        if origin is not None:
            if is_refused and may_retry and origin.has_retry_left:
                retry = self._retry(origin, urls, outcome)
            else:
                self._end_chain(origin_id, outcome)

        # The latest response decides whether these URLs are dead ends.
        for url in urls:
            self._dead_ends.pop(url, None)
        if is_refused:
            self._add_dead_ends(dict.fromkeys(urls, outcome))
        return retry

    def _end_chain(self, origin_id: str, outcome: Outcome) -> None:
        """Forgets the origin. If its page has come on another path, the URLs that were refused before are dead ends."""
        origin = self._origins.pop(origin_id)
        has_avoided_refusal = origin.chain.end(outcome)
        if has_avoided_refusal:
            self._add_dead_ends(origin.refused_urls)

    def _add_dead_ends(self, urls: dict[str, Outcome]) -> None:
        """Remembers the URLs with their refusals, and retries the origins whose hop to one of them was dropped."""
        self._dead_ends.update(urls)
        while len(self._dead_ends) > REFUSED_PAGES:
            self._dead_ends.popitem(last=False)
        dropped_there = [origin for origin in self._origins.values() if origin.dropped_at in urls]
        for origin in dropped_there:
            self._retry_if_dropped_at_dead_end(origin)

    def _note_dropped_hop(self, request: Request) -> None:
        """The duplicates filter has dropped a hop. Its origin is retried once that URL is known to be a dead end."""
        origin = self._origin(request)
        if origin is None:
            return
        url = _without_fragment(request.url)
        if url in origin.refused_urls:
            return  # The origin has already had a retry because of this URL.
        # After a restart, another exit may be redirected to another ban page.
        if origin.has_retry_left or origin.has_restarted:
            origin.dropped_at = url
            origin.urls_before_drop |= _urls(request)
            self._retry_if_dropped_at_dead_end(origin)

    def _retry_if_dropped_at_dead_end(self, origin: _Origin) -> None:
        """Passes the retry to the engine, because a dropped request has no response that it could replace."""
        url = origin.dropped_at
        if url and url in self._dead_ends:
            retry = self._retry(origin, {url}, self._dead_ends[url])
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
        origin.has_retry_left = False
        origin.dropped_at = None
        origin.refused_urls |= dict.fromkeys(urls, refusal)
        origin.chain.restart(refusal)
        page, request = origin.chain.first
        request.meta[REFRESH] = True
        # The duplicates filter has seen these URLs, but the retry may have to pass them again.
        allow_redirects(request, map(host_and_path, {*origin.urls_before_drop, *origin.refused_urls}))
        return self._reschedule(request, page)


def _urls(request: Request) -> set[str]:
    """Returns the URL of the request, and those of its earlier hops. That leaves out the origin of a hop."""
    return {_without_fragment(url) for url in [*request.meta.get("redirect_urls", ())[1:], request.url]}


def _without_fragment(url: str) -> str:
    return url.partition("#")[0]
