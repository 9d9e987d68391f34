"""Keeps requests that wait from using up CONCURRENT_REQUESTS, so that they hold up no page that could be fetched.

A request may wait for a lease, for its turn or for a retry. If 16 requests of one site wait, and CONCURRENT_REQUESTS is
16, Scrapy would start none for any other site. So we wrap three methods of its downloader:

- `needs_backout`, which stops the scheduler at the limit. It now leaves out the requests that wait.
- The download itself, where CONCURRENT_REQUESTS holds again, because many waits may end at once.
- `fetch`, so that a waiting request still counts for its own site's slot, which is a queue of the downloader.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.http import Response
from scrapy.utils.defer import maybe_deferred_to_future
from scrapy.utils.httpobj import urlparse_cached
from twisted.internet.defer import Deferred

from .._private import scrapy as private

#: The number of requests that may wait without counting.
MAX_WAITING = 1000
#: When this many wait, the remaining room is kept for sites that have no waiting request.
MANY_WAITING = MAX_WAITING / 2


@dataclass(eq=False)
class _Place:
    """A request's place in the slot that it would have without a lease.

    Scrapy's scheduler prefers the slots with the fewest requests. Without these places, it would give more and more of
    CONCURRENT_REQUESTS to the slowest site.
    """

    #: The slot's own set of active requests, to which the place adds itself.
    requests_of_slot: set[object]

    def join_slot(self) -> None:
        self.requests_of_slot.add(self)

    def leave_slot(self) -> None:
        self.requests_of_slot.discard(self)


class Waiting:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler: Any = crawler
        #: The places of all requests in the downloader, and of those among them that wait.
        self._places: dict[Request, _Place] = {}
        self._waiting: set[_Place] = set()
        #: The hosts whose robots.txt waits. RobotsTxtMiddleware keeps their requests meanwhile.
        self._without_robots_txt: list[str] = []
        self._downloading = 0
        #: The requests that wait because CONCURRENT_REQUESTS downloads are running.
        self._download_queue: deque[Deferred[None]] = deque()
        crawler.signals.connect(self._wrap_downloader, signal=signals.spider_opened)

    @contextmanager
    def without_counting(self, request: Request, *, is_retry: bool) -> Iterator[None]:
        """Inside the block, the request waits without counting in CONCURRENT_REQUESTS."""
        place = self._places.get(request) or _Place(set())
        url = urlparse_cached(request)
        # A new page that waits shows that the next ones of its site would wait, too. A retry does not.
        if is_retry and len(self._waiting) < MANY_WAITING:
            place.leave_slot()
        self._waiting.add(place)
        if url.path == "/robots.txt":
            self._without_robots_txt.append(url.netloc)
        private.count_estimated_size(self._crawler, request, counts=False)
        private.wake_engine(self._crawler)
        try:
            yield
        finally:
            place.join_slot()
            self._waiting.discard(place)
            if url.path == "/robots.txt":
                self._without_robots_txt.remove(url.netloc)

    def _wrap_downloader(self) -> None:
        self._downloader = self._crawler.engine.downloader
        private.wrap_downloader(self._crawler, self._fetch_in_place, self._download_in_turn, self._needs_backout)

    def _fetch_in_place(
        self, fetch: Callable[..., "Deferred[Any]"], request: Request, *spider: object
    ) -> "Deferred[Any]":
        """Wraps `fetch`, and gives the request a place in its slot until it ends."""

        def leave(result: object) -> object:
            place.leave_slot()
            self._places.pop(request, None)
            return result

        place = _Place(private.slot_of(self._crawler, request).active)
        self._places[request] = place
        place.join_slot()
        return fetch(request, *spider).addBoth(leave)

    async def _download_in_turn(self, download: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
        """Keeps the downloads within CONCURRENT_REQUESTS, because the waits of more requests may end at once."""
        while self._fills_limit(self._downloading):
            has_room: Deferred[None] = Deferred()
            self._download_queue.append(has_room)
            await maybe_deferred_to_future(has_room)
        self._downloading += 1
        private.count_estimated_size(self._crawler, request, counts=True)
        try:
            return await download(request)
        finally:
            self._downloading -= 1
            if self._download_queue:
                self._download_queue.popleft().callback(None)

    def _needs_backout(self, needs_backout: Callable[[], bool]) -> bool:
        """Asks Scrapy with a limit that is raised, for that moment, by the number of waiting requests."""
        downloader = self._downloader
        concurrency = downloader.total_concurrency
        if not self._fills_limit(len(downloader.active)):
            return needs_backout()
        waiting = self._waiting
        if self._without_robots_txt:
            waiting = waiting | self._discount_requests_behind_robots_txt()
        # Scrapy still decides, because it has other reasons too, such as its limit on memory.
        if waiting and self._next_request_has_room(waiting):
            downloader.total_concurrency += min(len(waiting), MAX_WAITING)
        try:
            return needs_backout()
        finally:
            downloader.total_concurrency = concurrency

    def _fills_limit(self, requests: int) -> bool:
        """Whether this number of requests reaches CONCURRENT_REQUESTS. A setting of 0 stands for no limit."""
        limit: int = self._downloader.total_concurrency
        return limit > 0 and requests >= limit

    def _discount_requests_behind_robots_txt(self) -> set[_Place]:
        """Returns the places of the requests that wait for their host's robots.txt, and stops counting their size."""
        hosts = set(self._without_robots_txt)
        requests = [request for request in self._places if urlparse_cached(request).netloc in hosts]
        for request in requests:
            private.count_estimated_size(self._crawler, request, counts=False)
        return {self._places[request] for request in requests}

    def _next_request_has_room(self, waiting: set[_Place]) -> bool:
        """Whether the request that the scheduler would hand out next belongs to a slot that may get another one."""
        # Only the default scheduler prefers the emptiest slot. Another one may give us a request of any site.
        if (names := private.scheduled_slots(self._crawler)) is None:
            return all(self._has_room(place.requests_of_slot, waiting) for place in waiting)
        slots = self._downloader.slots
        if not names:
            return True
        return any(name not in slots or self._has_room(slots[name].active, waiting) for name in names)

    def _has_room(self, requests_of_slot: set[object], waiting: set[_Place]) -> bool:
        """Whether a slot may get another request. A site that waits must not empty the scheduler."""
        if len(waiting) >= MANY_WAITING:
            return requests_of_slot.isdisjoint(waiting)
        return bool(len(requests_of_slot) < self._downloader.total_concurrency)
