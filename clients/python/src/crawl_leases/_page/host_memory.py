"""What a crawler knows about one host. Its pages share that under the lock of the crawl."""

import logging
import math
from time import monotonic

from .._blocks.unknown import UnknownBlocks
from .._lease.pace import MAX_PAUSE
from .._log.block_news import BlockNews
from .._rule.host import Host

log = logging.getLogger("crawl_leases")

#: The seconds before a warning is repeated.
WARN_AGAIN_AFTER = 60.0


class PoolRecord:
    """When a page of the host last loaded through each ProxyPool. That shows whether the host refuses a whole pool."""

    def __init__(self) -> None:
        self._came_at: dict[str | None, float] = {}
        #: For each silent pool, when a fallback pool first served a page in its place.
        self._rescued_since: dict[str | None, float] = {}

    def note_page(self, pool: str | None) -> None:
        """A page has come through one of the crawl's ordinary leases."""
        self._came_at[pool] = monotonic()
        self._rescued_since.pop(pool, None)

    def came_at(self, pool: str | None) -> float:
        return self._came_at.get(pool, -math.inf)

    def is_silent(self, pool: str | None) -> bool:
        """Whether no page has come through this pool for MAX_PAUSE seconds."""
        return monotonic() > self.came_at(pool) + MAX_PAUSE

    def note_rescue(self, pool: str | None) -> float:
        """A fallback pool has served a page instead of this silent one. Returns when that first happened."""
        return self._rescued_since.setdefault(pool, monotonic())


class HostMemory:
    def __init__(self, patience: float) -> None:
        """`patience` is the user's limit, in seconds, for the wait of a page while the host fails."""
        #: How the host has treated each exit, and its circuit breaker.
        self.host = Host(patience)
        #: Whether a GET has got a page. Only then are control requests worth sending.
        self.has_served_get = False
        self.pools = PoolRecord()
        #: The known block pages that the user and the server have been told of.
        self.blocks = BlockNews()
        #: Compares responses, to find block pages that are not in our table.
        self.unknown_blocks = UnknownBlocks()
        self._told_at: dict[str, float] = {}

    def note_page_of_get(self) -> None:
        self.has_served_get = True

    def may_tell(self, topic: str, interval: float) -> bool:
        """Returns True at most once in this interval, so that a report or a warning does not come with every page."""
        if monotonic() < self._told_at.get(topic, -math.inf) + interval:
            return False
        self._told_at[topic] = monotonic()
        return True

    def warn(self, message: str, *arguments: object) -> None:
        """Logs a warning, unless this template was logged within WARN_AGAIN_AFTER seconds."""
        if self.may_tell(message, WARN_AGAIN_AFTER):
            log.warning(message, *arguments)
