"""A downloader middleware for Scrapy, and the add-on that enables it. It sends each request through a leased proxy.

In settings.py:

    ADDONS = {"crawl_leases.scrapy.Addon": 0}
    CRAWL_LEASES_POOL = "eu"

docs/reference/client-options.md lists all settings.

The middleware carries out the steps of a `Page`, which is one URL with all attempts to fetch it. `process_request` gets
a `Ticket` for one request through a lease. After a failure, a control request may test the exit.
`process_response` and `process_exception` end the attempt, and a retry goes through the scheduler again.

This module connects those steps to Scrapy, and carries out the page's decision: a retry, a redirect, or giving up. In
the package `_scrapy`, tickets.py waits for the ticket, download.py sends the request through the proxy, and
investigation.py sends control requests. Each ticket must be given back: by `_decide`, `page.abandon` or `page.cut_off`.
"""

import logging
import uuid
from collections import OrderedDict
from time import monotonic
from typing import Self

from . import _versions

_versions.require("scrapy")

from scrapy import Request, exceptions, signals
from scrapy.crawler import Crawler
from scrapy.exceptions import IgnoreRequest
from scrapy.http import Response
from scrapy.settings import default_settings
from scrapy.utils.httpobj import urlparse_cached
from scrapy.utils.misc import load_object
from twisted.internet.error import TimeoutError as TwistedTimeoutError

from ._lease.exit import hide_password
from ._lease.lease import Client
from ._lease.wanted import Source, Wanted, at_least, session_name, source_of, split_source
from ._log.crawl_log import CrawlLog
from ._page.crawl import Crawl
from ._page.page import Page
from ._page.steps import Confirm, Done
from ._pool import Pool, Ticket
from ._private import scrapy as private
from ._responses.outcome import REFUSALS, Outcome, Result
from ._scrapy import options, scheduling
from ._scrapy.addon import Addon as Addon
from ._scrapy.advice import Advice
from ._scrapy.download import CONTROL, EXIT_IP, REFRESH, Download, Downloads
from ._scrapy.futures import without_blocking
from ._scrapy.investigation import Investigation
from ._scrapy.redirects import Redirects
from ._scrapy.repeats import Repeats
from ._scrapy.retry_middleware import BuiltInRetries
from ._scrapy.robots import hide_own_robots_txt
from ._scrapy.scheduling import ATTEMPTS
from ._scrapy.settings import warn_of_unknown
from ._scrapy.stop import Stop
from ._scrapy.targets import Targets, UnusableProxies
from ._scrapy.tickets import Tickets
from ._scrapy.waiting import Waiting
from .errors import ApiError, ConfigurationError, LeaseError, NoProxyAvailable, PageRefused, UnusableUrl

log = logging.getLogger("crawl_leases")

#: Key in `meta`: the number of retries.
RETRIES = "lease_retries"
#: Key in `meta`: the name of the known block that the response shows.
BLOCK = "lease_block"
#: The seconds that a request waits for a proxy before it goes back to the scheduler, so that other sites get a turn.
PATIENCE = 10.0
#: The shorter wait while the spider closes, for a request that is held back and that the job folder can save.
CLOSING_PATIENCE = 1.0
#: The number of scheduled retries whose attempts are remembered. A shared scheduler may never give them back.
MAX_SCHEDULED = 10_000


#: The error of a download that times out. Before Scrapy 2.15, it is that of Twisted.
_TimeoutError: type[Exception] = getattr(exceptions, "DownloadTimeoutError", TwistedTimeoutError)


class _IgnoredPage(PageRefused, IgnoreRequest):
    """Scrapy calls the errback, and logs no traceback."""


class _InvalidURL(UnusableUrl, ValueError):
    """Scrapy raises a ValueError for a bad URL."""


class LeaseMiddleware:
    def __init__(self, crawler: Crawler) -> None:
        settings = crawler.settings

        def number(name: str, default: int, minimum: int) -> int:
            return at_least(minimum, name, settings.getint(name, default))

        _versions.warn_if_untested("scrapy")
        warn_of_unknown(settings)
        self._crawler = crawler
        self._source = options.configured_source(crawler)
        self._ttl = number("CRAWL_LEASES_TTL", default=300, minimum=1)
        self._max_leases = number("CRAWL_LEASES_MAX", default=settings.getint("CONCURRENT_REQUESTS") or 16, minimum=1)
        self._requests_per_lease: int | None = None
        if options.is_set(crawler, "CRAWL_LEASES_REQUESTS_PER_PROXY"):
            self._requests_per_lease = number("CRAWL_LEASES_REQUESTS_PER_PROXY", default=1, minimum=1)
        self._retry_times = number("CRAWL_LEASES_RETRY_TIMES", default=5, minimum=0)
        self._deadline = options.configured_deadline(crawler)
        self._retry_priority = settings.getint("RETRY_PRIORITY_ADJUST")
        retries_errors = settings.getbool("RETRY_ENABLED")
        network_errors = tuple(map(load_object, settings.getlist("RETRY_EXCEPTIONS")))
        self._is_offline = settings.getbool("HTTPCACHE_IGNORE_MISSING")
        self._client = Client()
        self._crawl: Crawl | None = None
        self._repeats = Repeats(self._retry_times, retries_errors)
        self._raise_refused = options.switch(crawler, "CRAWL_LEASES_RAISE_REFUSED")
        known_blocks = options.switch(crawler, "CRAWL_LEASES_KNOWN_BLOCKS")
        self._downloads = Downloads(crawler, self._running_crawl, known_blocks=known_blocks)
        self._log = CrawlLog()
        self._advice = Advice(crawler, self._log)
        self._targets = Targets(self._downloads.handlers, self._ttl)
        self._rotation = options.rotation_policy(crawler, self._downloads)
        self._redirects = Redirects(crawler, self._reschedule, self._retry_times)
        self._waiting = Waiting(crawler)
        #: The pages whose next attempt is in the scheduler, by the ID in its `meta[ATTEMPTS]`.
        self._scheduled: OrderedDict[str, Page] = OrderedDict()
        self._built_in_retries = BuiltInRetries(crawler)
        scheduling.connect(crawler)
        crawler.signals.connect(self._add_steps, signal=signals.spider_opened)
        # It wraps the downloader last, so that its retries pass all other steps.
        self._stop = Stop(crawler, self._downloads, self._log)
        self._tickets = Tickets(
            pool=lambda: self._pool,
            targets=self._targets,
            waiting=self._waiting,
            stop=self._stop,
            has_waited_enough=self._has_waited_enough,
            count=self._count,
        )
        self._investigation = Investigation(
            crawler,
            pool=lambda: self._pool,
            downloads=self._downloads,
            repeats=self._repeats,
            stop=self._stop,
            network_errors=network_errors,
            count=self._count,
        )
        crawler.signals.connect(self.spider_closed, signal=signals.spider_closed)
        # This comes after the stats, so that the summary is the end of the log.
        crawler.signals.connect(self._log.end, signal=signals.engine_stopped)

    @classmethod
    def from_crawler(cls, crawler: Crawler) -> Self:
        return cls(crawler)

    def _source_for(self, request: Request) -> Source:
        """Returns the pool and the selector for this request. Its `meta` wins over the settings."""
        pool, labels = split_source(self._source)
        own_pool, selector = request.meta.get("lease_pool"), request.meta.get("lease_selector")
        # A pool and a selector stand for each other, unless the settings have both, or a pool has a namespace.
        are_apart = (pool and labels) or "/" in f"{pool}{own_pool}"
        if not are_apart and (own_pool or selector is not None):
            pool, labels = None, None
        if selector is None:
            selector = dict(labels or ())
        return source_of(request.meta.get("lease_pool", pool), selector, ("lease_pool", "lease_selector"))

    async def process_request(self, request: Request) -> Request | None:
        """Gives the request a proxy and returns None, or returns a copy of it that goes back to the scheduler."""
        self._put_back_lost_leases()
        scheduled_priority = request.priority
        scheduling.restore(request)
        # The spider may have copied it from a block page.
        request.meta.pop(BLOCK, None)
        if (earlier := self._downloads.active.get(request)) and earlier.is_control:
            return None  # A control request has its lease.
        if CONTROL in request.meta:
            raise IgnoreRequest  # A middleware has replaced a control request, perhaps to add a login to its URL.
        if not self._needs_lease(request):
            return None
        private.require_last_middleware(self._crawler)
        account = session_name(request.meta.get("lease_account"))
        source = self._source_for(request)
        place = self._downloads.place_of(request)
        try:
            page = self._page(request, self._targets.wanted(request, source, account))
            cursor, ticket = await self._tickets.take_suitable(
                request, page, sends_login=self._investigation.sends_login(request)
            )
            # The spider may have yielded one object twice.
            if ticket is not None and request not in self._downloads.active:
                cursor.answer(ticket)
                self._downloads.start(request, Download(ticket, place, page, cursor, page.deadline))
                self._advice.observe(request, ticket)
                return None
        except BaseException as error:
            if UnusableUrl.is_cause_of(error):
                raise _InvalidURL.of(error) from None
            # The spider closes only if the pool of its settings cannot serve any request.
            if isinstance(error, LeaseError) and source == self._source and not _is_about_one_request(error):
                self._close_spider(error)
                return self._stop.turn_back(request)
            raise
        return self._send_back(request, page, ticket, scheduled_priority)

    def _send_back(self, request: Request, page: Page, ticket: Ticket | None, scheduled_priority: int) -> Request:
        """Returns a copy for the scheduler of a request that cannot start now, or raises a timeout at its deadline."""
        # A request with a ticket gets here only if the same object is already being downloaded.
        if ticket is not None:
            page.abandon(ticket)
        elif page.is_out_of_time:
            raise self._expire(request, page)
        elif self._stop.gives_up(request):
            return self._stop.turn_back(request)
        again = self._reschedule(request, page)
        # The pages that need no fallback pool go first.
        scheduling.set_priority(again, request.priority - 1 if page.is_in_fallback else scheduled_priority)
        return again

    def process_response(self, request: Request, response: Response) -> Request | Response:
        """Ends the attempt, and returns the response or a retry."""
        download = self._downloads.finish(request)
        if download is None:
            return response
        self._downloads.read_changes(download, request, response)
        if (page := download.page) is None:
            return response  # It is that of a control request.
        outcome = download.outcome
        if not isinstance(outcome, Outcome):
            self._stop.note_progress()
            page.abandon(download.ticket, was_sent=download.was_sent)
            if isinstance(outcome, Exception):
                raise outcome  # The spider's rule has raised it.
            # Nothing has come through the exit, for example because the cache had the page.
            retry = self._check_cached(request, response, page, download.ticket)
            return retry or self._downloads.reader.decompress(request, response)
        if outcome.result == Result.OK:
            self._stop.note_progress()
        if outcome.result in REFUSALS:
            self._count(outcome.result)
        if outcome.block:
            self._count(f"block/{outcome.block}")
        retry = self._decide(request, download, outcome)
        return retry or self._downloads.reader.decompress(request, response)

    def process_exception(self, request: Request, exception: Exception) -> Request | None:
        """Ends an attempt that has got no response. Returns a retry, or None to let the exception go on."""
        download = self._downloads.finish(request)
        if download is None:
            return None
        hide_password(exception, download.ticket.exit)
        if (page := download.page) is None:
            return None  # It is that of a control request.
        if not download.was_sent or isinstance(exception, IgnoreRequest):
            page.abandon(download.ticket, was_sent=download.was_sent)
            return None
        if page.deadline.has_passed and isinstance(exception, _TimeoutError):
            page.cut_off(download.ticket)
            self._expire(request, page)
            return None  # The timeout of the download goes on to the spider.
        step = download.cursor.step if download.cursor is not None else None
        if isinstance(step, Confirm) and step.outcome:
            # `Investigation` has already read this attempt's error or response.
            return self._decide(request, download, step.outcome)
        if self._investigation.is_network_error(exception):
            return self._decide(request, download, self._downloads.reader.read_error(exception, download.ticket.exit))
        outcome = Outcome(Result.ERROR, answer=f"no response ({type(exception).__name__})")
        return self._decide(request, download, outcome, may_repeat=False)

    async def spider_closed(self) -> None:
        self._downloads.contexts.close_relays()
        if self._crawl is not None:
            await without_blocking(self._pool.close())

    # --- Before the download -------------------------------------------------------------------

    def _needs_lease(self, request: Request) -> bool:
        """Whether the request gets a proxy from us. It does not if it stays local, or the spider has set its proxy.

        Raises an exception if the request would leave without a proxy, unless the spider wants that.
        """
        meta = request.meta
        handlers = self._downloads.handlers
        in_browser = handlers.browser(request) is not None
        if not handlers.exists(request):
            return False
        if in_browser and self._downloads.contexts.has_own_proxy(request):
            return False
        if not in_browser and urlparse_cached(request).scheme in ("data", "file"):
            return False
        is_ours_or_from_environment = EXIT_IP in meta or private.SCHEME_PROXY in meta
        if "proxy" in meta and not is_ours_or_from_environment:
            if in_browser and meta["proxy"]:
                raise ConfigurationError("a browser ignores meta['proxy']: set proxy in playwright_context_kwargs")
            return False
        self._downloads.check(request)
        return True

    def _page(self, request: Request, wanted: Wanted) -> Page:
        """Returns the page of the request's earlier attempts, or a new one. The first call also creates the pool."""
        if self._crawl is None:
            self._crawl = self._new_crawl()
        attempts_id = request.meta.pop(ATTEMPTS, None)
        earlier_page = self._scheduled.pop(attempts_id, None)
        if earlier_page:
            return earlier_page
        # Redirects and the spider copy `meta` to other pages, which have all their retries.
        is_retry = attempts_id is not None or "retry_times" in request.meta
        used_retries = request.meta.get(RETRIES, 0) if is_retry else 0
        page = Page(self._crawl, wanted, request.url, used_retries, by_host=True)
        return self._redirects.page_of(request, page)

    def _new_crawl(self) -> Crawl:
        """Creates the spider's pool of leases, and the records that all its pages share."""
        slots = self._downloads.slots
        pool = Pool(
            self._client.api(),
            self._max_leases,
            self._requests_per_lease,
            lambda wanted: slots.requests_per_exit(wanted.target or ""),
            self._rotation,
            self._log.wait,
            self._log.limit,
            self._advice.limiting_setting,
        )
        return Crawl(
            pool,
            self._log,
            lambda verdict: self._count(f"verdict/{verdict.name.lower()}"),
            "CRAWL_LEASES_BANNED_STATUS",
            retries=self._retry_times,
            deadline=self._deadline,
            raises_refused=self._raise_refused,
            dialect="scrapy",
        )

    def _has_waited_enough(self, request: Request, started: float, *, is_held_back: bool) -> bool:
        """Whether a request that has waited for a proxy since `started` goes back to the scheduler now."""
        if not self._stop.has_begun:
            return monotonic() - started > PATIENCE
        if self._stop.gives_up(request):
            return True
        patience = CLOSING_PATIENCE if is_held_back else PATIENCE
        return monotonic() - started > patience and self._stop.may_save(request)

    def _running_crawl(self) -> Crawl:
        assert self._crawl is not None
        return self._crawl

    @property
    def _pool(self) -> Pool:
        return self._running_crawl().pool

    def _put_back_lost_leases(self) -> None:
        """Ends the attempts in which a later middleware has replaced the request or rejected the response."""
        for request in self._downloads.active.keys() - self._crawler.engine.downloader.active:
            download = self._downloads.active[request]
            if download.page is not None:
                self._downloads.finish(request)
                download.page.abandon(download.ticket, was_sent=download.was_sent)

    # --- After the download --------------------------------------------------------------------

    def _add_steps(self) -> None:
        """Lets Scrapy call `collect_evidence` before the `process_response` of all middlewares.

        A control request takes time. Our own `process_response` cannot wait for it, because subclasses use its result.
        """
        private.add_last_middleware(
            self._crawler,
            self._downloads.prepare,
            self._investigation.collect_evidence,
            self._investigation.collect_evidence_of_error,
        )
        hide_own_robots_txt(self._crawler)

    def _check_cached(self, request: Request, response: Response, page: Page, ticket: Ticket) -> Request | None:
        """Handles a response that has not come through the exit. Returns a retry for a ban page from the cache."""
        if "cached" not in response.flags or request.meta.get(REFRESH):
            return None
        if self._is_offline:
            self._mark_block(request, page, self._downloads.reader.read(request, response, ticket.exit))
            return None
        outcome = self._downloads.reader.read(request, response, ticket.exit)
        if outcome.result == Result.OK:
            if outcome.redirect:
                self._redirects.follow(
                    request,
                    page,
                    None,
                    outcome.redirect,
                    may_retry=self._repeats.has_retry_left(request, page, outcome),
                )
            else:
                self._redirects.end(request, outcome)
            return None
        request.meta[REFRESH] = True
        return self._reschedule(request, page)

    def _mark_block(self, request: Request, page: Page, outcome: Outcome) -> None:
        """If the last response to this request is a block page, marks it or raises PageRefused."""
        if outcome.block:
            request.meta[BLOCK] = outcome.block
            if outcome.redirect:
                # Many pages are redirected to the same block page, and the spider must hear of each one.
                scheduling.allow_redirects(request, [outcome.redirect])
        if self._raise_refused and outcome.is_block_page:
            raise _IgnoredPage(page.address.url, outcome.status or 0, outcome.block)

    def _decide(
        self, request: Request, download: Download, outcome: Outcome, *, may_repeat: bool = True
    ) -> Request | None:
        """Ends the attempt with its final outcome. Returns the retry, if there is one."""
        page = download.page
        assert page is not None
        done = self._investigation.last_step(request, download, outcome, may_repeat=may_repeat)
        if done.tries_again:
            return self._retry_unless_expired(request, download, page, done.outcome)
        request.meta.pop(REFRESH, None)
        return self._end_page(request, page, download.ticket, done)

    def _retry_unless_expired(
        self, request: Request, download: Download, page: Page, outcome: Outcome
    ) -> Request | None:
        """Returns the retry for which the page has asked, or None if the spider gets this error page instead."""
        # Without an error status to pass on, the retry raises the timeout, where other middlewares can see it.
        if page.is_out_of_time and (outcome.status or 0) >= 400:
            self._expire(request, page)
            self._mark_block(request, page, outcome)
            return None
        if download.browser is not None:
            self._downloads.contexts.close_page(download.browser, request)
        from_first_url = self._redirects.restart(request, outcome)
        return from_first_url or self._retry(request, page, outcome)

    def _end_page(self, request: Request, page: Page, ticket: Ticket, done: Done) -> Request | None:
        """Handles the last response to this URL. After redirects to a refusal, it may return their first request."""
        outcome, _, returns_challenge = done
        if outcome.result == Result.OK and outcome.redirect:
            # The redirect may lead to a ban page.
            may_retry = self._repeats.has_retry_left(request, page, outcome)
            self._redirects.follow(request, page, ticket, outcome.redirect, may_retry=may_retry)
            return None
        is_final = returns_challenge or outcome.is_block_url
        from_first_url = self._redirects.end(request, outcome, may_retry=not is_final)
        if from_first_url:
            return from_first_url
        if outcome.result != Result.OK:
            self._give_up(request, page, outcome)
        return None

    def _retry(self, request: Request, page: Page, outcome: Outcome) -> Request:
        """Returns the page's next attempt. If urgent, it goes ahead of new pages. Else Scrapy's adjustment holds."""
        retry = self._reschedule(request, page)
        progress = page.progress
        retry.meta[RETRIES] = progress.retries
        if outcome.redirect:
            # The cache has stored the redirect, which looked OK.
            retry.meta[REFRESH] = True
        is_urgent = progress.is_urgent or page.deadline.is_set
        adjustment = 1 if is_urgent else max(1, progress.retries) * self._retry_priority
        scheduling.set_priority(retry, request.priority + adjustment)
        return retry

    def _expire(self, request: Request, page: Page) -> Exception:
        """Gives up a page at its deadline, and returns the timeout that the caller may raise."""
        self._count("gave_up")
        self._built_in_retries.forbid(request)
        return _TimeoutError(page.expire())

    def _give_up(self, request: Request, page: Page, outcome: Outcome) -> None:
        """Ends a page that has failed for good, and decides whether Scrapy's RetryMiddleware may still retry it."""
        self._count("gave_up")
        self._mark_block(request, page, outcome)
        if outcome.block and outcome.looks_like_success:
            return  # The spider may answer this challenge, and then ask for a retry.
        if self._repeats.may_have_effect(request, outcome):
            return
        if outcome.result == Result.ERROR and not (outcome.is_proxy_failure or outcome.no_tunnel):
            # It is the site's own error, so a RETRY_TIMES above the default or above our own retries applies.
            usual = min(default_settings.RETRY_TIMES, self._retry_times)
            self._built_in_retries.count_as_used(request, max(page.progress.retries, usual))
        else:
            self._built_in_retries.forbid(request)

    def _reschedule(self, request: Request, page: Page) -> Request:
        """Returns a copy of the request for the scheduler, and keeps its page until it comes back."""
        again = request.copy()
        scheduling.skip_filter(again)
        again.headers.pop("Proxy-Authorization", None)
        again.meta[ATTEMPTS] = uuid.uuid4().hex
        self._scheduled[again.meta[ATTEMPTS]] = page
        if len(self._scheduled) > MAX_SCHEDULED:
            self._scheduled.popitem(last=False)
        return again

    def _count(self, what: str) -> None:
        if self._crawler.stats is not None:
            self._crawler.stats.inc_value(f"crawl_leases/{what}")

    # --- Closing -------------------------------------------------------------------------------

    def _close_spider(self, error: LeaseError) -> None:
        if not self._stop.has_failed:
            source = options.describe_source(self._crawler)
            log.error("the spider is closed, because it cannot lease proxies (%s): %s", source, error)
            self._stop.fail()


def _is_about_one_request(error: LeaseError) -> bool:
    """Whether other requests may still get a lease after this error, so that the spider stays open."""
    if isinstance(error, UnusableProxies):
        return True
    if isinstance(error, NoProxyAvailable):
        return error.causes.keys() not in ({"SchemeMismatch"}, {"SelectorMismatch"})
    return isinstance(error, ApiError) and "spec.session" in error.fields
