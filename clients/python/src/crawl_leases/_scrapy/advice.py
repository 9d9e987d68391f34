"""Finds the setting of Scrapy that slows a crawl down, and warns if a crawl ignores the Crawl-delay of robots.txt.

A user whose crawl is slow wants to know whether a setting such as DOWNLOAD_DELAY is the cause. So for each request that
gets a lease, we look at its slot, which is its queue in Scrapy's downloader, and count the setting that holds it back.
The log names a setting once that has held back HELD_BACK_REQUESTS requests.

The first FEW_LINES hosts are counted one by one, and all others together under the key None.
"""

import logging
import math
from collections import Counter
from time import monotonic, time
from typing import Any, NamedTuple

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.utils.httpobj import urlparse_cached

from .._log.crawl_log import FEW_LINES, CrawlLog
from .._pool import Load, Ticket
from .slots import SLOT

log = logging.getLogger("crawl_leases")

#: The requests that a setting must have held back before the log names it.
HELD_BACK_REQUESTS = 10
#: The seconds after that at which the next count begins.
RECOUNT_SECONDS = 5.0


class _Count(NamedTuple):
    """The requests of one host, or of all other hosts, since the log was last told of their setting."""

    #: Requests before this time are not counted.
    begins: float
    #: How many requests each setting has held back. The key "" stands for no setting.
    by_setting: Counter[str]


class Advice:
    def __init__(self, crawler: Crawler, crawl_log: CrawlLog) -> None:
        self._crawler = crawler
        self._log = crawl_log
        self._counts: dict[str | None, _Count] = {}
        #: The setting that has held back the latest request of each count.
        self._latest: dict[str | None, str] = {}
        #: The Crawl-delay of each host that has had no request since its robots.txt.
        self._delays: dict[str | None, float] = {}
        if robots_parsed := getattr(signals, "robots_parsed", None):
            crawler.signals.connect(self._read_delay, signal=robots_parsed)

    def observe(self, request: Request, ticket: Ticket) -> None:
        """Counts which setting holds back this request, which has just got its lease."""
        host = urlparse_cached(request).hostname
        self._warn_of_crawl_delay(host, ticket)
        self._count_setting(host, request, ticket)

    def _warn_of_crawl_delay(self, host: str | None, ticket: Ticket) -> None:
        """Warns at the first request after robots.txt if that asks for a delay, but the site has no ceiling."""
        delay = self._delays.pop(host, None)
        if delay and not ticket.has_ceiling:
            log.warning(
                "robots.txt of %s has a Crawl-delay of %g s, but this crawl keeps no ceiling, and Scrapy's delays "
                "apply to each exit. To obey it, set maxRequestsPerSecond to %.3g in the ProxySite of this site",
                host,
                delay,
                1 / delay,
            )

    def _count_setting(self, host: str | None, request: Request, ticket: Ticket) -> None:
        """Counts the request for the setting that holds it back. After enough of them, it tells the log."""
        has_own_count = host in self._counts or len(self._counts) < FEW_LINES
        key = host if has_own_count else None
        if key not in self._counts:
            self._counts[key] = _Count(begins=-math.inf, by_setting=Counter())
        count = self._counts[key]
        if monotonic() < count.begins:
            return
        slot = self._crawler.engine.downloader.slots.get(request.meta[SLOT])
        if slot is None:
            return
        load = ticket.load
        setting = self._setting_that_holds_back(request, load, slot)
        self._latest[key] = setting
        # A request that no setting holds back counts only under a rate, which may have become the limit instead.
        # Otherwise it is just one of the last requests of the crawl.
        if setting or load.rate < math.inf:
            count.by_setting[setting] += 1
            if count.by_setting[setting] == HELD_BACK_REQUESTS:
                self._log.name_setting(key, setting)
                self._counts[key] = _Count(begins=monotonic() + RECOUNT_SECONDS, by_setting=Counter())

    def limiting_setting(self, host: str) -> str:
        """Returns the setting that has held back the host's latest request, if any. Any thread may call this."""
        return self._latest.get(host, self._latest.get(None, ""))

    def _setting_that_holds_back(self, request: Request, load: Load, slot: Any) -> str:
        """Returns the settings that limit this request's exit, as text for the log, or "" if something else does.

        `load` describes the requests of the lease, and whether others wait for a lease.
        """
        downloader = self._crawler.engine.downloader
        settings = self._crawler.settings
        is_delayed = _is_within_delay(slot)
        if not is_delayed:
            is_busy = load.works and (load.has_waiters or downloader.needs_backout())
            if not is_busy:
                return ""

        # Collect the settings that apply to the slot.
        names = []
        if slot.delay:
            names.append("AUTOTHROTTLE_ENABLED" if settings.getbool("AUTOTHROTTLE_ENABLED") else "DOWNLOAD_DELAY")
        if _is_full(slot, load):
            names.append("CONCURRENT_REQUESTS_PER_DOMAIN")
        elif load.has_waiters and not (is_delayed or slot.queue):
            return ""  # Scrapy sends this request at once, so the others wait for a limit of ours.
        if not names:
            if load.has_waiters:
                return ""
            return f"CONCURRENT_REQUESTS = {settings['CONCURRENT_REQUESTS']}"

        if _is_rate_stricter(slot, load):
            return ""
        scope = "for the whole gateway" if load.shares_gateway else "for each exit"
        if request.meta[SLOT] in downloader.per_slot_settings:
            return f"DOWNLOAD_SLOTS, {scope}"
        return " and ".join(f"{name} = {settings[name]}" for name in names) + f", {scope}"

    def _read_delay(self, robotparser: Any, request: Request) -> None:
        """Remembers the Crawl-delay of a robots.txt that Scrapy has just parsed."""
        settings = self._crawler.settings
        if delay := robotparser.crawl_delay(settings["ROBOTSTXT_USER_AGENT"] or settings["USER_AGENT"] or "*"):
            self._delays[urlparse_cached(request).hostname] = delay


def _is_within_delay(slot: Any) -> bool:
    """Whether the slot has a delay that has not passed since its last request."""
    if not slot.delay:
        return False
    # `lastseen` comes from the monotonic clock, or from the time of day in older versions of Scrapy.
    return any(0 <= now - slot.lastseen < slot.delay for now in (monotonic(), time()))


def _is_full(slot: Any, load: Load) -> bool:
    """Whether the slot has as many requests as it may send at a time."""
    if len(slot.transferring) >= slot.concurrency:
        return True
    # The leases of a rotating gateway share one slot, so their requests wait there.
    return bool(load.has_waiters and load.requests >= slot.concurrency)


def _is_rate_stricter(slot: Any, load: Load) -> bool:
    """Whether the lease's rate leaves at least as long a gap between two requests as the slot's settings do."""
    gap_of_settings = max(slot.delay, load.page_seconds / slot.concurrency)
    return bool(load.rate < math.inf and load.rate * gap_of_settings <= 1)
