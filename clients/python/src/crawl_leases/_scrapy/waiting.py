"""Keeps requests that wait from using up CONCURRENT_REQUESTS, so that they hold up no page that could be fetched."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.http import Response
from scrapy.utils.defer import maybe_deferred_to_future
from scrapy.utils.httpobj import urlparse_cached
from twisted.internet.defer import Deferred

#: So many requests may wait without counting. The second half is kept for the sites that have none among them.
MAX_WAITING = 1000
#: Key in `meta` of a retry: its priority before the first one.
PRIORITY = "lease_priority"


@dataclass(eq=False)
class _Place:
    """A request's place in the slot that it would have without a lease.

    Scrapy's scheduler prefers the slots with the fewest requests. Without these places, it would give more and more of
    CONCURRENT_REQUESTS to the slowest site.
    """

    neighbours: set[object]


class Waiting:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler: Any = crawler
        self._places: dict[Request, _Place] = {}
        self._waiting: set[_Place] = set()
        #: The hosts whose robots.txt waits. RobotsTxtMiddleware keeps their requests meanwhile.
        self._without_robots_txt: list[str] = []
        self._downloading = 0
        self._turns: deque[Deferred[None]] = deque()
        crawler.signals.connect(self._wrap_downloader, signal=signals.spider_opened)

    @contextmanager
    def without_counting(self, request: Request) -> Iterator[None]:
        place, url = self._places.get(request) or _Place(set()), urlparse_cached(request)
        # A new page that waits shows that the next ones of its site would wait, too. A retry does not.
        if PRIORITY in request.meta and len(self._waiting) < MAX_WAITING / 2:
            place.neighbours.discard(place)
        self._waiting.add(place)
        if url.path == "/robots.txt":
            self._without_robots_txt.append(url.netloc)
        self._crawler.engine._slot.nextcall.schedule()
        try:
            yield
        finally:
            place.neighbours.add(place)
            self._waiting.discard(place)
            if url.path == "/robots.txt":
                self._without_robots_txt.remove(url.netloc)

    def _wrap_downloader(self) -> None:
        self._downloader = downloader = self._crawler.engine.downloader
        self._fetch, downloader.fetch = downloader.fetch, self._fetch_in_place
        self._download, downloader._enqueue_request = downloader._enqueue_request, self._download_in_turn
        self._is_full, downloader.needs_backout = downloader.needs_backout, self._needs_backout

    def _fetch_in_place(self, request: Request, *spider: object) -> "Deferred[Any]":
        def leave(result: object) -> object:
            place.neighbours.discard(place)
            self._places.pop(request, None)
            return result

        place = self._places[request] = _Place(self._downloader._get_slot(request)[1].active)
        place.neighbours.add(place)
        fetching: Deferred[Any] = self._fetch(request, *spider)
        return fetching.addBoth(leave)

    async def _download_in_turn(self, request: Request) -> Response:
        """The waits of more than CONCURRENT_REQUESTS requests may end at the same time."""
        while 0 < self._downloader.total_concurrency <= self._downloading:
            self._turns.append(Deferred())
            await maybe_deferred_to_future(self._turns[-1])
        self._downloading += 1
        try:
            response: Response = await self._download(request)
            return response
        finally:
            self._downloading -= 1
            if self._turns:
                self._turns.popleft().callback(None)

    def _needs_backout(self) -> bool:
        if not self._is_full():
            return False
        waiting = self._waiting
        if hosts := set(self._without_robots_txt):
            waiting = waiting | {place for it, place in self._places.items() if urlparse_cached(it).netloc in hosts}
        if len(self._downloader.active) - min(len(waiting), MAX_WAITING) >= self._downloader.total_concurrency:
            return True
        scheduler = self._crawler.engine._slot.scheduler
        in_memory, on_disk = (getattr(getattr(scheduler, kind, None), "pqueues", None) for kind in ("mqs", "dqs"))
        queues = in_memory or on_disk or {}
        # Only the default scheduler has a queue for each slot. Another one may give us a request of any site.
        if in_memory is None or not isinstance(next(iter(queues), ""), str):
            return not all(self._has_room(place.neighbours, waiting) for place in waiting)
        slots = self._downloader.slots
        return bool(queues) and not any(
            name not in slots or self._has_room(slots[name].active, waiting, queue) for name, queue in queues.items()
        )

    def _has_room(self, places: set[object], waiting: set[_Place], queue: Any = None) -> bool:
        """Whether a slot may get another request. A site that waits must not empty the scheduler."""
        if len(waiting) >= MAX_WAITING / 2:
            return places.isdisjoint(waiting)
        if len(places) < self._downloader.total_concurrency:
            return True
        with suppress(NotImplementedError):
            return queue is not None and PRIORITY in queue.peek().meta
        return False
