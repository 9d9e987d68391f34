"""The benchmark `rate-limit` of benches/README.md: python -m crawls.rate_limit

A case, such as `nginx/scrapy`, is one client that crawls one kind of site without end, and is measured for a fixed
time. The peers are the clients that we compare with, mostly scrapy-rotating-proxies. A hit is a request as the site has
recorded it.

The file first lists the kinds of site and the clients. `Bench` then measures one case, `side_by_side` schedules the
cases, and `Report` compares their results with the goals.
"""

import json
import os
import re
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from subprocess import CalledProcessError

from crawling.endless import ADAPTERS, NODE_LIBRARIES, THREADS, Crawler
from crawling.limiters import ExpressRateLimit, FlaskLimiter, Haproxy, Nginx
from crawling.limits import (
    BanningBucket,
    BanningWindow,
    Blocklist,
    Bucket,
    ForbiddenPages,
    Hit,
    Limit,
    LimitedBlocklist,
    Lottery,
    Outage,
    Window,
    most_within,
)
from crawling.node import connect
from crawling.proxy_sites import apply_site, site_status
from crawling.run import MIDDLEWARE
from crawling.system import cooldowns, end_cooldowns, killed, pod, pools, reserve_port, wait_for
from crawling.usage import usage
from crawling.vendors import CHEAP_LIST, BannedExits, BannedShare, CheapList, UnevenExits
from crawling.web import PASSWORD, Site, Web

from . import RESULTS

EXITS = [f"127.1.{number // 100}.{101 + number % 100}" for number in range(1000)]
#: The names of the pools, by their number of exits.
POOLS = {1: "one", 4: "four", 10: "ten", 20: "twenty", CHEAP_LIST["good"]: "good", 100: "hundred", 1000: "thousand"}
GATEWAYS = {
    "rotating": {"mode": "Rotating"},
    "sessions": {"mode": "Session", "session": {"usernameTemplate": "{{username}}-{{session}}"}},
}
#: The usual time for a page.
PAGE_SECONDS = 0.1
#: The time for a page behind the real limiters.
SLOW_PAGE_SECONDS = 0.5
#: The requests a second that all processes of the case `ceiling` may send together.
CEILING = 20
#: The extra share of a core that our client needs with 100 exits or more, for reports and TLS handshakes.
LARGE_LIST_LOAD = 0.35
#: The share of a core that must stay idle, or no further case starts.
SPARE_CORES = 0.7
#: The time over which the idle share is measured.
SAMPLE_SECONDS = 3
#: Without a selection, the peers crawl only some sites, and only Scrapy crawls the real limiters.
DEFAULT_CASES = (
    r"^(?!real-|tls-.*scrapy).*/(scrapy|requests|mixed)$|^(bans|nginx)/peer"
    r"|^(unlimited|list-.*)/peer$|^real-.*-(4|10)/scrapy$"
    r"|^tls-.*/(fetch.*|cheerio|crawlee-list)$|^list-.*-100/(fetch|cheerio|crawlee-list)$"
    r"|^(bans|nginx|tls-.*|list-.*)/curl_cffi$"
    r"|^(next-day-\d+|cheap-list|uneven-100)/peer-timeout$|^gateway-.*/plain$"
)


@dataclass(frozen=True)
class Kind:
    """A kind of site."""

    title: str
    #: Creates the rule by which the site refuses requests.
    limit: Callable[[], Limit]
    #: The pages a second that it allows for each exit, or None if it allows any rate.
    rate: float | None
    #: The length of a crawl, as a multiple of RATE_LIMIT_BENCH_SECONDS. Slow sites need longer to show their limit.
    length: float = 1
    #: The rate during the second half of the crawl.
    later_rate: float | None = None
    #: The goals: the least share of the allowed pages, and the greatest share of refused requests.
    goals: tuple[float, float] = (0.9, 0.02)
    exits: int = 10
    #: The share of the crawl, at its start, that is not measured.
    warm_up: float = 0
    page_seconds: float = PAGE_SECONDS
    has_tls: bool = False
    #: A key of GATEWAYS, if the crawl uses that instead of the exits.
    gateway: str | None = None
    #: Whether the pool is a cheap list, whose last proxies are dead. `CHEAP_LIST` has their number.
    is_cheap: bool = False
    #: The extra time that a proxy needs to open a tunnel.
    tunnel_seconds: float = 0
    #: The threads of an adapter.
    threads: int = THREADS
    #: The name of another case, and the least share of its pages that Scrapy should get.
    rival: tuple[str, float] | None = None

    @property
    def pool(self) -> str:
        return self.gateway or ("cheap-list" if self.is_cheap else POOLS[self.exits])

    @property
    def allowed(self) -> float | None:
        """The pages a second that the site allows all exits together, on average over the crawl."""
        if not self.rate:
            return self.rate
        later_rate = self.later_rate or self.rate
        return self.exits * (self.rate + later_rate) / 2


#: The lower goals for sites whose limit is hard to learn.
HARD = (0.7, 0.05)
#: The kinds of site, by name. The numbers of a `Bucket` are its rate and its burst. Those of a `Window` are the
#: requests that it allows, and in how many seconds. `Blocklist(3)` bans three of every five addresses.
KINDS = {
    "bans": Kind("5 a second, bans those who go on", partial(BanningBucket, 5, 5), rate=5),
    "nginx": Kind("nginx, 3 a second", partial(Nginx, 3, 5, status=429), rate=3),
    "burst": Kind("1 a second, burst of 20", partial(Bucket, 1, 20), rate=1, length=3),
    "silent": Kind("2 a second, no `Retry-After`", partial(Bucket, 2, 2, retry_after=None), rate=2, length=1.5),
    "window": Kind("60 in any minute", partial(Window, 60, 60), rate=1, length=3),
    "silent-window": Kind("the same, no `Retry-After`", partial(Window, 60, 60, says_when=False), rate=1, length=3),
    "falls": Kind("5 a second falls to 2", partial(Bucket, 5, 5), rate=5, length=1.5, later_rate=2),
    "rises": Kind("2 a second rises to 6", partial(Bucket, 2, 5), rate=2, length=1.5, later_rate=6),
    "penalty": Kind(
        "*hard:* 30 in 10 s, then a minute's ban", partial(Window, 30, 10, penalty=60), rate=3, length=3, goals=HARD
    ),
    "total": Kind(
        "*hard:* 20 a second for all exits", partial(Bucket, 20, 20, shared=True), rate=2, length=1.5, goals=HARD
    ),
    "random": Kind("*hard:* 429 at random, 1 %", partial(Lottery, 0.01), rate=None, length=0.5, goals=HARD),
    "unlimited": Kind("no limit", Limit, rate=None, length=0.25),
}
#: The real limiters, each with its title, its setup, and the pages a second that it allows.
LIMITERS = {
    "nginx": ("nginx `limit_req`, 1 a second, 503", partial(Nginx, 1, 5), 1),
    "nginx-no-burst": ("the same without a burst", partial(Nginx, 1), 1),
    "nginx-conn": ("nginx `limit_conn 1`, 503", partial(Nginx, connections=1), 1 / SLOW_PAGE_SECONDS),
    "haproxy-deny": ("HAProxy, 10 in 10 s, `deny`", partial(Haproxy, 10, 10), 1),
    "haproxy-tarpit": ("the same with `tarpit`", partial(Haproxy, 10, 10, "tarpit"), 1),
    "haproxy-reject": ("the same with `reject`", partial(Haproxy, 10, 10, "reject"), 1),
    "flask": ("Flask-Limiter, 60 a minute", partial(FlaskLimiter, "60/minute"), 1),
    "express": ("express-rate-limit, 60 a minute", partial(ExpressRateLimit, 60), 1),
}
KINDS |= {
    f"real-{name}-{exits}": Kind(
        f"{title} ({POOLS[exits]})", limit, rate, length=5, exits=exits, warm_up=0.5, page_seconds=SLOW_PAGE_SECONDS
    )
    for name, (title, limit, rate) in LIMITERS.items()
    for exits in (1, 4, 10)
}
# Templates for HTTPS sites with slow pages. Some of them would allow more than a crawler with 16 requests at a time can
# send. Their `rate` is then that crawler's pages a second, divided by the number of exits.
_slow = partial(Kind, page_seconds=SLOW_PAGE_SECONDS, has_tls=True)
_limited = partial(_slow, limit=partial(Bucket, 0.2, 1, retry_after=5), length=2.5, warm_up=0.5, goals=(0.95, 0.02))
_banning = partial(_slow, limit=partial(BanningWindow, 30, 60), length=5, page_seconds=1)
_refusing = partial(_slow, goals=(0.9, 1))
KINDS |= {
    "list-limit-100": _limited("100 exits, one request in 5 s", rate=0.2, exits=100),
    "list-limit-1000": _limited("1,000 exits, one request in 5 s", rate=0.032, exits=1000),
    "list-bans-100": _banning("100 exits, a ban above 30 a minute", rate=0.16, exits=100),
    "list-bans-1000": _banning("1,000 exits, a ban above 30 a minute", rate=0.016, exits=1000),
    "large-flask": _limited(
        "100 exits, Flask-Limiter, 10 a minute",
        limit=partial(FlaskLimiter, "10/minute"),
        rate=1 / 6,
        exits=100,
        length=6,
    ),
    "large-haproxy": _limited(
        "100 exits, HAProxy, 2 in 10 s", limit=partial(Haproxy, 2, 10), rate=0.2, exits=100, length=5
    ),
    "banned-100": _refusing("100 exits, 60 of them banned", partial(Blocklist, 3), rate=0.32, length=3, exits=100),
    "banned-limit-100": _limited(
        "100 exits, 60 banned, one request in 5 s",
        limit=partial(LimitedBlocklist, 3),
        rate=0.08,
        exits=100,
        length=5,
        goals=(0.9, 1),
    ),
    "banned-10": _refusing(
        "two exits are banned after 20 pages", partial(Blocklist, 1, 20), rate=1.6, length=3.4, page_seconds=1
    ),
    "banned-rotating": _refusing(
        "rotating gateway, 80 % banned", partial(Blocklist, 4), rate=3.2, length=1.5, gateway="rotating"
    ),
    "banned-sessions": _refusing(
        "gateway with sessions, 80 % banned", partial(Blocklist, 4), rate=3.2, length=1.5, gateway="sessions"
    ),
    "limited-sessions": _limited("gateway with sessions, one request in 5 s", rate=3.2, length=1.5, gateway="sessions"),
    "random-403": _refusing("403 at random, 2 %", partial(Lottery, 0.02, 403), rate=3.2, length=1.5),
    # The site is up for 70 of the crawl's 90 seconds.
    "outage": _refusing("an outage of 20 s", partial(Outage, 20), rate=3.2 * 70 / 90, length=1.5),
}
#: The sites on which Node.js is compared with Python. The forwarder sees none of their responses.
KINDS |= {
    "tls-nginx-429": replace(KINDS["nginx"], title="HTTPS, nginx, 3 a second, 429", exits=4, length=2, warm_up=0.5),
    "tls-nginx-503": replace(KINDS["real-nginx-4"], title="HTTPS, nginx, 1 a second, 503"),
    "tls-haproxy-403": replace(KINDS["real-haproxy-deny-4"], title="HTTPS, HAProxy, 10 in 10 s, 403"),
    "tls-forbidden": _slow(
        "HTTPS, one exit is banned, every eighth page forbidden",
        ForbiddenPages,
        rate=None,
        length=3.4,
        exits=4,
        page_seconds=1,
        goals=(0, 1),
    ),
    "tls-unlimited": _slow("HTTPS, no limit", Limit, rate=None, length=0.75, warm_up=1 / 3),
}
# Templates for the proxies that vendors sell. A page takes about a second, and all clients send 16 requests at a time.
_vendor = partial(_slow, rate=0.16, length=3, exits=100, page_seconds=1, threads=16, goals=(0, 1))
_cheap = partial(_vendor, limit=partial(CheapList, EXITS), length=5, warm_up=0.5)
KINDS |= {
    "cheap-good": _cheap("the good proxies of a cheap list", rate=16 / CHEAP_LIST["good"], exits=CHEAP_LIST["good"]),
    "cheap-list": _cheap("a cheap list", is_cheap=True, rival=("cheap-good/scrapy", 0.85)),
    "uneven-100": _vendor("100 exits of 0.7 to 1.4 s", partial(UnevenExits, EXITS[:100]), length=5, page_seconds=0.7),
}
KINDS |= {
    f"gateway-{percent}": _vendor(
        f"residential gateway, {percent} % banned",
        partial(BannedShare, percent / 100),
        length=1.5,
        gateway="rotating",
        tunnel_seconds=0.8,
        rival=(f"gateway-{percent}/requests", 0.8),
    )
    for percent in (30, 80)
}
#: The sites that `Bench.next_day` crawls twice, by their number of exits. `length` is that of the first crawl.
NEXT_DAY = {
    exits: _vendor(
        f"{banned} of {exits} banned, after the cooldowns",
        partial(BannedExits, banned, EXITS[:exits]),
        rate=16 / exits,
        exits=exits,
    )
    for banned, exits in ((13, 20), (90, 100))
}
#: The titles of the clients, by name.
OURS = {"scrapy": "our Scrapy middleware", "requests": "our requests adapter"}
PEERS = {"peer": "peer", "peer-autothrottle": "peer, AutoThrottle", "peer-ideal": "peer, ideal delay"}
PEERS |= {"peer-timeout": "peer, timeout of 10 s", "plain": "plain Scrapy", "crawlee-list": "Crawlee, its own list"}
#: The clients for Node.js. Each has a forwarder of its own, whose processor time is not counted.
FORWARDED = {"fetch": "our `fetch`", "cheerio": "our `CheerioCrawler`", "fetch-no-reports": "undici, no reports"}
CLIENTS = OURS | {"curl_cffi": "our curl_cffi adapter"} | FORWARDED | PEERS
#: The share of the allowed pages by which curl_cffi may stay behind requests.
CURL_SHORTFALL = 0.03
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
        self.pools = {name: (self.proxies[:exits], {"maxLeases": 100}) for exits, name in POOLS.items()}
        self.pools |= {name: ([getattr(self, name)], {"maxLeases": 100, "exit": GATEWAYS[name]}) for name in GATEWAYS}
        self.dead = [f"http://me:{PASSWORD}@127.0.0.1:{reserve_port()}" for _ in range(CHEAP_LIST["dead"])]
        self.pools["cheap-list"] = self.proxies[: 100 - len(self.dead)] + self.dead, {"maxLeases": 100}
        return self

    def one_crawl(self, case: Case) -> Result:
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
            with killed("lease-apiserver"):
                pass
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
                with killed("lease-apiserver"):
                    pass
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
            return {"DOWNLOADER_MIDDLEWARES": MIDDLEWARE, "CRAWL_LEASES_POOL": kind.pool, **limit}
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


def _idle_seconds() -> float:
    """Returns for how long the machine's cores have been idle, as their mean."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


def _sample_idle_cores() -> float:
    """Waits for SAMPLE_SECONDS, and returns how many cores were idle meanwhile, on average."""
    before = _idle_seconds()
    time.sleep(SAMPLE_SECONDS)
    return (_idle_seconds() - before) * (os.cpu_count() or 1) / SAMPLE_SECONDS


def _with_status(result: Result, site: Site) -> Result:
    """Adds the site's cooldowns and its learned rate to the result."""
    result.cooldowns = len(cooldowns(site))
    # An earlier release of the server has no ProxySites.
    with suppress(CalledProcessError):
        status = site_status(site)
        result.learned = status.get("learnedRequestsPerSecond")
        result.learned_for_all = status.get("learnedFor") == "AllExits"
    return result


def all_cases() -> Iterator[Case]:
    for site, kind in KINDS.items():
        for client in CLIENTS:
            # With their defaults, the peers do not slow down when they are refused.
            slows_down = client not in ("peer", "crawlee-list", "fetch-no-reports")
            full_speed = min(100, 16 / kind.page_seconds)
            rate = kind.allowed if kind.allowed and slows_down else full_speed
            processor_seconds_per_page = 0.004 if client in (*ADAPTERS, "fetch") else 0.009
            load = 0.02 + rate * processor_seconds_per_page
            if kind.exits >= 100 and not kind.gateway and client not in PEERS:
                load += LARGE_LIST_LOAD
            yield Case(site, client, kind, Bench.one_crawl, load)
    second = Kind(
        "5 a second, second crawl after a restart", KINDS["bans"].limit, rate=5, length=0.5, goals=(0.9, 0.005)
    )
    yield Case("second", "scrapy", second, Bench.second_crawl, load=0.5)
    for exits, kind in NEXT_DAY.items():
        for client in ("scrapy", "peer-timeout"):
            yield Case(f"next-day-{exits}", client, kind, Bench.next_day, load=0.3)
        restarted = replace(kind, title=f"{kind.title} and a restart")
        yield Case(f"next-day-{exits}-restart", "scrapy", restarted, Bench.next_day, load=0.3)
    ceiling = Kind(f"no limit, ceiling of {CEILING} a second", Limit, CEILING / Kind.exits, goals=(0.85, 0))
    yield Case("ceiling", "mixed", ceiling, Bench.under_ceiling, load=0.3)


def side_by_side(bench: Bench, cases: list[Case], cores: float) -> Iterator[tuple[Case, Future[Result]]]:
    """Runs as many cases at once as fit on the cores, and yields each when it has ended."""

    def fits(case: Case) -> bool:
        others = running.values()
        if not others:
            return True
        if any(case.disturbs(other) or other.disturbs(case) for other in others):
            return False
        # On a slow machine, the estimates are too low.
        room = min(cores - sum(other.load for other in others), idle_cores - SPARE_CORES)
        return case.load <= room

    # The cases that disturb others come first, and then the longest ones.
    waiting = sorted(
        cases, key=lambda case: (not case.site.endswith("unlimited"), case.site != "second", -case.kind.length)
    )
    running: dict[Future[Result], Case] = {}
    idle_cores = 0.0
    with ThreadPoolExecutor(len(cases)) as threads:
        while waiting or running:
            case = next(filter(fits, waiting), None)
            if case:
                waiting.remove(case)
                running[threads.submit(case.measure, bench, case)] = case
            # The start of Python is expensive, so cases start one after the other.
            idle_cores = _sample_idle_cores()
            for future in [future for future in running if future.done()]:
                yield running.pop(future), future


def with_pools(bench: Bench, cases: list[Case], cores: float) -> Iterator[tuple[Case, Future[Result]]]:
    """Creates the pools, and runs the cases. The largest pool comes last, because its probes would slow the others."""
    largest = [case for case in cases if case.kind.exits == len(EXITS)]
    others = [case for case in cases if case not in largest]
    for part in filter(None, (others, largest)):
        with pools(bench, {case.kind.pool: bench.pools[case.kind.pool] for case in part}, dead=bench.dead):
            yield from side_by_side(bench, part, cores)


class Report:
    HEADER = (
        "| site | client | pages a second | of the allowed | refused | pages lost | exits in cooldown | learned rate "
        "| processor time for a page | cores in use |\n" + "|---" * 10 + "|"
    )

    def __init__(self, cases: list[Case]) -> None:
        self._cases = cases
        self._results: dict[str, Result] = {}

    def add(self, case: Case, result: Result) -> None:
        self._results[case.name] = result
        print(self._row(case), *self._notes(case), sep="\n", flush=True)
        RESULTS.mkdir(parents=True, exist_ok=True)
        (RESULTS / "rate-limit.md").write_text(self.markdown())
        comparisons = [row for case in self._finished() for row in self._comparisons(case)]
        (RESULTS / "rate-limit.json").write_text(json.dumps(comparisons, indent=2))

    def markdown(self) -> str:
        notes = [note for case in self._finished() for note in self._notes(case)]
        return "\n".join([self.HEADER, *map(self._row, self._finished()), "", *notes, ""])

    def _finished(self) -> list[Case]:
        return [case for case in self._cases if case.name in self._results]

    def _allowed(self, case: Case) -> float | None:
        """Returns the pages a second to compare with.

        A site that allows any rate is compared with the site without a limit, and that one with the peer.
        """
        if case.kind.allowed:
            return case.kind.allowed
        if case.site == "unlimited":
            reference = self._results.get("unlimited/peer")
        elif case.site == "tls-unlimited":
            reference = self._results.get("tls-unlimited/crawlee-list")
        elif case.site.startswith("tls-"):
            reference = None
        else:
            reference = self._results.get(f"unlimited/{case.client}")
        return reference.rate if reference else None

    def _row(self, case: Case) -> str:
        result = self._results[case.name]
        allowed = self._allowed(case)
        cells = [
            case.kind.title,
            CLIENTS.get(case.client, "four processes"),
            f"{result.rate:.1f}",
            f"{100 * result.rate / allowed:.0f} %" if allowed and case.site != "unlimited" else "",
            f"{100 * result.refused / max(1, len(result.hits)):.1f} %",
            f"{result.lost:,}",
            "" if result.cooldowns is None else str(result.cooldowns),
            f"{result.learned:.2f}{' for all' * result.learned_for_all}" if result.learned else "",
            f"{1000 * result.processor_seconds / max(1, len(result.hits) - result.refused):.1f} ms",
            f"{100 * result.busy:.0f} %",
        ]
        return f"| {' | '.join(cells)} |"

    def _notes(self, case: Case) -> list[str]:
        notes = [f"- {case.name}: {name}: {value:.4g}" for name, value, _ in self._results[case.name].extras]
        missed = (row for row in self._comparisons(case) if row["met"] is False)
        return notes + [f"- {row['name']}: the goal ({row['goal']}) is not met" for row in missed]

    def _comparisons(self, case: Case) -> Iterator[dict[str, object]]:
        """Yields a row for each goal of this case, in the form that every benchmark saves."""

        def row(name: str, ours: float, peer: float | None, peer_name: str, sign: str, goal: float) -> dict:
            ratio = ours / peer if peer else None
            is_met = None
            if ratio is not None:
                is_met = ratio >= goal if sign == ">=" else ratio <= goal
            names = {"name": f"{case.name}: {name}", "unit": name, "peerName": peer_name}
            text = f"{sign} {goal}" if goal else "none"
            return names | {"ours": ours, "peer": peer, "ratio": ratio, "goal": text, "met": is_met}

        if case.client in (*PEERS, "fetch-no-reports"):
            return
        result = self._results[case.name]
        least, most = case.kind.goals
        reference = "allowed"
        if case.site == "unlimited":
            reference = "peer"
            least = 1
        yield row("pages a second", result.rate, self._allowed(case), reference, ">=", least)
        yield row("refused requests", result.refused, len(result.hits), "all requests", "<=", most)
        yield row("pages lost", result.lost, len(result.hits), "all requests", "<=", 0)
        other = self._results.get(f"{case.site}/requests")
        if case.client == "curl_cffi" and other:
            least = round(1 - CURL_SHORTFALL * (case.kind.allowed or other.rate) / other.rate, 3)
            yield row("pages a second, against requests", result.rate, other.rate, OURS["requests"], ">=", least)
        if case.client == "scrapy" and case.kind.rival:
            rival, least = case.kind.rival
            other = self._results.get(rival)
            if other:
                yield row(f"pages a second, against {rival}", result.rate, other.rate, rival, ">=", least)
        yield from (row(name, value, limit, "upper limit", "<=", 1) for name, value, limit in result.extras if limit)


def positive(variable: str, default: float) -> float:
    """Returns the number in this environment variable, or exits if it is not above 0."""
    with suppress(ValueError):
        number = float(os.environ.get(variable, default))
        if number > 0:
            return number
    sys.exit(f"error: {variable} must be a number above 0")


def main() -> None:
    pattern = os.environ.get("RATE_LIMIT_BENCH_CASES") or DEFAULT_CASES
    cases = [case for case in all_cases() if re.search(pattern, case.name)]
    if not cases:
        names = ", ".join(case.name for case in all_cases())
        sys.exit(f"error: RATE_LIMIT_BENCH_CASES matches none of these cases: {names}")
    seconds = positive("RATE_LIMIT_BENCH_SECONDS", 60)
    # The proxies and sites share one thread, so more cores would not help.
    cores = positive("RATE_LIMIT_BENCH_CORES", min(2, 0.7 * (os.cpu_count() or 1)))
    report = Report(cases)
    has_failed = False
    with Bench(seconds) as bench:
        print(Report.HEADER, flush=True)
        for case, future in with_pools(bench, cases, cores):
            if error := future.exception():
                print(f"error: {case.name} has failed", file=sys.stderr)
                traceback.print_exception(error)
                has_failed = True
            else:
                report.add(case, future.result())
    print(f"\n{report.markdown()}\nThe proxies and sites used {time.process_time():.0f} s of processor time.")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
