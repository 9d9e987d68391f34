"""A graceful stop. Scrapy finishes the requests that have left the scheduler, so we do too, as long as pages arrive.

A request for which the stop waits no longer is turned back to the scheduler. If that cannot save it, it is dropped.

The middleware asks `gives_up` while a request waits for a proxy, and calls `turn_back` if the answer is yes. A stop
also begins with `fail`, and then waits for nothing. As the scheduler hands out nothing during a stop, this module
wraps the downloader's `fetch` to send the retries that the scheduler could not save.
"""

import logging
import pickle
from collections.abc import Callable
from inspect import signature
from time import monotonic
from typing import Any
from weakref import WeakSet

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.exceptions import IgnoreRequest
from scrapy.http import Response
from scrapy.http.request import NO_CALLBACK
from scrapy.utils.defer import deferred_from_coro
from scrapy.utils.httpobj import urlparse_cached
from twisted.internet.defer import Deferred

from .._lease.wanted import at_least
from .._log.crawl_log import CrawlLog
from .._private import scrapy as private
from . import scheduling
from .download import Download, Downloads

log = logging.getLogger("crawl_leases")

SETTING = "CRAWL_LEASES_STOP_WAIT"
#: The default wait leaves time to save the job folder before Kubernetes kills a pod, 30 seconds after SIGTERM.
DEFAULT_SECONDS = 20
#: The number of dropped requests that get a warning of their own. The others are logged at the level DEBUG.
MAX_WARNINGS = 10


class Stop:
    def __init__(self, crawler: Crawler, downloads: Downloads, crawl_log: CrawlLog) -> None:
        self._crawler = crawler
        self._downloads = downloads
        self._log = crawl_log
        self._seconds = at_least(1, SETTING, crawler.settings.getint(SETTING, DEFAULT_SECONDS))
        #: Whether the spider closes because it cannot lease proxies.
        self.has_failed = False
        #: When the requests of each host have begun to wait, after the start of the stop and after the last good page.
        self._waiting_since: dict[str, float] = {}
        #: No more requests are sent to these hosts. Their robots.txt may be among those that were dropped.
        self._given_up: set[str] = set()
        self._turned_back: WeakSet[Request] = WeakSet()
        self._dropped = 0
        crawler.signals.connect(self._wrap_downloader, signal=signals.spider_opened)
        crawler.signals.connect(self._drop_unless_saved, signal=signals.request_scheduled)
        crawler.signals.connect(self._warn_of_total, signal=signals.spider_closed)

    @property
    def has_begun(self) -> bool:
        return self.has_failed or private.is_closing(self._crawler)

    def fail(self) -> None:
        """Closes the spider, so that Scrapy exits with an error status. Older versions have no argument for that."""
        self.has_failed = True
        close = self._crawler.engine.close_spider_async
        as_error: dict[str, Any] = {"error": True} if "error" in signature(close).parameters else {}
        deferred_from_coro(close(reason="crawl_leases_error", **as_error))

    def note_progress(self) -> None:
        """A good page has come, so the waits of all hosts begin anew."""
        self._waiting_since.clear()

    def gives_up(self, request: Request) -> bool:
        """Whether the stop waits no longer for this request. Any thread may ask.

        The first question about a host during a stop starts the time for which its requests may wait.
        """
        if not self.has_begun:
            return False
        if self.has_failed or _host(request) in self._given_up or private.stops_fast(self._crawler):
            return True
        waiting_since = self._waiting_since.setdefault(_host(request), monotonic())
        if monotonic() < waiting_since + self._seconds:
            return False
        # A large file or a long DOWNLOAD_DELAY may keep a working proxy busy. So the stop gives up only if every
        # running download uses an exit that has just failed, and is a retry or a test of that exit.
        downloads = self._downloads.active.copy().values()
        return all(it.ticket.standing.has_failed and _is_retry_or_control(it) for it in downloads)

    def may_save(self, request: Request) -> bool:
        """Whether the scheduler keeps such requests for the next run. scrapy-redis has SCHEDULER_PERSIST."""
        settings = self._crawler.settings
        return request.callback is not NO_CALLBACK and bool(settings["JOBDIR"] or settings.getbool("SCHEDULER_PERSIST"))

    def _will_be_saved(self, request: Request) -> bool:
        """Like `may_save`, but it also tries to serialize this very request, which is slower."""
        if not self.may_save(request):
            return False
        try:
            pickle.dumps(request.to_dict(spider=self._crawler.spider))
        except Exception:
            return False
        return True

    def turn_back(self, request: Request) -> Request:
        """Returns a copy for the scheduler, or drops a request that has no callback or was turned back before.

        The download of a file or an inline request has no scheduler, so its copy comes back here at once.
        """
        self._given_up.add(_host(request))
        if request.callback is NO_CALLBACK or request in self._turned_back:
            self._drop(request)
            raise IgnoreRequest("the spider closes")
        again = request.copy()
        scheduling.skip_filter(again)
        self._turned_back.add(again)
        return again

    def _wrap_downloader(self) -> None:
        private.wrap_fetch(self._crawler, self._fetch_to_the_end)

    def _fetch_to_the_end(
        self, fetch: Callable[..., "Deferred[Any]"], request: Request, *spider: object
    ) -> "Deferred[Any]":
        """Wraps `fetch`. During a stop, a retry that the scheduler cannot save is fetched at once instead."""

        def go_on(result: Request | Response, fetched: Request) -> Any:
            if isinstance(result, Response):
                result.request = result.request or fetched
            elif self._must_finish(result):
                return fetch(result, *spider).addCallback(go_on, result)
            return result

        return fetch(request, *spider).addCallback(go_on, request)

    def _must_finish(self, request: Request) -> bool:
        is_retry = scheduling.is_repeated(request) and request not in self._turned_back
        return is_retry and self.has_begun and not self._will_be_saved(request)

    def _drop_unless_saved(self, request: Request) -> None:
        if request in self._turned_back and not self._will_be_saved(request):
            self._drop(request)

    def _drop(self, request: Request) -> None:
        """Counts and logs a request that is lost. The caller or the scheduler discards it."""
        url = urlparse_cached(request)
        if request.callback is NO_CALLBACK and url.path == "/robots.txt":
            return  # The next run fetches it anyway.
        self._dropped += 1
        self._log.drop(_host(request))
        if stats := self._crawler.stats:
            stats.inc_value("crawl_leases/gave_up")
            stats.inc_value("crawl_leases/dropped")
        level = logging.WARNING if self._dropped <= MAX_WARNINGS and not self.has_failed else logging.DEBUG
        without_login = url._replace(netloc=url.netloc.rpartition("@")[2]).geturl()
        log.log(level, "the request for %s is dropped, because the spider closes", without_login)

    def _warn_of_total(self) -> None:
        if not self._dropped:
            return
        message = f"the stop has dropped {self._dropped} of the requests that had begun, and none of them is saved"
        if not (self.has_failed or private.stops_fast(self._crawler)):
            message += f". No good page had come for {self._seconds} s. To wait longer, raise {SETTING}"
        log.warning("%s", message)


def _is_retry_or_control(download: Download) -> bool:
    return download.page is None or bool(download.page.progress.failures)


def _host(request: Request) -> str:
    return urlparse_cached(request).hostname or ""
