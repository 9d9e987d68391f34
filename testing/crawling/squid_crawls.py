"""Runs endless crawls that rotate through three real squid servers.

A comparison runs the same crawls through squids with a login for each lease, and through squids with one password.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from .endless import Crawler
from .node import connect
from .run import ADDON
from .squid_pools import Machine, squid_pool
from .system import wait_for
from .web import DIRECT, Site, Web

#: `fetch` is the client for Node.js, which uses the forwarder.
LIBRARIES = ("scrapy", "requests", "fetch")
#: The requests that a crawl sends at a time. It needs fewer exits than the pool has, so it can always rotate.
CONCURRENCY = 2
#: The usual time for a page, in seconds.
PAGE_SECONDS = 0.5
#: The longest wait for further pages. A crawl may pause for several minutes after an outage.
PATIENCE_SECONDS = 400


@dataclass(frozen=True)
class Crawl:
    """A crawler, and the site that only it visits."""

    library: str
    crawler: Crawler
    site: Site


@contextmanager
def crawls(
    web: Web, pool: str, kubeconfig: str | None = None, delay: float = PAGE_SECONDS, ttl: int | None = None
) -> Iterator[list[Crawl]]:
    """Starts a crawl over HTTPS with each of LIBRARIES. Without `ttl`, their leases have the default one."""
    with ExitStack() as stack:
        flags = [f"--ttl={ttl}s"] if ttl else []
        forwarder = stack.enter_context(connect(pool, *flags, kubeconfig=kubeconfig))
        options = {
            "scrapy": {
                "ADDONS": ADDON,
                "CRAWL_LEASES_POOL": pool,
                "CONCURRENT_REQUESTS": CONCURRENCY,
            },
            "requests": {"pool": pool, "threads": CONCURRENCY},
            "fetch": {"forwarder": forwarder, "concurrency": CONCURRENCY},
        }
        if ttl:
            options["scrapy"]["CRAWL_LEASES_TTL"] = ttl
            options["requests"]["ttl"] = ttl
        started = []
        for library in LIBRARIES:
            site = web.site()
            site.delay = delay
            crawler = stack.enter_context(Crawler(library, site.https, kubeconfig, **options[library]))
            started.append(Crawl(library, crawler, site))
        yield started
    assert not any(DIRECT in crawl.site.addresses() for crawl in started)


def wait_for_pages(running: list[Crawl], count: int) -> None:
    """Waits until each crawl has fetched this number of further pages."""
    goals = [len(crawl.site.visits) + count for crawl in running]

    def have_arrived() -> bool:
        for crawl in running:
            crawl.crawler.check()
        return all(len(crawl.site.visits) >= goal for crawl, goal in zip(running, goals, strict=True))

    wait_for(f"{count} further pages of each crawl", have_arrived, PATIENCE_SECONDS)


@dataclass(frozen=True)
class Comparison:
    """The same crawls through a pool with a login for each lease, and through a pool with one password."""

    login_machines: list[Machine]
    password_machines: list[Machine]
    with_logins: list[Crawl]
    with_password: list[Crawl]

    def wait_for_pages(self, count: int) -> None:
        wait_for_pages(self.with_logins + self.with_password, count)

    def check_losses(self) -> None:
        """Prints the figures of each crawl, and checks that the logins have cost no page."""
        for kind, machines, running in (
            ("logins", self.login_machines, self.with_logins),
            ("one password", self.password_machines, self.with_password),
        ):
            for crawl in running:
                refusals = sum(each.refusals_for(crawl.site.host) for each in machines)
                figures = f"{len(crawl.site.visits)} pages, {len(crawl.crawler.lost)} lost, {refusals} times 407"
                print(f"{crawl.library} with {kind}: {figures}", *crawl.crawler.lost[:3], sep="\n  ")
        for login_crawl, password_crawl in zip(self.with_logins, self.with_password, strict=True):
            assert len(login_crawl.crawler.lost) <= len(password_crawl.crawler.lost), login_crawl.crawler.log[-3000:]


@contextmanager
def compared_crawls(web: Web, delay: float = PAGE_SECONDS) -> Iterator[Comparison]:
    """Runs all crawls at the same time, so that they meet the same failures and the same load."""
    with (
        squid_pool("logins") as login_machines,
        squid_pool("password", per_lease=False) as password_machines,
        crawls(web, "logins", delay=delay) as with_logins,
        crawls(web, "password", delay=delay) as with_password,
    ):
        comparison = Comparison(login_machines, password_machines, with_logins, with_password)
        comparison.wait_for_pages(30)
        sites = [crawl.site for crawl in with_logins + with_password]
        wait_for("a rotation of each crawl", lambda: all(len(site.addresses()) > CONCURRENCY for site in sites))
        yield comparison
