"""Measures one case of the benchmark `rate-limit`, which is one client that crawls one kind of site for a fixed time.

The peers are the clients that we compare with, mostly scrapy-rotating-proxies. A hit is a request as the site has
recorded it. Each public method of `Bench` is one way to measure, and a `Case` names one of them.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from crawling.endless import ADAPTERS, NODE_LIBRARIES, Crawler
from crawling.limits import (
    ForbiddenPages,
    Hit,
    Limit,
    most_within,
)
from crawling.node import connect
from crawling.proxy_sites import apply_site, site_status
from crawling.run import ADDON
from crawling.system import cooldowns, end_cooldowns, killed, pod, reserve_port, wait_for
from crawling.usage import usage
from crawling.vendors import CHEAP_LIST
from crawling.web import PASSWORD, Site, Web

from .rate_limit_kinds import EXITS, GATEWAYS, POOLS, Kind

#: The requests a second that all processes of the case `ceiling` may send together.
CEILING = 20
#: The titles of the clients, by name.
OURS = {"scrapy": "our Scrapy middleware", "requests": "our requests adapter"}
PEERS = {"peer": "peer", "peer-autothrottle": "peer, AutoThrottle", "peer-ideal": "peer, ideal delay"}
PEERS |= {"peer-timeout": "peer, timeout of 10 s", "plain": "plain Scrapy", "crawlee-list": "Crawlee, its own list"}
#: The clients for Node.js. Each has a forwarder of its own, whose processor time is not counted.
FORWARDED = {"fetch": "our `fetch`", "cheerio": "our `CheerioCrawler`", "fetch-no-reports": "undici, no reports"}
CLIENTS = OURS | {"curl_cffi": "our curl_cffi adapter"} | FORWARDED | PEERS
#: The share of the bytes on the wire that curl_cffi may miscount.
BYTES_ERROR = 0.15


@dataclass
class Result:
    #: The requests that arrived during the measurement.
    hits: list[Hit]
    seconds: float
    lost: int
    processor_seconds: float
    #: The share of all cores that was in use. Near 1, the result shows the machine's limit instead of the client's.
    busy: float = 0
    cooldowns: int | None = None
    #: The requests a second that the server has learned, and whether they apply to all exits together.
    learned: float | None = None
    learned_for_all: bool = False
    #: Further figures: their names, values and upper limits.
    extras: list[tuple[str, float, float | None]] = field(default_factory=list)

    @property
    def refused(self) -> int:
        return sum(hit.was_refused for hit in self.hits)

    @property
    def rate(self) -> float:
        return (len(self.hits) - self.refused) / self.seconds


@dataclass(frozen=True)
class Case:
    #: The name of the kind of site. A site that ends in `unlimited` gets the whole machine. With `second`, and with one
    #: that ends in `-restart`, lease-apiserver is restarted between two crawls.
    site: str
    client: str
    kind: Kind
    measure: Callable[["Bench", "Case"], Result]
    #: An estimate of the share of one core that the crawlers, the proxies and the site need.
    load: float

    @property
    def name(self) -> str:
        return f"{self.site}/{self.client}"

    def disturbs(self, other: "Case") -> bool:
        """Whether the two must not run at once, because this one restarts the server or needs the whole machine."""
        if self.site.endswith("unlimited"):
            return True
        restarts_server = self.site == "second" or self.site.endswith("-restart")
        return restarts_server and other.client not in PEERS


class Bench(Web):
    """The exits, and the ways in which a case is measured."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __enter__(self) -> "Bench":
        super().__enter__()
        self.proxies = [self._proxy(lambda user, exit=exit: exit, exit) for exit in EXITS]
        #: The proxy URLs and the template of each pool. `Web` has a gateway for each name in GATEWAYS.
        self.pools = {name: (self.proxies[:exits], {"maxLeases": 100}) for exits, name in POOLS.items()}
        self.pools |= {name: ([getattr(self, name)], {"maxLeases": 100, "exit": GATEWAYS[name]}) for name in GATEWAYS}
        self.dead = [f"http://me:{PASSWORD}@127.0.0.1:{reserve_port()}" for _ in range(CHEAP_LIST["dead"])]
        self.pools["cheap-list"] = self.proxies[: 100 - len(self.dead)] + self.dead, {"maxLeases": 100}
        return self

    def one_crawl(self, case: Case) -> Result:
        """Measures one crawler at a new site, as most cases do."""
        with self._site(case.kind) as (site, limit, url), self._crawler(case.client, case.kind, url) as crawler:
            result = self._watch(case.kind, limit, [crawler])
            result.extras = limit.figures()
            if isinstance(limit, ForbiddenPages):
                result.extras.append(("healthy exits in cooldown", len(cooldowns(site) - limit.banned), None))
            if case.kind.exits == len(EXITS):
                result.extras.append(("MiB of memory", crawler.peak_mebibytes, 200))
            if case.client == "curl_cffi" and site.bytes:
                crawler.stop()  # It then reports its last bytes.
                error = abs(usage(site)["bytes"] / site.bytes.total() - 1)
                result.extras.append(("error of the counted bytes", error, BYTES_ERROR))
            return result if case.client in PEERS else _with_status(result, site)

    def second_crawl(self, case: Case) -> Result:
        """Measures how soon a crawl reaches the rate that an earlier one has learned before a restart."""
        with self._site(case.kind) as (site, limit, url):
            with self._crawler(case.client, case.kind, f"{url}/first") as crawler:
                self._watch(case.kind, limit, [crawler])
            _restart_server()
            learned_rate = case.kind.exits * site_status(site).get("learnedRequestsPerSecond", 0)
            assert learned_rate, (
                "no rate is stored. The first crawl may have been too short or too slow to reach the limit"
            )
            with self._crawler(case.client, case.kind, f"{url}/second") as crawler:
                result = _with_status(self._watch(case.kind, limit, [crawler]), site)
        times = [hit.at for hit in result.hits if not hit.was_refused]
        # The crawl has reached the rate once 90 % of a second's pages come within one second.
        count = round(0.9 * learned_rate)
        ends = (end for start, end in zip(times, times[count - 1 :], strict=False) if end - start <= 1)
        reached = next(ends, times[0] + result.seconds) - times[0]
        result.extras = [("seconds until it is at the learned rate", reached, 5)]
        return result

    def next_day(self, case: Case) -> Result:
        """Measures a short crawl from one start URL, after the cooldowns of an earlier crawl have ended."""
        with self._site(case.kind) as (site, limit, url):
            # The peer remembers nothing of an earlier crawl.
            if case.client not in PEERS:
                with self._crawler(case.client, case.kind, f"{url}/first") as crawler:
                    self._watch(case.kind, limit, [crawler])
                found = len(cooldowns(site))
                end_cooldowns(site)
            if case.site.endswith("-restart"):
                _restart_server()
            with self._crawler(case.client, case.kind, f"{url}/second", ONE_START_URL=True) as crawler:
                result = self._watch(replace(case.kind, length=case.kind.length / 6), limit, [crawler])
        refused = next((number for number, hit in enumerate(result.hits) if not hit.was_refused), len(result.hits))
        result.extras = [("requests until the first page", refused + 1, 1)]
        if case.client not in PEERS:
            result.extras.append(("cooldowns after the first crawl", found, None))
        return result

    def under_ceiling(self, case: Case) -> Result:
        """Measures four processes that share one ceiling."""
        with self._site(case.kind) as (site, limit, url), ExitStack() as stack:
            apply_site(site, maxRequestsPerSecond=CEILING)
            clients = enumerate([*OURS, *OURS])
            crawlers = [stack.enter_context(self._crawler(name, case.kind, f"{url}/{n}")) for n, name in clients]
            result = _with_status(self._watch(case.kind, limit, crawlers), site)
        pages = Counter(hit.path.split("/")[1] for hit in result.hits)
        result.extras = [
            ("most requests in any 10 s", most_within(10, limit.hits), 1.05 * CEILING * 10 + len(crawlers)),
            ("pages of the slowest process", min(pages[str(number)] for number in range(len(crawlers))), None),
        ]
        return result

    @contextmanager
    def _site(self, kind: Kind) -> Iterator[tuple[Site, Limit, str]]:
        """Sets up a new site of this kind. Yields the site, its limit, which also records the hits, and its URL."""
        site = self.site()
        limit = kind.limit()
        site.delay = kind.page_seconds
        site.tunnel_delay = kind.tunnel_seconds
        with limit.guarding(site) as url:
            yield site, limit, site.https if kind.has_tls and url == site.http else url

    @contextmanager
    def _crawler(self, client: str, kind: Kind, url: str, **settings: object) -> Iterator[Crawler]:
        library = client if client in (*ADAPTERS, "crawlee-tiers", *NODE_LIBRARIES) else "scrapy"
        with pod() as kubeconfig, ExitStack() as stack:
            if client in FORWARDED:
                options = {"forwarder": stack.enter_context(connect(kind.pool, kubeconfig=kubeconfig))}
            else:
                options = self._options(client, kind)
            yield stack.enter_context(Crawler(library, url, kubeconfig, **options, **settings))

    def _options(self, client: str, kind: Kind) -> dict[str, object]:
        """Returns the client's settings for this kind of site."""
        if client in ADAPTERS:
            # Its users impersonate a browser, which has larger handshakes.
            browser = {"impersonate": "chrome"} if client == "curl_cffi" else {}
            return {"pool": kind.pool, "threads": kind.threads, **browser}
        if client == "crawlee-list":
            return {"proxyUrls": self.proxies[: kind.exits]}
        if client == "scrapy":
            # A gateway counts as one exit, so the manual raises this limit for it.
            limit = {"CONCURRENT_REQUESTS_PER_DOMAIN": kind.threads} if kind.tunnel_seconds else {}
            return {"ADDONS": ADDON, "CRAWL_LEASES_POOL": kind.pool, **limit}
        if client == "plain":
            retries = {"RETRY_TIMES": 5, "RETRY_HTTP_CODES": [403]}
            proxies, _ = self.pools[kind.pool]
            return {"PROXY": proxies[0], "CONCURRENT_REQUESTS_PER_DOMAIN": kind.threads, **retries}
        return self._peer_options(client, kind)

    def _peer_options(self, client: str, kind: Kind) -> dict[str, object]:
        """Returns the settings of scrapy-rotating-proxies, for the variant that `client` names."""
        middlewares = {
            "rotating_proxies.middlewares.RotatingProxyMiddleware": 610,
            "rotating_proxies.middlewares.BanDetectionMiddleware": 620,
        }
        settings: dict[str, object] = {"AUTOTHROTTLE_ENABLED": client == "peer-autothrottle"}
        if kind.is_cheap:
            proxies, _ = self.pools[kind.pool]
        else:
            proxies = self.proxies[: kind.exits]
        settings["ROTATING_PROXY_LIST"] = proxies
        if client == "peer-timeout":
            settings["DOWNLOAD_TIMEOUT"] = 10
        if client == "peer-ideal" and kind.rate:
            # The peer chooses exits at random, so it needs many requests in their queues to keep all of them busy.
            delay = 1 / min(kind.rate, kind.later_rate or kind.rate)
            queued = 100 if kind.exits <= 10 else 1000
            settings |= {"DOWNLOAD_DELAY": delay, "DOWNLOAD_DELAY_JITTER": 0, "CONCURRENT_REQUESTS": queued}
            if kind.has_tls:
                # A handshake delays one request, so that the next one comes too soon for a site without a burst.
                settings |= {"DOWNLOAD_DELAY": 1.02 * delay, "ROTATING_PROXY_BACKOFF_BASE": 1}
        return {"DOWNLOADER_MIDDLEWARES": middlewares, **settings}

    def _watch(self, kind: Kind, limit: Limit, crawlers: list[Crawler]) -> Result:
        """Measures the crawlers for the length of this kind, from the next request that the site sees."""

        def processor_seconds() -> float:
            for crawler in crawlers:
                crawler.check()
            return sum(crawler.processor_seconds for crawler in crawlers)

        seconds = self._seconds * kind.length
        earlier = len(limit.hits)
        start = wait_for("the first request", lambda: limit.hits[earlier:])[0].at
        used_before = processor_seconds()
        idle_before = _idle_seconds()
        time.sleep(max(0, start + seconds / 2 - time.time()))
        if kind.later_rate:
            limit.rate = kind.later_rate
        time.sleep(max(0, start + seconds - time.time()))
        used = processor_seconds() - used_before
        idle = _idle_seconds() - idle_before
        lost = sum(not limit.forbids(line) for crawler in crawlers for line in crawler.lost)
        # nginx logs a request when it has answered it.
        time.sleep(2 * kind.page_seconds)
        hits = [hit for hit in limit.hits if kind.warm_up <= (hit.at - start) / seconds < 1]
        measured_share = 1 - kind.warm_up
        return Result(hits, seconds * measured_share, lost, used * measured_share, busy=1 - idle / seconds)


def _restart_server() -> None:
    """Kills lease-apiserver, and starts it again at once."""
    with killed("lease-apiserver"):
        pass


def _idle_seconds() -> float:
    """Returns for how long the machine's cores have been idle, as their mean."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


def _with_status(result: Result, site: Site) -> Result:
    """Adds the site's cooldowns and its learned rate to the result."""
    result.cooldowns = len(cooldowns(site))
    status = site_status(site)
    result.learned = status.get("learnedRequestsPerSecond")
    result.learned_for_all = status.get("learnedFor") == "AllExits"
    return result
