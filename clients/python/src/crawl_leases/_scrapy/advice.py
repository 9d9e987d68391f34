"""Tells the user, once, that a crawl is slower than it could be, or faster than a site has asked for."""

import logging
import math
from collections import Counter
from typing import Any

from scrapy import Request, signals
from scrapy.crawler import Crawler
from scrapy.utils.httpobj import urlparse_cached

from .._leases.lease_set import Use
from .slots import SLOT

log = logging.getLogger("crawl_leases")

#: A setting is named when it has held back so many requests.
HELD_BACK_REQUESTS = 30


class Advice:
    def __init__(self, crawler: Crawler) -> None:
        self._crawler = crawler
        self._held_back: Counter[str] = Counter()
        self._has_named_limit = False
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
        if not self._has_named_limit and use.member.works and (limit := self._limit(request, use)):
            self._held_back[limit] += 1
            if self._held_back[limit] == HELD_BACK_REQUESTS:
                self._has_named_limit = True
                log.info("The crawl of %s is limited by %s", host, limit)

    def _limit(self, request: Request, use: Use) -> str | None:
        downloader, settings = self._crawler.engine.downloader, self._crawler.settings
        slot = downloader.slots.get(request.meta[SLOT])
        if slot is None or not (use.leases.waiters or downloader.needs_backout()):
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
