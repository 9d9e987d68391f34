"""The kinds of site that the benchmark `rate-limit` crawls, each with its limit, its pool and its goals.

The benchmarks `fallback`, `control-plane` and `simulation` use them too.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from crawling.endless import THREADS
from crawling.limiters import ExpressRateLimit, FlaskLimiter, Haproxy, Nginx
from crawling.limits import (
    BanningBucket,
    BanningWindow,
    Blocklist,
    Bucket,
    ForbiddenPages,
    Limit,
    LimitedBlocklist,
    Lottery,
    Outage,
    Window,
)
from crawling.vendors import CHEAP_LIST, BannedExits, BannedShare, CheapList, UnevenExits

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
