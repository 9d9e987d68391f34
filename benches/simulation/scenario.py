"""A scenario describes one simulated crawl: its proxies, its site, and the crawlers that visit it.

The functions in the folder `kinds` build scenarios, and crawl.py runs them.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from crawling.failures.cases import Case
from crawling.failures.crawlers import THREADS
from crawling.failures.site import Site

from . import programs
from .world.pools import Pool
from .world.sites import Website


@dataclass
class Crawler:
    """One session of an HTTP library, whose threads share a list of URLs."""

    urls: list[str]
    threads: int = THREADS
    program: programs.Program = programs.get
    #: The keyword arguments of our adapter.
    options: dict[str, Any] = field(default_factory=dict)
    #: The default is that of our adapter for requests.
    timeout: float = 180
    starts_at: float = 0
    reads_robots_txt: bool = False
    #: Whether the library follows redirects within one attempt, as Crawlee does, instead of calling the adapter again.
    hides_redirects: bool = False
    #: Whether the program needs one address, so that it would use a single proxy in place of round robin.
    keeps_proxy: bool = False


@dataclass
class Scenario:
    """Its site and its proxies have state, so each crawl needs a scenario of its own."""

    description: str
    #: The crawlers name the first pool, which falls back to the others.
    pools: list[Pool]
    website: Website
    crawlers: list[Crawler]
    #: The pages that a crawl can get.
    good: set[str]
    #: The crawl is stopped after this number of seconds, and has then lost its remaining pages.
    time_limit: float = 1800
    api_requests_per_second: float = math.inf

    @classmethod
    def of(cls, case: Case, website: Callable[[Site], Website] = Website, **crawler: Any) -> "Scenario":
        """Returns a scenario with one crawler, whose fields are the keyword arguments.

        `case` says how the site and the proxies fail, as in the benchmark `failures`.
        """
        pool = Pool.of(case)
        site = pool.proxies.site
        return cls(str(case), [pool], website(site), [Crawler(site.urls, **crawler)], set(site.good))

    @property
    def urls(self) -> list[str]:
        return [url for crawler in self.crawlers for url in crawler.urls]

    def split(self, count: int) -> None:
        """Shares the pages among copies of the only crawler."""
        (crawler,) = self.crawlers
        self.crawlers = [replace(crawler, urls=crawler.urls[number::count]) for number in range(count)]
