"""Reads those settings of the middleware that take more than one of Scrapy's getters."""

import json
from contextlib import suppress

from scrapy.crawler import Crawler

from .._lease.wanted import Source, source_of
from .._page.deadline import deadline_seconds
from .._pool import Policy
from ..errors import ConfigurationError
from .download import Downloads


def configured_source(crawler: Crawler) -> Source:
    names = "CRAWL_LEASES_POOL", "CRAWL_LEASES_SELECTOR"
    pool = crawler.settings.get("CRAWL_LEASES_POOL")
    selector = crawler.settings.get("CRAWL_LEASES_SELECTOR")
    # The command line has a dict as JSON. `source_of` refuses any other text.
    if isinstance(selector, str):
        with suppress(ValueError):
            selector = json.loads(selector or "null")
    return source_of(pool, selector, names)


def describe_source(crawler: Crawler) -> str:
    """Returns the settings that choose the proxies, with their values."""
    names = [name for name in ("CRAWL_LEASES_POOL", "CRAWL_LEASES_SELECTOR") if crawler.settings.get(name)]
    return ", ".join(f"{name}={crawler.settings.get(name)!r}" for name in names or ["CRAWL_LEASES_POOL"])


def configured_deadline(crawler: Crawler) -> float:
    seconds = crawler.settings.get("CRAWL_LEASES_DEADLINE")
    if isinstance(seconds, str):
        with suppress(ValueError):
            seconds = float(seconds)
    return deadline_seconds("CRAWL_LEASES_DEADLINE", seconds)


def is_set(crawler: Crawler, name: str) -> bool:
    return crawler.settings.get(name) is not None


def switch(crawler: Crawler, name: str) -> bool:
    """Reads a setting that is True or False. A missing one counts as True."""
    try:
        return crawler.settings.getbool(name, True)
    except ValueError:
        raise ConfigurationError(f"{name} must be True or False, not {crawler.settings[name]!r}") from None


def rotation_policy(crawler: Crawler, downloads: Downloads) -> Policy | None:
    """Returns how the leases change their exits, or None if they never do."""
    is_chosen = is_set(crawler, "CRAWL_LEASES_ROTATE")
    has_no_maximum = not is_set(crawler, "CRAWL_LEASES_MAX")
    # The context of a browser has the cookies and the cache of its exit.
    rotates = switch(crawler, "CRAWL_LEASES_ROTATE") if is_chosen else not downloads.handlers.has_browser
    if not rotates:
        return None
    # A delay counts for each lease, so extra ones would make the crawl faster than its settings allow.
    takes_extras = has_no_maximum and not downloads.slots.has_any_delay
    return Policy(from_start=is_chosen, skips_waits=has_no_maximum, takes_extras=takes_extras)
