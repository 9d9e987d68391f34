"""Warns of mistyped settings, which Scrapy itself accepts."""

import logging
import re
from collections.abc import Iterable
from difflib import get_close_matches

log = logging.getLogger("crawl_leases")

PREFIX = "CRAWL_LEASES_"
#: The prefix, which may be mistyped too, and the rest of a name.
MEANT_FOR_US = re.compile(r"CRAWL_?LEASES?_(.*)")
#: Our settings without their prefix. A test compares them with the reference.
NAMES = (
    "ALLOWED_HANDLERS",
    "BANNED_STATUS",
    "DEADLINE",
    "KNOWN_BLOCKS",
    "MAX",
    "POOL",
    "RAISE_REFUSED",
    "RATE_LIMITED_STATUS",
    "REQUESTS_PER_PROXY",
    "RETRY_TIMES",
    "ROTATE",
    "RULE",
    "SELECTOR",
    "STOP_WAIT",
    "TTL",
)


def warn_of_unknown(settings: Iterable[object]) -> None:
    """Warns of each unknown setting with our prefix. That is no error, because a project may have its own."""
    for setting in map(str, settings):
        if (found := MEANT_FOR_US.match(setting)) and setting not in (PREFIX + name for name in NAMES):
            similar = get_close_matches(found[1], NAMES, n=1)
            remedy = f"Did you mean {PREFIX}{similar[0]}?" if similar else "See docs/reference/client-options.md"
            log.warning("LeaseMiddleware has no setting %s, and ignores it. %s", setting, remedy)
