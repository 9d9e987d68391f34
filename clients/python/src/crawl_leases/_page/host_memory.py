"""What a crawler knows about one host. Its pages share that under the lock of the crawl."""

import logging
import math
from time import monotonic

from .._blocks.unknown import UnknownBlocks
from .._lease.pace import MAX_PAUSE
from .._log.block_news import BlockNews
from .._rule.host import Host
from .._rule.site_record import SiteRecord

log = logging.getLogger("crawl_leases")

#: The seconds before a warning is repeated.
WARN_AGAIN_AFTER = 60.0


class PoolRecord:
    """When the pages of a host have come through each pool."""

    def __init__(self) -> None:
        self._came_at: dict[str | None, float] = {}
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
        #: The records of the rule for failures, and of the rule for a crawl without pacing.
        self.host = Host(patience)
        self.record = SiteRecord()
        self.pools = PoolRecord()
        self.blocks = BlockNews()
        self.unknown_blocks = UnknownBlocks()
        self._told_at: dict[str, float] = {}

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
