"""What the pages of a crawler share: its leases, and what is known about each site.

It runs in the threads of the crawler. `R` is the type of a request in the adapter's library.
"""

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from os.path import commonprefix
from time import monotonic
from typing import Generic, TypeVar

from .. import _background
from .._blocks.unknown import UnknownBlocks
from .._lease.wanted import Source, Wanted, split_source
from .._log.block_news import BlockNews
from .._log.crawl_log import CrawlLog
from .._pool.pool import LeaseManager
from .._pool.site import Use
from .._responses.outcome import Evidence, Outcome, Result, Verdict
from .._rule.attempt import DEFAULT_RETRIES, RETRY_DEADLINE
from .._rule.host import Host
from .._rule.site_record import SiteRecord, Streak
from ..errors import ConfigurationError

log = logging.getLogger("crawl_leases")

R = TypeVar("R")

#: So many pages that worked are remembered for each of so many hosts.
GOOD_PAGES, HOSTS = 16, 1000
#: So many refused pages are remembered, in case a redirect leads to one.
REFUSED_PAGES = 10_000
SAFE_METHODS = ("GET", "HEAD")
#: These may be sent again although the site may have processed them (RFC 9110, section 9.2.2).
IDEMPOTENT = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
#: A warning is repeated only after so many seconds.
WARN_AGAIN_AFTER = 60.0


@lru_cache(HOSTS)
def wanted_for(source: Source, site: str, session: str | None, ttl: int, pace: bool = False) -> Wanted:
    pool, labels = split_source(source)
    return Wanted(pool, f"[{site}]" if ":" in site else site, labels, ("http", "https"), ttl, 60, None, session, pace)


def at_least(minimum: int, name: str, value: int) -> int:
    if not isinstance(value, int) or value < minimum:
        raise ConfigurationError(f"{name} must be an integer of at least {minimum}, not {value!r}")
    return value


@dataclass(eq=False)
class GoodPage(Generic[R]):
    url: str
    #: Makes the control request.
    request: Callable[[], R]


@dataclass(eq=False)
class FailedAttempt:
    """An attempt whose cause is not known yet."""

    use: Use
    evidence: Evidence
    control: Result | None
    at: float
    #: Only for a refusal that may be a ban.
    streaks: tuple[Streak, Streak] | None = None
    #: Whether the lease has got another exit because of it, so that no later page can test this one.
    was_left: bool = False


@dataclass(eq=False)
class Site:
    """What a crawler knows about one host."""

    host: Host
    #: When the server was last told that the host fails.
    reported_at: float = -math.inf
    blocks: BlockNews = field(default_factory=BlockNews)
    #: Only for a crawl without pacing.
    record: SiteRecord = field(default_factory=SiteRecord)
    unknown_blocks: UnknownBlocks = field(default_factory=UnknownBlocks)
    #: The last refusal of an exit that was left by a page without retries. The next success is its witness.
    left: FailedAttempt | None = None
    #: By pool: when a page last came through an ordinary lease, and when a fallback first worked after it fell silent.
    came_at: dict[str | None, float] = field(default_factory=dict)
    rescued_since: dict[str | None, float] = field(default_factory=dict)
    #: When the server was last told that a fallback pool has worked.
    fallback_reported_at: float = -math.inf
    #: When each kind of warning was last logged.
    warned_at: dict[str, float] = field(default_factory=dict)

    def warn(self, message: str, *arguments: object) -> None:
        if message not in self.warned_at or monotonic() > self.warned_at[message] + WARN_AGAIN_AFTER:
            self.warned_at[message] = monotonic()
            log.warning(message, *arguments)


class Crawl(Generic[R]):
    """The leases of a crawler, what it knows about its sites, and the pages that control requests can use.

    Its methods need `lock`.
    """

    def __init__(
        self,
        leases: LeaseManager,
        log: CrawlLog,
        on_verdict: Callable[[Verdict], None] = lambda _: None,
        banned_status_option: str = "banned_status",
        *,
        retries: int = DEFAULT_RETRIES,
        patience: float = math.inf,
        raise_option: str | None = None,
        dialect: str = "requests",
    ) -> None:
        """`patience` is the time for which the program wants to wait for an exit that the site accepts."""
        self.retries, self.patience = retries, patience
        self.log = log
        #: When each host that has never worked was first given up. The oldest comes first.
        self._dead_hosts: OrderedDict[Site, float] = OrderedDict()
        self.leases = leases
        self.on_verdict = on_verdict
        #: The name by which the user sets the status codes of bans.
        self.banned_status_option = banned_status_option
        #: The setting that would raise PageRefused for block pages. It is None if the user has turned that on.
        self.raise_option = raise_option
        #: The library for which the warning about an unknown block prints a rule.
        self.dialect = dialect
        self.lock = _background.lock()
        self._sites: OrderedDict[object, Site] = OrderedDict()
        self._good: OrderedDict[object, deque[GoodPage[R]]] = OrderedDict()
        self._refused: OrderedDict[str, None] = OrderedDict()

    @property
    def hosts(self) -> int:
        return len(self._sites)

    @property
    def dead_hosts(self) -> int:
        """How many hosts it has recently given up."""
        while self._dead_hosts and monotonic() > next(iter(self._dead_hosts.values())) + RETRY_DEADLINE:
            self._dead_hosts.popitem(last=False)
        return len(self._dead_hosts)

    def count_dead_host(self, site: Site) -> None:
        self._dead_hosts.setdefault(site, monotonic())

    def site(self, wanted: Wanted, origin: str) -> Site:
        key = wanted.source, origin if wanted.pace else wanted.target
        if (site := self._sites.get(key)) is None:
            site = self._sites[key] = Site(Host(self.patience))
            if len(self._sites) > HOSTS:
                self._sites.popitem(last=False)
        self._sites.move_to_end(key)
        return site

    def remember_result(self, host_and_path: str, result: Result) -> None:
        self._refused.pop(host_and_path, None)
        if result != Result.OK:
            self._refused[host_and_path] = None
            if len(self._refused) > REFUSED_PAGES:
                self._refused.popitem(last=False)

    def redirects_to_refusal(self, outcome: Outcome) -> bool:
        return outcome.result == Result.OK and outcome.redirect in self._refused

    def remember(self, host: object, page: GoodPage[R]) -> None:
        if (pages := self._good.get(host)) is None:
            pages = self._good[host] = deque(maxlen=GOOD_PAGES)
            if len(self._good) > HOSTS:
                self._good.popitem(last=False)
        pages.appendleft(page)
        self._good.move_to_end(host)

    def has_good_page(self, host: object) -> bool:
        return host in self._good

    def most_similar(self, host: object, url: str) -> GoodPage[R] | None:
        """A site may ban an exit from its search, but not from its images."""
        pages = self._good.get(host, ())
        return max(pages, key=lambda page: (page.url != url, len(commonprefix([page.url, url]))), default=None)

    def distrust(self, host: object, page: GoodPage[R]) -> None:
        """The page itself may have become forbidden, so the next exit is judged by another one."""
        if page in (pages := self._good.get(host, deque())) and len(pages) > 1:
            pages.remove(page)
