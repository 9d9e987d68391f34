"""What the pages of a crawler share: its settings, its pool, and what is known about each host.

The adapter of an HTTP library creates one `Crawl`, and passes it to each `Page`. Its `Pool` is the crawler's own set of
leases, and not a ProxyPool.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from time import monotonic

from .. import _background
from .._lease.wanted import Wanted
from .._log.crawl_log import CrawlLog
from .._pool import Pool
from .._responses.outcome import Verdict
from .._rule.attempt import DEFAULT_RETRIES, RETRY_DEADLINE
from .host_memory import HostMemory
from .refused_paths import RefusedPaths

#: The hosts that a crawl remembers.
HOSTS = 1000


class Crawl:
    """The shared state. Threads hold `lock` while they use its records, and take it before the lock of the pool."""

    def __init__(
        self,
        pool: Pool,
        log: CrawlLog,
        on_verdict: Callable[[Verdict], None] = lambda _: None,
        banned_status_option: str = "banned_status",
        *,
        retries: int = DEFAULT_RETRIES,
        patience: float = math.inf,
        deadline: float = math.inf,
        is_impatient: bool = False,
        raises_refused: bool = True,
        dialect: str = "requests",
    ) -> None:
        """`patience` is the time for which the program wants to wait for an exit that the site accepts."""
        self.retries = retries
        self.patience = patience
        #: The seconds within which each page has to end, with all its retries.
        self.deadline = deadline
        #: Whether the program waits for each call, and has not said for how long.
        self.is_impatient = is_impatient
        self.log = log
        #: When each host that has never worked was first given up. The oldest comes first.
        self._dead_hosts: OrderedDict[HostMemory, float] = OrderedDict()
        self.pool = pool
        #: It is called with the cause that was found for each failure, so that the adapter can count those.
        self.on_verdict = on_verdict
        #: The name by which the user sets the status codes of bans.
        self.banned_status_option = banned_status_option
        #: Whether the program gets PageRefused in place of a block page.
        self.raises_refused = raises_refused
        #: The library for which the warning about an unknown block prints a rule.
        self.dialect = dialect
        #: Whether it is a browser context that may have logged in.
        self.has_browser_login = False
        self.lock = _background.lock()
        self._memories: OrderedDict[object, HostMemory] = OrderedDict()
        self.refused_paths = RefusedPaths()

    @property
    def hosts(self) -> int:
        return len(self._memories)

    @property
    def dead_hosts(self) -> int:
        """How many hosts it has recently given up."""
        while self._dead_hosts and monotonic() > next(iter(self._dead_hosts.values())) + RETRY_DEADLINE:
            self._dead_hosts.popitem(last=False)
        return len(self._dead_hosts)

    def note_browser_login(self) -> None:
        self.has_browser_login = True

    def count_dead_host(self, memory: HostMemory) -> None:
        self._dead_hosts.setdefault(memory, monotonic())

    def memory_of(self, wanted: Wanted, origin: str) -> HostMemory:
        key = wanted.source, origin
        with self.lock:
            if (memory := self._memories.get(key)) is None:
                memory = self._memories[key] = HostMemory(self.patience)
                if len(self._memories) > HOSTS:
                    self._memories.popitem(last=False)
            self._memories.move_to_end(key)
        return memory
