"""Finds out whether a crawl is slower than it could be, or faster than a site has asked for."""

import logging
import math
from collections import Counter
from time import monotonic, time
from typing import Any

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.utils.httpobj import urlparse_cached

from .._log.crawl_log import FEW_LINES
from .._pool.site import Use
from .slots import SLOT

log = logging.getLogger("crawl_leases")

#: A setting is named when it has held back so many requests. The next count begins after so many seconds.
HELD_BACK_REQUESTS, RECOUNT_SECONDS = 10, 5.0


class Advice:
    def __init__(self, crawler: Crawler, limits: dict[str | None, str]) -> None:
        """`limits` gets the setting that holds back each of the first hosts, and under None that of all others."""
        self._crawler, self._limits = crawler, limits
        #: When each count may begin, and what has held requests back since then.
        self._counts: dict[str | None, tuple[float, Counter[str]]] = {}
        #: The Crawl-delay of each host that has had no request since its robots.txt.
        self._delays: dict[str | None, float] = {}
        if robots_parsed := getattr(signals, "robots_parsed", None):
            crawler.signals.connect(self._read_delay, signal=robots_parsed)

    def observe(self, request: Request, use: Use) -> None:
        """The request has got its lease."""
        host, pace = urlparse_cached(request).hostname, use.pacer.keeper.pace if use.pacer else None
        has_ceiling = pace is not None and (pace.under_ceiling or pace.limited_by == "CeilingPerExit")
        if (delay := self._delays.pop(host, None)) and not has_ceiling:
            log.warning(
                "robots.txt of %s has a Crawl-delay of %g s, but this crawl keeps no ceiling, and Scrapy's delays "
                "apply to each exit. To obey it, set maxRequestsPerSecond to %.3g in the ProxySite of this site",
                *(host, delay, 1 / delay),
            )
        key = host if host in self._counts or len(self._counts) < FEW_LINES else None
        begins, counts = self._counts.get(key) or self._counts.setdefault(key, (-math.inf, Counter()))
        if monotonic() < begins or (slot := self._crawler.engine.downloader.slots.get(request.meta[SLOT])) is None:
            return
        # Without a rate, nothing can have taken the place of a setting. The last requests of a crawl just do not wait.
        if (limit := self._limit(request, use, slot) or "") or use.member.rate < math.inf:
            counts[limit] += 1
            if counts[limit] == HELD_BACK_REQUESTS:
                self._limits[key], self._counts[key] = limit, (monotonic() + RECOUNT_SECONDS, Counter())

    def _limit(self, request: Request, use: Use, slot: Any) -> str | None:
        downloader, settings = self._crawler.engine.downloader, self._crawler.settings
        # Older versions of Scrapy take the time of day.
        is_delayed = slot.delay and any(0 <= now - slot.lastseen < slot.delay for now in (monotonic(), time()))
        if not (is_delayed or (use.member.works and (use.leases.waiters or downloader.needs_backout()))):
            return None
        names = []
        if slot.delay:
            names.append("AUTOTHROTTLE_ENABLED" if settings.getbool("AUTOTHROTTLE_ENABLED") else "DOWNLOAD_DELAY")
        # The leases of a rotating gateway share one slot, so their requests wait there.
        if len(slot.transferring) >= slot.concurrency or (
            use.leases.waiters and use.member.requests >= slot.concurrency
        ):
            names.append("CONCURRENT_REQUESTS_PER_DOMAIN")
        if not names:
            return None if use.leases.waiters else f"CONCURRENT_REQUESTS = {settings['CONCURRENT_REQUESTS']}"
        # These settings are the limit only if they leave a longer gap between requests than the rate does.
        seconds = max(slot.delay, use.history.page_seconds / slot.concurrency)
        if use.member.rate < math.inf and use.member.rate * seconds <= 1:
            return None
        is_shared = not use.exit.is_fixed and sum(it.exit.url == use.exit.url for it in use.leases.members) > 1
        scope = "for the whole gateway" if is_shared else "for each exit"
        if request.meta[SLOT] in downloader.per_slot_settings:
            return f"DOWNLOAD_SLOTS, {scope}"
        return " and ".join(f"{name} = {settings[name]}" for name in names) + f", {scope}"

    def _read_delay(self, robotparser: Any, request: Request) -> None:
        settings = self._crawler.settings
        if delay := robotparser.crawl_delay(settings["ROBOTSTXT_USER_AGENT"] or settings["USER_AGENT"] or "*"):
            self._delays[urlparse_cached(request).hostname] = delay
