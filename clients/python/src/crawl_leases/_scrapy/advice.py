"""Finds the setting of Scrapy that slows a crawl down, and warns if a crawl ignores the Crawl-delay of robots.txt.

The first FEW_LINES hosts are counted one by one, and all others together under the key None. A slot here is one of
Scrapy's downloader slots.
"""

import logging
import math
from collections import Counter
from time import monotonic, time
from typing import Any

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


class Advice:
    def __init__(self, crawler: Crawler, crawl_log: CrawlLog) -> None:
        self._crawler = crawler
        self._log = crawl_log
        #: When each count may begin, and what has held requests back since then.
        self._counts: dict[str | None, tuple[float, Counter[str]]] = {}
        #: The setting that has held back the latest request of each count.
        self._latest: dict[str | None, str] = {}
        #: The Crawl-delay of each host that has had no request since its robots.txt.
        self._delays: dict[str | None, float] = {}
        if robots_parsed := getattr(signals, "robots_parsed", None):
            crawler.signals.connect(self._read_delay, signal=robots_parsed)

    def observe(self, request: Request, ticket: Ticket) -> None:
        """Counts which setting holds back this request, which has just got its lease."""
        host = urlparse_cached(request).hostname
        delay = self._delays.pop(host, None)
        if delay and not ticket.has_ceiling:
            log.warning(
                "robots.txt of %s has a Crawl-delay of %g s, but this crawl keeps no ceiling, and Scrapy's delays "
                "apply to each exit. To obey it, set maxRequestsPerSecond to %.3g in the ProxySite of this site",
                host,
                delay,
                1 / delay,
            )
        # The log names a setting once that has held back HELD_BACK_REQUESTS requests. Then the count begins anew.
        key = host if host in self._counts or len(self._counts) < FEW_LINES else None
        if key not in self._counts:
            self._counts[key] = -math.inf, Counter()
        begins, counts = self._counts[key]
        if monotonic() < begins:
            return
        slot = self._crawler.engine.downloader.slots.get(request.meta[SLOT])
        if slot is None:
            return
        load = ticket.load
        limit = self._limit(request, load, slot) or ""
        self._latest[key] = limit
        # A request that no setting holds back counts only under a rate, which may have become the limit instead.
        # Otherwise it is just one of the last requests of the crawl.
        if limit or load.rate < math.inf:
            counts[limit] += 1
            if counts[limit] == HELD_BACK_REQUESTS:
                self._log.name_setting(key, limit)
                self._counts[key] = monotonic() + RECOUNT_SECONDS, Counter()

    def limiting_setting(self, host: str) -> str:
        """Returns the setting that has held back the host's latest request, if any. Any thread may call this."""
        return self._latest.get(host, self._latest.get(None, ""))

    def _limit(self, request: Request, load: Load, slot: Any) -> str | None:
        """Returns the settings that limit this request's exit, as text for the log, or None if something else does."""
        downloader = self._crawler.engine.downloader
        settings = self._crawler.settings
        # `lastseen` comes from the monotonic clock, or from the time of day in older versions of Scrapy.
        is_delayed = slot.delay and any(0 <= now - slot.lastseen < slot.delay for now in (monotonic(), time()))
        if not is_delayed:
            is_busy = load.works and (load.has_waiters or downloader.needs_backout())
            if not is_busy:
                return None
        names = []
        if slot.delay:
            names.append("AUTOTHROTTLE_ENABLED" if settings.getbool("AUTOTHROTTLE_ENABLED") else "DOWNLOAD_DELAY")
        # The leases of a rotating gateway share one slot, so their requests wait there.
        if len(slot.transferring) >= slot.concurrency or (load.has_waiters and load.requests >= slot.concurrency):
            names.append("CONCURRENT_REQUESTS_PER_DOMAIN")
        elif load.has_waiters and not (is_delayed or slot.queue):
            return None  # Scrapy sends this request at once, so the others wait for a limit of ours.
        if not names:
            return None if load.has_waiters else f"CONCURRENT_REQUESTS = {settings['CONCURRENT_REQUESTS']}"
        # These settings are the limit only if they leave a longer gap between requests than the rate does.
        seconds = max(slot.delay, load.page_seconds / slot.concurrency)
        if load.rate < math.inf and load.rate * seconds <= 1:
            return None
        scope = "for the whole gateway" if load.shares_gateway else "for each exit"
        if request.meta[SLOT] in downloader.per_slot_settings:
            return f"DOWNLOAD_SLOTS, {scope}"
        return " and ".join(f"{name} = {settings[name]}" for name in names) + f", {scope}"

    def _read_delay(self, robotparser: Any, request: Request) -> None:
        settings = self._crawler.settings
        if delay := robotparser.crawl_delay(settings["ROBOTSTXT_USER_AGENT"] or settings["USER_AGENT"] or "*"):
            self._delays[urlparse_cached(request).hostname] = delay
